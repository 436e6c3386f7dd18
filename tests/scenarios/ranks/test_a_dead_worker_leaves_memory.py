"""A worker is killed while ranks map its memory. The next one starts if there is enough memory, else with the ranks.

The node reads a fake /proc/meminfo, as in a container with LXCFS. Its available memory is a budget minus the
datasystem memory that the node's processes map.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import RARE_TESTS, node_file
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import ask, url
from yrnode.policy.components.memory import RELEASE_MARGIN_S
from yrnode.process import process_table

RELEASE_MARGIN = "yrnode.policy.components.memory.RELEASE_MARGIN_S"
SHORT_RELEASE_S = 5.0
"""The `node_timeout` of the tests, without a margin."""
pytestmark = [pytest.mark.long, pytest.mark.windows({RELEASE_MARGIN: 0.0})]

RANKS = ("rank/serve/0", "rank/serve/1")
MIB = 1024**2
NEED = 256
# A block of 16 tokens uses 1 MiB of the cache.
ARGS = {"fake-block-bytes": MIB}
# Ranks that keep using cached blocks do not release the memory of a dead worker.
KEEP = ARGS | {"fake-keep-read": True}
BLOCKS = 30
OVERLAY = 'mount --bind "$0" /proc/meminfo && exec "$@"'


def get_mapped_memory(node: RunningNode) -> int:
    """MiB of datasystem memory that processes of the node map, also of dead workers."""
    home, taken = str(node.dir / "state"), {}
    for proc in process_table.list_processes():
        if process_table.read_marks(proc.pid)[1] == home:
            with contextlib.suppress(OSError), open(f"/proc/{proc.pid}/maps") as lines:
                for line in lines:
                    if "memfd:datasystem" in line:
                        span, _, _, _, inode, _ = line.split(maxsplit=5)
                        taken[inode] = os.stat(f"/proc/{proc.pid}/map_files/{span}").st_blocks * 512
    return sum(taken.values()) // MIB


class FakeMeminfo:
    """Overwrites the numbers in place. They all have the same width, so that the file is always valid."""

    def __init__(self, node: RunningNode) -> None:
        self.node, self.path = node, node.dir / "meminfo"
        self.budget, self.total = 100_000, 100_000
        self._over = threading.Event()
        self.write()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def write(self) -> None:
        free = max(0, self.budget - get_mapped_memory(self.node))
        text = f"MemTotal: {self.total * 1024:12d} kB\nMemAvailable: {free * 1024:12d} kB\n"
        fd = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o644)
        os.pwrite(fd, text.encode(), 0)
        os.close(fd)

    def _run(self) -> None:
        while not self._over.wait(0.05):
            self.write()

    def set(self, budget: int = 100_000, total: int = 100_000) -> None:
        self.budget, self.total = budget, total
        self.write()

    def close(self) -> None:
        self._over.set()
        self._thread.join()


@contextlib.contextmanager
def limited(args: dict, changes: dict | None = None) -> Iterator[tuple[RunningNode, FakeMeminfo]]:
    """A ready node, and its memory information."""
    if os.geteuid() != 0:
        pytest.skip("another /proc/meminfo needs root")
    file = node_file(cache=True, args=args, checks=RARE_TESTS, restarts={"max_delay": "1s"})
    with yrnode(file.changed(changes or {}), start=False) as node:
        account = FakeMeminfo(node)
        prefix = ["unshare", "-m", "--propagation", "private", "sh", "-c", OVERLAY, str(account.path)]
        try:
            if why := subprocess.run([*prefix, "true"], capture_output=True, check=False).stderr:
                pytest.skip(f"no mount here: {why.decode().strip()}")
            node.start(prefix=prefix)
            node.wait_ready()
            yield node, account
        finally:
            account.close()


@pytest.fixture(scope="module")
def both() -> Iterator[tuple[RunningNode, FakeMeminfo]]:
    with limited(KEEP) as found:
        yield found


@pytest.fixture
def node(both: tuple[RunningNode, FakeMeminfo]) -> RunningNode:
    return both[0]


@pytest.fixture
def account(both: tuple[RunningNode, FakeMeminfo]) -> Iterator[FakeMeminfo]:
    node, found = both
    found.set()
    node.wait_ready()
    yield found
    found.set()


def fill(node: RunningNode) -> int:
    """Each rank stores some tens of MiB in the cache, and reads those of the other. Return the mapped MiB."""
    for writer, reader in (RANKS, RANKS[::-1]):
        before, first = get_mapped_memory(node), time.time_ns() % 10**9
        prompt = " ".join(str(first + i) for i in range(16 * BLOCKS))
        ask(url(node, writer), 30, prompt=prompt, max_tokens=1)
        seen = [before]

        def settled(least: int = before + BLOCKS - 5, seen: list[int] = seen) -> bool:
            """Whether the rank has stored everything. Otherwise it would continue after the worker was killed."""
            seen.append(get_mapped_memory(node))
            return seen[-1] >= least and len(seen) > 40 and seen[-40] == seen[-1]

        node.wait("the cache filled", settled, 60)
        ask(url(node, reader), 30, prompt=prompt, max_tokens=1)
    return get_mapped_memory(node)


def kill_worker(node: RunningNode) -> dict[str, int]:
    before = node.pids()
    os.kill(before["worker"], signal.SIGKILL)
    node.wait("its detection", lambda: node.component("worker")["state"] not in ("ready", "unhealthy"), 30)
    return before


def worker_again(node: RunningNode, before: dict[str, int]) -> dict[str, int]:
    def again() -> bool:
        s = node.status()
        return s["ready"] and s["components"]["worker"]["pid"] not in (None, before["worker"])

    node.wait("the node ready with another worker", again, 60)
    return node.pids()


def serving(node: RunningNode) -> dict[str, object]:
    return node.status()["groups"]["serve"]


def test_without_enough_memory_the_ranks_that_map_it_restart_too(node: RunningNode, account: FakeMeminfo) -> None:
    mapped = fill(node)
    before_restart = serving(node)["generation"]
    account.set(budget=NEED + mapped // 2)
    before = kill_worker(node)
    node.wait("the restart of the group", lambda: serving(node)["generation"] != before_restart, 40)
    after = worker_again(node, before)
    assert not {before[r] for r in RANKS} & {after[r] for r in RANKS}
    events = node.events()
    restart = [e for e in events if e["target"] == "serve" and e["type"] == "group-restarting"][-1]
    assert (restart["reason"], restart["culprit"]) == ("insufficient-memory", "worker")
    assert all(rank in restart["message"] for rank in RANKS)
    numbers = [int(word) for word in restart["detail"].replace(",", "").split() if word.isdigit()]
    print(f"\n{restart['message']} ({restart['detail']})")
    assert abs(numbers[0] - mapped) <= 5, "the memory in use is reported"
    assert (numbers[1] < NEED, numbers[2]) == (True, NEED)
    # The worker started once, after the ranks had released the memory. This is not counted as a failure.
    started = {name: [e["seq"] for e in events if (e["target"], e["type"]) == (name, "starting")] for name in before}
    assert restart["seq"] < started["worker"][-1] < started["rank/serve/0"][-1]
    assert started["worker"][-2] < restart["seq"]
    assert (serving(node)["generation"], serving(node)["failures"]) == (before_restart + 1, 0)


def test_if_a_restart_of_the_ranks_would_not_help_the_worker_waits(node: RunningNode, account: FakeMeminfo) -> None:
    """An operator can stop it meanwhile. With enough memory, it starts beside that of the dead worker."""
    mapped = fill(node)
    before_restart = serving(node)["generation"]
    account.set(budget=NEED - 50)
    before = kill_worker(node)
    advice = "datasystem.shared_memory"
    reason = node.wait("the reason", lambda: (r := node.component("worker")["reason"]) and advice in r and r, 20)
    print(f"\n{reason}")
    assert RANKS[0] in reason
    assert node.component("worker")["state"] == "cleaning"
    code, body = node.get("/readyz")
    assert code == 503
    assert advice in body
    time.sleep(SHORT_RELEASE_S + 1)
    assert node.cli("stop", "worker", "--yes").returncode == 0
    node.wait("its stop", lambda: node.component("worker")["state"] == "stopped", 20)
    account.set(budget=mapped + NEED + 10)
    assert node.cli("start", "worker", "--yes").returncode == 0
    after = worker_again(node, before)
    assert [after[r] for r in RANKS] == [before[r] for r in RANKS]
    assert serving(node)["generation"] == before_restart
    assert get_mapped_memory(node) >= mapped, "the ranks still map the memory of the dead worker"


@pytest.mark.foreign
@pytest.mark.windows({RELEASE_MARGIN: RELEASE_MARGIN_S})
def test_ranks_that_release_the_memory_in_time_are_not_restarted() -> None:
    """The client of the datasystem needs as long as the default `node_timeout`, which exceeds the margin."""
    with limited(ARGS, {"datasystem.node_timeout": "30s", "datasystem.node_dead_timeout": "60s"}) as (node, account):
        mapped = fill(node)
        account.set(budget=NEED + mapped // 2)
        before, began = kill_worker(node), time.monotonic()
        node.wait("it to wait", lambda: "still use" in node.component("worker")["reason"], 20)
        node.wait("its start", lambda: node.component("worker")["state"] == "starting", 60)
        print(f"\n{mapped} MiB released {time.monotonic() - began:.1f} s after the worker's death")
        after = worker_again(node, before)
        assert [after[r] for r in RANKS] == [before[r] for r in RANKS]
        assert serving(node)["generation"] == 1
