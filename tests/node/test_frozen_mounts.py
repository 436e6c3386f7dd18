"""A mount that does not answer blocks the processes that use it, but never the daemon."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
from collections.abc import Iterator

import pytest

from tests.process.process_lab import gone
from tests.support import guarded_daemon, rank_client
from tests.support.cluster_file import node_file
from tests.support.freezable_mount import KINDS, FreezableMount
from tests.support.node import RunningNode, yrnode
from tests.support.waiting import repeat_for, scale
from yrnode.telemetry.event_file import read_events

pytestmark = pytest.mark.timeout(480)
KEYS = {"log": "log_dir", "state": "state_dir", "run": "run_dir", "model": "groups.serve.model"}
SURVIVOR, VICTIM = "rank/serve/0", "rank/serve/1"
VERDICTS = ("stopping", "group-restarting", "group-failed", "failed")


@contextlib.contextmanager
def run_on_mount(directory: str, kind: str, *, cache: bool = False) -> Iterator[tuple[RunningNode, FreezableMount]]:
    """A ready node. Its own output is in log_dir, unless the test could not read it there."""
    file = node_file(cache=cache)
    with yrnode(file, start=False) as node:
        with contextlib.closing(FreezableMount(node.dir / directory, kind)) as mount:
            model = node.dir / "model/demo.gguf"
            model.parent.mkdir(exist_ok=True)
            model.touch()
            node.config.write_text(str(file.changed({"groups.serve.model": model})))
            if (directory, kind) == ("log", "fsfreeze"):
                node.output = mount.path / "yrnode.out"
            node.start(prefix=guarded_daemon.build_prefix(node.dir / "guard"))
            node.wait_ready()
            yield node, mount
            assert node.stop() == 0
        assert (node.dir / "guard").read_text() == ""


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


@pytest.mark.parametrize(
    ("directory", "kind", "seconds"),
    [
        pytest.param("log", "fsfreeze", 24, marks=pytest.mark.long),
        pytest.param("state", "fuse", 12, marks=pytest.mark.long),
        pytest.param("run", "fuse", 6, marks=pytest.mark.long),
        *(pytest.param(directory, "fuse", 24, marks=pytest.mark.slow) for directory in ("log", "model")),
        *(pytest.param(directory, "fsfreeze", 12, marks=pytest.mark.slow) for directory in ("state", "run", "model")),
    ],
)
def test_a_rank_is_killed_while_a_mount_is_frozen(directory: str, kind: str, seconds: int) -> None:
    # A model is only read, which fsfreeze does not prevent.
    blocks = (directory, kind) != ("model", "fsfreeze")
    # The other mounts block a worker too, which must not count as its hang.
    with run_on_mount(directory, kind, cache=directory != "model") as (node, mount):
        assert node.process is not None
        pids = node.pids()
        with send_requests(rank_client.url(node, SURVIVOR)), mount.frozen():
            poll_livez(node, seconds * 2 / 3)
            if blocks:
                detail = node.wait("the mount's name", lambda: list_failing(node).get(KEYS[directory]))
                assert f"mount {mount.path} " in detail
                assert re.search(rf"mount\s+{mount.path}[\s)]", node.cli("status", timeout=90).stdout)
            assert [e for e in node.events() if e["type"] in VERDICTS and e["reason"] != "start"] == []
            os.kill(pids[VICTIM], signal.SIGKILL)
            poll_livez(node, seconds / 3)
            # A process that fsfreeze blocks does not end before the thaw.
            if (directory, kind) != ("log", "fsfreeze"):
                node.wait(
                    "the stop", lambda: (VICTIM, "stopping") in {(e["target"], e["type"]) for e in node.events()}
                )
            if directory in ("run", "model"):
                node.wait("the end of the other rank", lambda: gone(pids[SURVIVOR]))
            assert not blocks or node.pids()[VICTIM] in (pids[VICTIM], None), "nothing starts"
            thread_count = len(os.listdir(f"/proc/{node.process.pid}/task"))
        node.wait("recovery", lambda: rank_client.generation(node) > 1 and node.status()["ready"], 120)
        node.wait("passing checks", lambda: not list_failing(node))
        events = node.events()
        print(
            *((e["target"], e["type"], e["message"], e.get("detail")) for e in events if e["type"] in VERDICTS),
            sep="\n",
        )
        assert {e["reason"] for e in events if e["type"] in VERDICTS} <= {"start", "killed", "exited", "group"}
        restarts = [e for e in events if (e["target"], e["type"]) == ("serve", "group-restarting")]
        assert [e["culprit"] for e in restarts] == [VICTIM]
        assert node.pids()["etcd"] == pids["etcd"]
        file, numbers = node.dir / "state/events.jsonl", [e["seq"] for e in events]
        node.wait(
            "all events in the file", lambda: [e.seq for e in read_events(file, 2000)][: len(numbers)] == numbers
        )
        assert thread_count < 30


@pytest.mark.long
def test_the_daemon_is_replaced_while_the_mount_of_the_model_does_not_answer() -> None:
    with run_on_mount("model", "fuse") as (node, mount):
        pids = node.pids()
        with mount.frozen():
            node.wait("the mount's name", lambda: KEYS["model"] in list_failing(node))
            assert node.process is not None
            node.process.send_signal(signal.SIGUSR1)
            assert node.process.wait(scale(30)) == 0
            node.start()
            node.wait_ready()
        assert node.pids() == pids


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_daemon_that_starts_during_a_freeze_names_the_mount_and_waits(kind: str) -> None:
    with run_on_mount("state", kind) as (node, mount):
        pid = node.pids()[VICTIM]
        node.kill()
        with mount.frozen():
            node.start()
            node.wait("the mount's name", lambda: f"mount {mount.path};" in node.tail())
        node.wait_ready()
        assert node.pids()[VICTIM] == pid


@pytest.mark.slow
def test_a_request_and_a_shutdown_end_processes_while_state_dir_does_not_answer() -> None:
    with run_on_mount("state", "fuse") as (node, mount), mount.frozen():
        pids = node.pids()
        answer = node.cli("stop", "serve", "--yes")
        assert (answer.returncode, "state_dir" in answer.stderr) == (1, True)
        node.wait("the end of the ranks", lambda: gone(pids[VICTIM]) and gone(pids[SURVIVOR]))
        assert node.process is not None
        node.process.terminate()
        node.wait("the last stop", lambda: node.component("etcd")["state"] == "stopping", 120)
