"""One supervisor with one fault: start the deployment, inject the fault, and record until the result is known."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import aiohttp

from bench.outages.deployment import LAYOUTS, Deployment, Settings, Supervisor, Timeouts
from bench.outages.evaluation import count_smallest_remedy, list_outages
from bench.outages.judge import LOADS, Judge
from bench.outages.probers import GuidesProber, HealthProber
from bench.outages.processes import find_descendant
from bench.outages.record import Course, Record, Restart, get_target
from bench.outages.with_yrnode import Yrnode

SUPERVISORS: dict[str, Callable[[Deployment, aiohttp.ClientSession], Supervisor]] = {
    "yrnode": Yrnode,
    "guides": GuidesProber,
    "health": HealthProber,
}
POLL_PERIOD_S = 0.5
START_TIMEOUT_S = 180.0
WARM_UP_S = (6.0, 11.0)
"""A random time between these, so that faults meet the periods of the probes at any point."""
SETTLE_S = 10.0
"""A trial ends after so long with right answers and without a restart."""
IDLE_MARGIN_S = 30.0
"""Without a load, clients come at the first restart, or so long after the stall timeout."""


@dataclass(frozen=True)
class Fault:
    """`inject` returns at once, or when a state that ends by itself is over."""

    name: str
    inject: Callable[[Trial], Awaitable[None]]
    course: Course
    layouts: tuple[str, ...]
    loads: tuple[str, ...]
    settings: Settings
    lead_s: float
    """Further time before the fault, in which a supervisor can see what is normal."""


@dataclass(frozen=True)
class Run:
    fault: Fault
    layout: str
    load: str
    seed: int
    has_relay: bool = False
    kind: str = ""
    """`relay`, or empty for the router of the layout."""

    @property
    def name(self) -> str:
        return f"{self.fault.name}/{self.layout}/{self.load}"


class Trial:
    """Faults use its public methods. Without `component`, they hit the layout's victim."""

    def __init__(self, run: Run, supervisor: str, timeouts: Timeouts, http: aiohttp.ClientSession) -> None:
        self._run, self.timeouts, self.http = run, timeouts, http
        self.deployment = Deployment(
            LAYOUTS[run.layout],
            run.fault.settings,
            timeouts,
            run.load,
            run.has_relay,
            run.kind,
            supervisor == "yrnode",
        )
        self.judge = Judge(http, self.deployment.urls, f"{run.seed} {run.name}")
        self._supervisor = SUPERVISORS[supervisor](self.deployment, http)
        self._record = Record(run.fault.course, len(self.deployment.urls))
        self._has_clients = False

    def write(self, place: str, text: str, component: str = "") -> Path:
        """Inject a fault of yrnode/fake_vllm/faults.py. Return its file."""
        component = self.blame(component)
        path = self.deployment.get_faults_dir(get_target(component))
        path /= f"{self.deployment.specs[component].rank or 0}.{place}"
        path.with_name("new").write_text(text)
        return path.with_name("new").replace(path)

    def send_signal(self, number: int, title: str = "", component: str = "") -> None:
        """`title`: the beginning of the name of a child process."""
        name = self.blame(component)
        pid = self._supervisor.get_pid(name)
        if self.deployment.specs[name].is_relay:
            # Its first process has no requests.
            os.killpg(pid, number)
        else:
            os.kill(find_descendant(pid, title) if title else pid, number)

    def blame(self, component: str = "") -> str:
        """Record that a component gets a fault, and return its name."""
        self._record.injected.append(component or self.deployment.layout.victim)
        return self._record.injected[-1]

    async def start(self) -> None:
        """Return when the deployment has given a right answer at each address."""
        await self._supervisor.start()
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            await asyncio.sleep(POLL_PERIOD_S)
            await self._supervisor.refresh()
            if self._supervisor.is_ready:
                outcomes = [await self.judge.send(at, patience_s=30) for at in range(self._record.addresses)]
                if set(outcomes) == {"right"}:
                    self._supervisor.restarts.clear()
                    return
        raise RuntimeError(f"no right answer within {START_TIMEOUT_S:g} s of the start")

    async def measure(self, limit_s: float) -> Record:
        if self._run.load != "idle":
            self._start_clients()
        warm_up_s = random.Random(f"{self._run.seed} {self._run.name}").uniform(*WARM_UP_S)
        await asyncio.sleep(warm_up_s + self._run.fault.lead_s)
        await self._supervisor.refresh()
        zero, injection = time.time(), asyncio.ensure_future(self._run.fault.inject(self))
        try:
            await self._observe(zero, injection, limit_s)
        finally:
            injection.cancel()
        self._record.named = await self._supervisor.list_culprits()
        return self._record

    async def stop(self, keeps_files: bool) -> None:
        await self.judge.stop()
        await self._supervisor.stop()
        if not keeps_files:
            self.deployment.remove()

    def _start_clients(self) -> None:
        self._has_clients = True
        load = LOADS[self._run.load]
        load = replace(load, patience_s=self.timeouts.trial_s) if self._run.has_relay else load
        self.judge.start(load, len(self.deployment.layout.routing.get("groups", [""])))

    async def _observe(self, zero: float, injection: asyncio.Future[None], limit_s: float) -> None:
        record, supervisor, disturbed_at = self._record, self._supervisor, 0.0
        while not record.is_settled and record.ended_at < limit_s:
            claim = supervisor.claims_to_serve
            if claim is not None and (not record.claims or record.claims[-1][1] != claim):
                record.claims.append((record.ended_at, claim))
            await asyncio.sleep(POLL_PERIOD_S)
            await supervisor.refresh()
            now = record.ended_at = round(time.time() - zero, 2)
            record.requests = self.judge.list_requests(zero, zero + now)
            record.restarts = [Restart(round(r.at - zero, 2), r.target) for r in supervisor.restarts]
            if not self._has_clients and (record.restarts or now > self.timeouts.stall_s + IDLE_MARGIN_S):
                record.idle_until = now
                self._start_clients()
            if injection.done():
                injection.result()
                record.injected_until = record.injected_until or now
            if not (injection.done() and self._has_clients and supervisor.is_ready and self._has_remedy()):
                disturbed_at = now
            if self._run.has_relay and any(r.outcome == "open" and r.sent_at < disturbed_at for r in record.requests):
                continue
            disturbed_at = max([disturbed_at, *(restart.at for restart in record.restarts)])
            if now - disturbed_at >= SETTLE_S:
                record.is_settled = all(end <= now - SETTLE_S for _, end in list_outages(record))

    def _has_remedy(self) -> bool:
        """A replica or a cache may be broken while the clients get their answers."""
        restarted = {restart.target for restart in self._record.restarts}
        return self._record.course != "curable" or restarted >= set(count_smallest_remedy(self._record))


async def run_trial(
    run: Run,
    supervisor: str,
    timeouts: Timeouts,
    starting: asyncio.Lock | None = None,
    limit_s: float = 0.0,
    keeps_files: bool = False,
) -> Record:
    """`starting` is held during the start, whose CPU time would disturb other starts."""
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector) as http, contextlib.AsyncExitStack() as stack:
        async with starting or asyncio.Lock():
            trial = Trial(run, supervisor, timeouts, http)
            stack.push_async_callback(trial.stop, keeps_files)
            if keeps_files:
                print(f"{run.name}: the files of {supervisor} are in {trial.deployment.dir}", flush=True)
            await trial.start()
        return await trial.measure(limit_s or timeouts.trial_s)
