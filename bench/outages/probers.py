"""The supervisors for comparison. They run the same commands as yrnode, and restart without any delay.

Both restart a process that exits, as a container runtime does, and begin to probe when the servers answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import aiohttp

from bench.outages.deployment import Deployment
from bench.outages.judge import MODEL
from bench.outages.processes import end_sessions, find_worker, is_running, list_shared_memory
from bench.outages.record import Restart, get_target

PERIOD_S, HEALTH_TIMEOUT_S, HEALTH_FAILURES = 5.0, 5.0, 3
"""As for yrnode's own check of /health. The guides specify no period."""
POLL_PERIOD_S = 0.25
CHAT = {"model": MODEL, "messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
LIVENESS_TIMEOUT_S = 30


def is_worker_alive(liveness: Path) -> bool:
    """The guides' check of a worker: the text of its liveness file, and its age in whole seconds."""
    try:
        text, changed_at = liveness.read_text(errors="replace"), int(liveness.stat().st_mtime)
    except OSError:
        return False
    return "liveness check success" in text and int(time.time()) - changed_at <= LIVENESS_TIMEOUT_S


class Prober:
    """Supervises units: lists of components that restart together."""

    claims_to_serve: bool | None = None

    def __init__(self, deployment: Deployment, http: aiohttp.ClientSession) -> None:
        self._deployment, self._http = deployment, http
        # Only the datasystem needs etcd.
        self._specs = {n: s for n, s in deployment.specs.items() if n != "etcd" or deployment.settings.has_cache}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._pids: dict[str, int] = {}
        """For the worker, it is not that of its launcher."""
        self._ready: set[str] = set()
        self._shared_memory: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self.restarts: list[Restart] = []

    def _list_units(self) -> list[list[str]]:
        raise NotImplementedError

    async def _wait_for_failure(self, unit: Sequence[str]) -> None:
        raise NotImplementedError

    @property
    def is_ready(self) -> bool:
        return self._ready == set(self._specs)

    async def start(self) -> None:
        self._tasks = [asyncio.create_task(self._supervise(unit)) for unit in self._list_units()]

    async def refresh(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    def get_pid(self, component: str) -> int:
        return self._pids[component]

    async def list_culprits(self) -> list[str]:
        return []

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._end(list(self._processes))
        for path in self._shared_memory:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    async def _supervise(self, unit: Sequence[str]) -> None:
        while True:
            watches = [
                asyncio.create_task(self._start_and_probe(unit)),
                asyncio.create_task(self._wait_for_exit(unit)),
            ]
            try:
                done, _ = await asyncio.wait(watches, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for watch in watches:
                    watch.cancel()
            for watch in done:
                watch.result()
            self.restarts += [Restart(time.time(), target) for target in dict.fromkeys(map(get_target, unit))]
            await self._end(unit)

    async def _start_and_probe(self, unit: Sequence[str]) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.gather(*map(self._start, unit)), self._deployment.timeouts.start_s)
            await self._wait_for_failure(unit)

    async def _wait_for_exit(self, unit: Sequence[str]) -> None:
        while all(is_running(self._pids[name]) for name in unit if name in self._pids):
            await asyncio.sleep(POLL_PERIOD_S)

    async def _start(self, name: str) -> None:
        spec = self._specs[name]
        needed = {"worker": {"etcd"}, "rank": {"worker"}}.get(spec.kind, set()) & set(self._specs)
        while not needed <= self._ready:
            await asyncio.sleep(POLL_PERIOD_S)
        for directory in (spec.working_dir, spec.log_file.parent, *spec.created_dirs):
            directory.mkdir(parents=True, exist_ok=True)
        for path in (path for path in spec.stale_paths if path.is_file()):
            path.unlink()
        for path, content in spec.files.items():
            path.write_text(content)
        with spec.log_file.open("ab") as log:
            self._processes[name] = subprocess.Popen(
                spec.argv, env=spec.env, cwd=spec.working_dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True,
            )  # fmt: skip
        if spec.uses_launcher:
            while self._processes[name].poll() is None:
                await asyncio.sleep(POLL_PERIOD_S)
        # The pid of a launcher that has failed counts as an exit.
        self._pids[name] = (spec.uses_launcher and find_worker(spec.working_dir)) or self._processes[name].pid
        while not await self._is_healthy(name):
            await asyncio.sleep(POLL_PERIOD_S)
        self._shared_memory |= list_shared_memory(self.get_pid(name))
        self._ready.add(name)

    async def _end(self, names: Sequence[str]) -> None:
        self._ready -= set(names)
        processes = [self._processes.pop(name) for name in names if name in self._processes]
        workers = [find_worker(self._specs[name].working_dir) for name in names if self._specs[name].uses_launcher]
        for name in names:
            self._pids.pop(name, None)
        await asyncio.to_thread(end_sessions, {process.pid for process in processes}, set(workers))
        for process in processes:
            process.wait()

    async def _is_healthy(self, name: str) -> bool:
        spec = self._specs[name]
        if spec.kind == "worker":
            return is_worker_alive(spec.working_dir / "liveness")
        base = spec.url or spec.argv[spec.argv.index("--advertise-client-urls") + 1]
        url = base + ("/healthcheck" if spec.kind == "router" else "/health")
        try:
            async with self._http.get(url, timeout=aiohttp.ClientTimeout(HEALTH_TIMEOUT_S)) as response:
                return response.status == 200
        except (aiohttp.ClientError, asyncio.TimeoutError):
            return False


class HealthProber(Prober):
    """Restarts a group or the router if the health URL of one of its servers fails three times in a row."""

    def _list_units(self) -> list[list[str]]:
        targets = dict.fromkeys(map(get_target, self._specs))
        return [[name for name in self._specs if get_target(name) == target] for target in targets]

    async def _wait_for_failure(self, unit: Sequence[str]) -> None:
        failures = {name: 0 for name in unit if self._specs[name].kind in ("rank", "router")}
        while max(failures.values(), default=0) < HEALTH_FAILURES:
            *results, _ = await asyncio.gather(*map(self._is_healthy, failures), asyncio.sleep(PERIOD_S))
            failures = {name: 0 if ok else failures[name] + 1 for name, ok in zip(failures, results, strict=True)}


class GuidesProber(Prober):
    """Deploys everything again at the first failure of the guides' script: the worker's liveness file, etcd, and a
    chat at the service's first address."""

    def _list_units(self) -> list[list[str]]:
        return [list(self._specs)]

    async def _wait_for_failure(self, unit: Sequence[str]) -> None:
        others = [name for name in unit if name in ("worker", "etcd")]
        while True:
            await asyncio.sleep(PERIOD_S)
            if not all([await self._is_healthy(name) for name in others]) or not await self._chat():
                return

    async def _chat(self) -> bool:
        url = f"{self._deployment.urls[0]}/v1/chat/completions"
        timeout = aiohttp.ClientTimeout(self._deployment.timeouts.guides_s)
        try:
            async with self._http.post(url, json=CHAT, timeout=timeout, raise_for_status=True) as response:
                return bool((await response.json(content_type=None))["choices"][0]["message"]["content"])
        except (aiohttp.ClientError, asyncio.TimeoutError, ValueError, LookupError, TypeError):
            return False
