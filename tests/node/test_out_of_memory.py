"""The kernel kills a process of a rank, because the control group of a real daemon is out of memory."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs.preflight.test_ascend_versions import tool
from tests.support.cluster_file import node_file
from tests.support.guarded_daemon import build_prefix
from tests.support.node import yrnode
from tests.support.waiting import scale

pytestmark = pytest.mark.long

RANK = "rank/serve/0"
FILL_MEMORY = """
from pathlib import Path
limit, blocks = Path("memory.limit_in_bytes"), []
limit.write_text(str(int(Path("memory.usage_in_bytes").read_text()) + 2**25))
while "oom_kill 0" in Path("memory.oom_control").read_text():
    blocks.append(b"x" * 2**16)
limit.write_text(str(2**32))
"""


@pytest.fixture
def group() -> Iterator[Path]:
    """Below the group of the tests. Version 2 allows no limit there, because that group has processes."""
    own = re.search(r":memory:(.*)", Path("/proc/self/cgroup").read_text())
    if own is None:
        pytest.skip("needs the memory controller of cgroup v1")
    directory = Path(f"/sys/fs/cgroup/memory{own[1]}/yrnode-test-{os.getpid()}")
    try:
        directory.mkdir()
    except OSError as e:
        pytest.skip(f"cannot create a control group: {e}")
    (directory / "memory.swappiness").write_text("0")
    yield directory
    deadline = time.monotonic() + scale(30)
    while directory.exists() and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            directory.rmdir()
        time.sleep(0.05)


def test_an_oom_kill_is_the_cause_of_the_incident(group: Path, tmp_path: Path) -> None:
    """The daemon cannot read the signal that has ended an engine, so only the control group shows the cause."""
    in_group = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    tool(tmp_path, "journalctl", "echo 'kernel: Out of memory: Killed process 7'")
    with yrnode(node_file(ranks=1), start=False) as node:
        node.start({"PATH": f"{tmp_path}:{os.environ['PATH']}"}, [*in_group, *build_prefix(tmp_path / "guard")])
        node.wait_ready()
        engine = node.wait(
            "the engine", lambda: re.search(r"running: VLLM::\w+ \(pid (\d+)", str(node.component(RANK)))
        )
        Path(f"/proc/{engine[1]}/oom_score_adj").write_text("1000")
        subprocess.run([*in_group, sys.executable, "-c", FILL_MEMORY], cwd=group, check=True, timeout=scale(120))
        event = node.wait("the kernel's line", lambda: node.find_events("system-detail"))[0]
        assert (event["target"], event["reason"]) == (RANK, "out-of-memory")
        node.wait(
            "the end of the incident",
            lambda: any(e["target"] == "serve/2" for e in node.find_events("incident-closed")),
        )
        incident = json.loads(node.get("/incidents?name=serve/2")[1])
        assert incident["kind"] == "out-of-memory"
        assert any(step.items() <= event.items() for step in incident["timeline"])
        assert (tmp_path / "guard").read_text() == ""
