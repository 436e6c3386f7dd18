"""What an unprivileged user of the host can do to a running node: nothing."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.attacker import AS_ATTACKER, needs_root
from tests.support.cluster_file import node_file
from tests.support.keys import reset_failures
from tests.support.node import RunningNode, yrnode
from tests.support.waiting import scale
from yrnode.process import process_table

pytestmark = [pytest.mark.long, needs_root]


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1, cache=True), start=False) as found:
        # as /var/lib/yrnode and /run/yrnode: each user can reach them
        found.dir.chmod(0o755)
        found.start()
        found.wait_ready()
        yield found


def attack(*argv: str | Path, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*AS_ATTACKER, *argv], env=env, capture_output=True, text=True, timeout=scale(30), check=False
    )


def test_yrnodes_files_can_be_neither_read_nor_locked(node: RunningNode) -> None:
    private = [
        *(node.home / name for name in ("yrnode.lock", "ownership.key", "groups/serve.json")),
        *(node.dir / "run" / name for name in ("worker.json", "rank-serve-0.json", "yrnode.sock")),
    ]
    assert [p for p in private if not p.exists()] == []
    for path in private:
        assert "ermission denied" in attack("cat", path).stderr, path
        assert attack("flock", "-n", path, "true").returncode != 0, path
    for directory in (node.home, node.dir / "run"):
        assert "ermission denied" in attack("ls", directory).stderr


def recover(node: RunningNode) -> None:
    """Kill the rank, and wait until it is ready again."""
    reset_failures(node)
    before = node.component("rank/serve/0")["instance"]
    os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
    node.wait("another instance", lambda: node.component("rank/serve/0").get("instance") not in ("", before))
    node.wait_ready()


def test_a_forged_mark_changes_nothing(node: RunningNode) -> None:
    name = node.status()["node"]
    mark = f"{node.status()['cluster']}/{name}/rank/serve/0/{node.component('rank/serve/0')['instance']}"
    env = {"PATH": os.defpath, "YRNODE_INSTANCE": mark, "YRNODE_STATE_DIR": str(node.home), "YRNODE_TOKEN": "0" * 64}
    forged = subprocess.Popen([*AS_ATTACKER, "setsid", "sleep", "60"], env=env)
    try:
        node.wait("the forged mark", lambda: process_table.read_marks(forged.pid).instance == mark)
        recover(node)
        assert forged.poll() is None
        assert "action-failed" not in [e["type"] for e in node.events()]
    finally:
        forged.kill()
        forged.wait()
