"""A mount that does not answer blocks the processes that use it, but never the daemon.

The tests share one node, which has a mount for each directory. The last test shuts it down.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from tests.process.process_lab import gone
from tests.support import guarded_daemon, rank_client
from tests.support.cluster_file import node_file
from tests.support.freezable_mount import FreezableMount
from tests.support.keys import reset_failures
from tests.support.node import RunningNode, yrnode
from tests.support.waiting import repeat_for, scale
from yrnode.programs.base.checks.mount import ping_mount
from yrnode.telemetry.event_file import read_events

pytestmark = pytest.mark.long
KINDS = {"log": "fsfreeze", "state": "fuse", "run": "fuse", "model": "fuse"}
KEYS = {"log": "log_dir", "state": "state_dir", "run": "run_dir", "model": "groups.serve.model"}
SURVIVOR, VICTIM = "rank/serve/0", "rank/serve/1"
VERDICTS = ("stopping", "group-restarting", "group-failed", "failed")
Mounts = dict[str, FreezableMount]


def start_guarded(node: RunningNode) -> None:
    node.start(prefix=guarded_daemon.build_prefix(node.dir / "guard"))


@pytest.fixture(scope="module")
def stack() -> Iterator[tuple[RunningNode, Mounts]]:
    """The node's own output is in log_dir. The mounts block its worker too, which must not count as a hang."""
    file = node_file(cache=True)
    with yrnode(file, start=False) as node, contextlib.ExitStack() as mounted:
        mounts = {
            directory: mounted.enter_context(contextlib.closing(FreezableMount(node.dir / directory, kind)))
            for directory, kind in KINDS.items()
        }
        model = node.dir / "model/demo.gguf"
        model.touch()
        node.config.write_text(str(file.changed({"groups.serve.model": model})))
        node.output = node.dir / "log/yrnode.out"
        start_guarded(node)
        yield node, mounts
        assert node.stop() == 0


@pytest.fixture
def node(stack: tuple[RunningNode, Mounts]) -> Iterator[RunningNode]:
    node, _ = stack
    node.wait_ready()
    node.wait("passing checks", lambda: not list_failing(node))
    reset_failures(node)
    yield node
    assert (node.dir / "guard").read_text() == ""


@pytest.fixture
def mounts(stack: tuple[RunningNode, Mounts]) -> Mounts:
    return stack[1]


@contextlib.contextmanager
def send_requests(url: str) -> Iterator[None]:
    ended = threading.Event()

    def send() -> None:
        while not ended.wait(0.5):
            with contextlib.suppress(Exception):
                rank_client.ask(url, 2)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def poll_livez(node: RunningNode, seconds: float) -> None:
    for _ in repeat_for(seconds):
        assert node.get("/livez")[0] == 200


def list_failing(node: RunningNode) -> dict[str, str]:
    return {key: check["detail"] for key, check in node.status().get("node_checks", {}).items() if check["failing"]}


def test_a_frozen_file_system_blocks_the_ping_only_of_a_directory_that_is_written(tmp_path: Path) -> None:
    with (
        contextlib.closing(FreezableMount(tmp_path / "mount", "fsfreeze")) as mount,
        ThreadPoolExecutor() as pool,
        mount.frozen(),
    ):
        pool.submit(ping_mount, mount.path, is_written=False).result(scale(30))
        assert wait([pool.submit(ping_mount, mount.path, is_written=True)], 1).not_done


@pytest.mark.parametrize(("directory", "seconds"), [("log", 24), ("state", 12), ("run", 6), ("model", 9)])
def test_a_rank_is_killed_while_a_mount_is_frozen(
    node: RunningNode, mounts: Mounts, directory: str, seconds: int
) -> None:
    assert node.process is not None
    mount, pids, generation = mounts[directory], node.pids(), rank_client.generation(node)
    seen = node.events()[-1]["seq"]

    def list_verdicts() -> list[dict[str, Any]]:
        return [e for e in node.events() if e["seq"] > seen and e["type"] in VERDICTS]

    with send_requests(rank_client.url(node, SURVIVOR)), mount.frozen():
        poll_livez(node, seconds * 2 / 3)
        detail = node.wait("the mount's name", lambda: list_failing(node).get(KEYS[directory]))
        assert f"mount {mount.path} " in detail
        assert re.search(rf"mount\s+{mount.path}[\s)]", node.cli("status", timeout=90).stdout)
        assert list_verdicts() == []
        os.kill(pids[VICTIM], signal.SIGKILL)
        poll_livez(node, seconds / 3)
        # A process that fsfreeze blocks does not end before the thaw.
        if KINDS[directory] != "fsfreeze":
            node.wait("the stop", lambda: (VICTIM, "stopping") in {(e["target"], e["type"]) for e in list_verdicts()})
        if directory in ("run", "model"):
            node.wait("the end of the other rank", lambda: gone(pids[SURVIVOR]))
        assert node.pids()[VICTIM] in (pids[VICTIM], None), "nothing starts"
        thread_count = len(os.listdir(f"/proc/{node.process.pid}/task"))
    node.wait("recovery", lambda: rank_client.generation(node) > generation and node.status()["ready"], 120)
    node.wait("passing checks", lambda: not list_failing(node))
    verdicts = list_verdicts()
    print(*((e["target"], e["type"], e["message"], e.get("detail")) for e in verdicts), sep="\n")
    assert {e["reason"] for e in verdicts} <= {"killed", "exited", "group"}
    assert [e["culprit"] for e in verdicts if (e["target"], e["type"]) == ("serve", "group-restarting")] == [VICTIM]
    assert node.pids()["etcd"] == pids["etcd"]
    file, numbers = node.dir / "state/events.jsonl", [e["seq"] for e in node.events()]
    node.wait("all events in the file", lambda: [e.seq for e in read_events(file, 2000)][: len(numbers)] == numbers)
    assert thread_count < 30


def test_the_daemon_is_replaced_while_the_mount_of_the_model_does_not_answer(
    node: RunningNode, mounts: Mounts
) -> None:
    pids = node.pids()
    with mounts["model"].frozen():
        node.wait("the mount's name", lambda: KEYS["model"] in list_failing(node))
        assert node.process is not None
        node.process.send_signal(signal.SIGUSR1)
        assert node.process.wait(scale(30)) == 0
        start_guarded(node)
        node.wait_ready()
    assert node.pids() == pids


def test_a_daemon_that_starts_during_a_freeze_names_the_mount_and_waits(node: RunningNode, mounts: Mounts) -> None:
    pid = node.pids()[VICTIM]
    node.kill()
    with mounts["state"].frozen():
        start_guarded(node)
        node.wait("the mount's name", lambda: f"mount {mounts['state'].path};" in node.tail())
    node.wait_ready()
    assert node.pids()[VICTIM] == pid


def test_a_request_and_a_shutdown_end_processes_while_state_dir_does_not_answer(
    node: RunningNode, mounts: Mounts
) -> None:
    pids = node.pids()
    with mounts["state"].frozen():
        answer = node.cli("stop", "serve", "--yes")
        assert (answer.returncode, "state_dir" in answer.stderr) == (1, True)
        node.wait("the end of the ranks", lambda: gone(pids[VICTIM]) and gone(pids[SURVIVOR]))
        assert node.process is not None
        node.process.terminate()
        node.wait("the last stop", lambda: node.component("etcd")["state"] == "stopping", 120)
