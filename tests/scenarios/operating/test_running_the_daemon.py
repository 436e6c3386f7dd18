"""The life of a daemon, from its first start. Each test starts it in another way, and so has a node of its own."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.node.test_read_ahead import create_model, ramfs  # noqa: F401  a fixture
from tests.support import failing_daemon, guarded_daemon
from tests.support.broken_explanations import BROKEN_EXPLANATIONS
from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.page_cache import clear_file, read_share
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import D, Node, P, split
from tests.support.vllm_package import install_fake_vllm
from tests.support.waiting import scale
from yrnode.api import routes
from yrnode.cli.render import NEW_AT_EACH_START
from yrnode.features.read_ahead.feature import WeightStatus
from yrnode.model.units import MB
from yrnode.process import instance_token

pytestmark = pytest.mark.long
RANK = "rank/serve/0"
RELAYED = {
    "env.VLLM_PLUGINS": "ascend",
    "router": {"node": "n0", "kind": "relay", "groups": ["serve"], "user": "root"},
}


@pytest.mark.parametrize("changes", [{}, RELAYED], ids=["plain", "relayed"])
def test_a_running_rank_has_exactly_what_is_rendered(changes: dict[str, object]) -> None:
    with yrnode(node_file(1).changed(changes), ready=True) as node:
        process = psutil.Process(node.pids()[RANK])
        shown = next(
            c for c in json.loads(node.cli("render", "-o", "json").stdout)["components"] if c["name"] == RANK
        )
        env = shown["env"] | shown["added_at_start"]["env"]
        assert process.environ().keys() == env.keys()
        for name, value in process.environ().items():
            assert re.fullmatch(".+".join(map(re.escape, env[name].split(NEW_AT_EACH_START))), value), name
        assert process.cmdline() == shown["argv"] + shown["added_at_start"]["argv"]
        assert process.cwd() == shown["directory"]


def test_a_node_reads_ahead_for_each_start_and_keeps_compiled_files(tmp_path: Path, ramfs: Path) -> None:  # noqa: F811
    files, gate = create_model(ramfs / "model"), tmp_path / "gate"
    # The rank waits for the gate, and the fake vLLM reads no weights.
    program = install_fake_vllm(tmp_path, "0.32.0")
    waiting = f"env > {tmp_path}/env; until [ -e {gate} ]; do sleep 0.1; done\nFAKE"
    program.write_text(program.read_text().replace("FAKE", waiting, 1))
    with yrnode(node_file(ranks=1).changed({"bin.vllm": program, "groups.serve.model": ramfs / "model"})) as node:
        done = vars(WeightStatus(2 * MB, 2 * MB, 2 * MB))
        node.wait("resident weights", lambda: node.status()["groups"].get("serve", {}).get("weights") == done)
        gate.touch()
        node.wait_ready()
        assert "% of 2.0 MB resident" in node.cli("status").stdout
        assert re.search(r'yrnode_weights_resident_bytes\{group="serve"', node.get("/metrics")[1])
        root = node.home / f"compiled/uid-{os.geteuid()}/vllm-0.32.0/vllm"
        assert f"VLLM_CACHE_ROOT={root}\n" in (tmp_path / "env").read_text()
        (root / "graph").touch()

        gate.unlink()
        clear_file(files[1], MB)
        assert read_share(files[1]) < 1
        os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
        node.wait("resident weights", lambda: read_share(files[1]) == 1)
        assert node.stop() == 0
        assert (root / "graph").exists()


def wait_until_replaced(node: Node, name: str, pid: int) -> None:
    node.wait(f"a new {name}", lambda: node.pids().get(name) not in (pid, None), 120)
    node.wait_ready()


@pytest.mark.windows({"yrnode.policy.cluster.cluster_sync.RESTORE_PERIOD_S": 3.0})
@pytest.mark.usefixtures("quick_commands")
def test_the_event_loop_uses_no_file_in_the_life_of_a_node(request: pytest.FixtureRequest) -> None:
    node = Node(split(cache=True).changed({"etcd.tls": "./certs"}), "n0")
    request.addfinalizer(node.close)
    assert node.cli("certs").returncode == 0
    shutil.copytree(node.dir / "ca/n0/certs", node.dir / "certs", dirs_exist_ok=True)
    prefix = guarded_daemon.build_prefix(node.dir / "guard")
    node.start(prefix=prefix)
    node.wait_ready()
    for path in {name.removeprefix("GET ") for name in routes.READ_ROUTES} - {"/stream"}:
        url = "/logs?name=worker" if path == "/logs" else path
        # A busy host needs longer for the OpenAPI document than one request waits.
        node.wait(f"answer to {url}", lambda url=url: node.get(url)[0] == 200)
    assert node.get("/nothing")[0] == 404
    socket = next(node.dir.glob("**/yrnode.sock"))
    socket.unlink()
    node.wait("a new control socket", socket.exists)
    assert node.process is not None
    node.process.send_signal(signal.SIGHUP)
    (node.dir / "env.sh").write_text("export GUARDED=1\n")
    apply_changes(node, {"env_from": ["./env.sh"]})
    run_command(node, "rollout")
    node.wait_ready()
    for command in ("config history", "config diff 1 2", "pause all --yes", "resume all --yes"):
        assert node.cli(*command.split()).returncode == 0, command
    for name in (D, "worker"):
        os.kill(pid := node.pids()[name], signal.SIGKILL)
        wait_until_replaced(node, name, pid)
    node.process.send_signal(signal.SIGUSR1)
    assert node.process.wait(scale(60)) == 0
    node.start(prefix=prefix)
    node.wait_ready()
    for command, name in (("restart d --yes", D), ("drill etcd-empty --yes", "worker")):
        pid, answer = node.pids()[name], node.cli(*command.split(), timeout=180)
        assert answer.returncode == 0, answer
        wait_until_replaced(node, name, pid)
    assert node.cli("drain", "--yes", timeout=120).returncode == 0
    assert node.stop() == 0
    assert sorted(set((node.dir / "guard").read_text().splitlines())) == []


@pytest.mark.windows({"yrnode.cli.daemon.FEATURES": []})
def test_a_daemon_without_features_restarts_a_killed_rank():
    with yrnode(node_file(ranks=1)) as node:
        node.wait_ready()
        assert node.get("/availability")[0] == 404
        assert "yrnode_notify_active" not in node.get("/metrics")[1]
        killed = node.pids()[RANK]
        os.kill(killed, signal.SIGKILL)
        node.wait("a new rank", lambda: node.component(RANK).get("pid") not in (None, killed))
        node.wait_ready()
        assert node.status()["groups"]["serve"]["generation"] == 2
        assert not node.find_events("reconcile-failed")


def wait_until_routed(node: Node, rank: str, after: int) -> int:
    """Return the number of the event with which the router has got the rank's next instance."""
    ready = node.wait_for_event(rank, "ready", after)
    return node.wait_for_event(rank, "backend-added", ready["seq"])["seq"]


def kill_rank(node: Node, rank: str) -> None:
    """The status cannot be built, so it does not show the PID."""
    marked = instance_token.scan_marked_processes("", node.home)
    (processes,) = (found for mark, found in marked.items() if rank in mark)
    os.kill(next(p.pid for p in processes if p.pid == p.session_id), signal.SIGKILL)


def test_a_killed_rank_returns_to_the_router_although_every_explanation_fails() -> None:
    node = Node(split(cache=True), "n0")
    try:
        node.start(prefix=BROKEN_EXPLANATIONS)
        node.wait("the API", lambda: node.get("/events?since=0")[0] == 200)
        node.wait_for_event("worker", "ready")
        seq = max(wait_until_routed(node, rank, 0) for rank in (P, D))
        assert node.get("/status")[0] == 500
        assert any("a defect in explain/" in event["message"] for event in node.find_events("reconcile-failed"))

        kill_rank(node, D)
        restart = node.wait_for_event("d", "group-restarting", seq)
        assert "SIGKILL" in restart["message"]
        seq = wait_until_routed(node, D, restart["seq"])
        assert node.find_events("incident-opened") == []

        # The command would follow a drain in the status.
        result = node.cli("restart", "p", "--drain", "0s", "--yes")
        assert result.returncode == 0, result.stderr
        wait_until_routed(node, P, seq)

        assert node.stop() == 0
        assert node.left() == []
    finally:
        node.close()


def test_a_failed_task_restarts_alone_and_a_critical_one_restarts_the_daemon() -> None:
    with yrnode(node_file(ranks=1), start=False) as node:
        # The shell drops the path of the real yrnode.
        program = shlex.join([sys.executable, failing_daemon.__file__])
        node.start(prefix=("sh", "-c", f'exec {program} "$@" --init'))
        started_at, pids = node.wait_ready()["started_at"], node.pids()

        (node.dir / "fail-absent-nodes").touch()
        failed = node.wait("the failure", lambda: node.status()["failed_tasks"])
        assert failed["absent nodes"]["error"] == "OverflowError: cannot convert float infinity to integer"
        assert "task 'absent nodes'" in node.cli("status").stdout
        assert 'yrnode_failed_tasks{node="n0"} 1' in node.get("/metrics")[1]
        assert node.status()["started_at"] == started_at

        (node.dir / "fail-cluster-state").touch()
        node.wait("another daemon", lambda: node.status().get("started_at", started_at) != started_at)
        assert node.wait_ready()["failed_tasks"] == {}
        assert node.pids() == pids
        assert any("'cluster state'" in event["message"] for event in node.find_events("task-failed"))
        assert node.stop() == 0
