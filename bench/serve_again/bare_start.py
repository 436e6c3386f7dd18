"""Start ranks without yrnode, and measure until they answer. This is the basis of the comparisons."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import vllm
from tests.support.etcd import free_ports
from yrnode.explain.status.start_phases import advance_start
from yrnode.model.rank_start import RankStart
from yrnode.process.instance_output import OutputReader
from yrnode.process.shared_memory import SHARED_MEMORY_PREFIXES
from yrnode.programs.vllm.logs.start_log import find_start_markers

POLL_PERIOD_S = 0.1
Times = dict[str, float]
"""Seconds by phase, and their `total`."""


def wait_for_answers(urls: Sequence[str], poll: Callable[[], None] = lambda: None) -> float:
    """Return the wall time at which the last rank has completed a request."""
    deadline = time.monotonic() + vllm.READY_S

    def request_completion(url: str) -> float:
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                vllm.ask(url, 60, max_tokens=1)
                return time.time()
            time.sleep(POLL_PERIOD_S)
        raise TimeoutError(f"{url} does not answer")

    with ThreadPoolExecutor(len(urls)) as pool:
        answers = [pool.submit(request_completion, url) for url in urls]
        try:
            while not all(answer.done() for answer in answers):
                time.sleep(POLL_PERIOD_S)
                poll()
        finally:
            # Ends the threads after an exception.
            deadline = 0.0
    return max(answer.result() for answer in answers)


def measure_bare_start(pids: Sequence[int]) -> Times:
    """Start the command lines of these ranks with their environments, on other ports. The phases are of the first."""
    rpc_port, *ports = free_ports(1 + len(pids))
    with tempfile.TemporaryDirectory(prefix="yrb-") as directory, contextlib.ExitStack() as stack:
        logs = [Path(directory, f"{pid}.log") for pid in pids]
        start, output, began_at = RankStart("bare"), OutputReader(logs[0], "bare"), time.time()
        ranks = [
            stack.enter_context(_run_copy(pid, {"--port": port, "--data-parallel-rpc-port": rpc_port}, log))
            for pid, port, log in zip(pids, ports, logs, strict=True)
        ]

        def read_log() -> None:
            nonlocal start
            start = advance_start(start, time.time() - began_at, find_start_markers(output.read_new_lines()))
            for rank, log in zip(ranks, logs, strict=True):
                if rank.poll() is not None:
                    raise RuntimeError(f"a bare rank has exited: {log.read_text()[-2000:]}")

        answered_at = wait_for_answers([f"http://127.0.0.1:{port}" for port in ports], read_log)
    return {phase.value: seconds for phase, seconds in start.phases.items()} | {"total": answered_at - began_at}


@contextlib.contextmanager
def _run_copy(pid: int, ports: dict[str, int], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    argv, variables = (Path(f"/proc/{pid}/{name}").read_text().split("\0")[:-1] for name in ("cmdline", "environ"))
    for flag, port in ports.items():
        if flag in argv:
            argv[argv.index(flag) + 1] = str(port)
    env = dict(variable.split("=", 1) for variable in variables if not variable.startswith("YRNODE_"))
    env["VLLM_RPC_BASE_PATH"] = str(log.parent)
    with log.open("ab") as out:
        rank = subprocess.Popen(argv, env=env, cwd=log.parent, stdout=out, stderr=out, start_new_session=True)
    try:
        yield rank
    finally:
        _kill_session(rank.pid)
        rank.wait()


def _kill_session(leader: int) -> None:
    """Also removes the shared memory of its processes."""
    paths: set[str] = set()
    while processes := vllm.session(leader):
        for process in processes:
            with contextlib.suppress(OSError):
                paths |= vllm.paths_mapped(process.pid)
                os.kill(process.pid, signal.SIGKILL)
        time.sleep(POLL_PERIOD_S)
    for path in paths:
        if path.startswith(SHARED_MEMORY_PREFIXES):
            Path(path).unlink(missing_ok=True)
