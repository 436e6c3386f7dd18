"""Starts that are interrupted or fail, and daemons that adopt what another one has left running."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import free_port
from tests.support.node import yrnode
from tests.support.waiting import scale

pytestmark = pytest.mark.long


@pytest.mark.parametrize("component", ["etcd", "worker", "rank/serve/0"])
def test_a_stop_during_a_start_leaves_no_processes(component: str) -> None:
    with yrnode(node_file(cache=component == "worker")) as node:
        node.wait_for_event(component, "starting")
        assert node.stop() == 0
        assert node.left() == []


def test_a_new_daemon_adopts_components_and_restarts_those_that_have_exited() -> None:
    with yrnode(node_file(cache=True), ready=True) as node:
        before = node.pids()
        node.kill()
        node.start()
        node.wait("the new daemon", lambda: node.get("/livez")[0] == 200)
        node.wait("adopted", lambda: node.status()["ready"])
        assert node.pids() == before
        assert node.status()["groups"]["serve"]["generation"] == 1
        # SIGUSR1: the daemon ends, and the components keep running
        node.process.send_signal(signal.SIGUSR1)
        assert node.process.wait(scale(30)) == 0
        os.kill(before["rank/serve/1"], signal.SIGKILL)
        (node.dir / "run/etcd.json").write_text("")
        (node.dir / "run/worker.json").unlink()
        node.start()
        node.wait("generation 2", lambda: (s := node.status())["ready"] and s["groups"]["serve"]["generation"] == 2)
        after = node.pids()
        assert (after["etcd"], after["worker"]) == (before["etcd"], before["worker"])
        assert (node.dir / "run/etcd.json.unreadable-1").exists()
        assert node.stop() == 0
        assert node.left() == []


def test_sighup_logs_how_to_apply_a_file_and_stops_nothing() -> None:
    file = node_file(ranks=1)
    with yrnode(file) as node:
        node.wait("etcd", lambda: node.component("etcd").get("state") == "ready")
        before = node.component("etcd")["pid"]
        node.config.write_text(str(file.changed({"groups.serve.model": "other"})))
        node.process.send_signal(signal.SIGHUP)
        node.wait("the advice", lambda: "run: yrnode apply" in node.output.read_text(), 30)
        assert node.component("etcd")["pid"] == before
        assert node.stop() == 0
        assert node.left() == []


def test_a_group_that_an_operator_has_stopped_stays_stopped_with_a_new_daemon() -> None:
    with yrnode(node_file(ranks=1)) as node:
        node.wait("etcd", lambda: node.component("etcd").get("state") == "ready")
        assert node.cli("stop", "serve", "--yes").returncode == 0
        node.wait("the stop", lambda: node.component("rank/serve/0")["state"] == "stopped")
        node.kill()
        node.start()
        node.wait_for_etcd()
        assert node.component("rank/serve/0")["state"] == "stopped"
        assert not node.component("rank/serve/0")["should_run"]
        assert node.cli("start", "serve", "--yes").returncode == 0
        node.wait_ready()


def test_an_unknown_vllm_flag_fails_the_group_at_once_and_is_named() -> None:
    with yrnode(node_file(cache=True, args={"no-such-flag": True})) as node:
        node.wait("failed", lambda: node.component("rank/serve/0").get("state") == "failed")
        status = node.status()
        assert status["groups"]["serve"]["state"] == "failed"
        assert "--no-such-flag" in str(status["incidents"][0]["obstacle"])
        assert status["components"]["rank/serve/0"]["restarts"] == 0
        assert status["components"]["worker"]["state"] == "ready"
        assert node.get("/livez")[0] == 200
        assert node.get("/readyz")[0] == 503
        assert node.stop() == 0


def test_a_rank_that_never_starts_reaches_the_restart_limit_which_a_restart_resets() -> None:
    with yrnode(node_file(ranks=1, restarts={"limit": 2}, bin={"vllm": "./engine.sh"}), start=False) as node:
        broken = node.dir / "engine.sh"
        broken.write_text("#!/bin/sh\necho 'ERROR (Worker pid=1) no device' >&2\nexit 1\n")
        broken.chmod(0o755)
        node.start()
        node.wait("failed", lambda: node.component("rank/serve/0").get("state") == "failed")
        status = node.status()
        assert status["components"]["rank/serve/0"]["generation"] == 3
        assert "no device" in str(status["incidents"][0]["obstacle"])
        broken.write_text(f'#!/bin/sh\nexec {sys.executable} -m yrnode.fake_vllm "$@"\n')
        assert node.cli("restart", "serve", "--yes").returncode == 0
        node.wait_ready()


def test_an_unknown_worker_flag_fails_it_without_a_retry() -> None:
    with yrnode(node_file(cache=True).changed({"datasystem.args.foo_bar": 1})) as node:
        node.wait("failed", lambda: node.component("worker").get("state") == "failed")
        worker = node.component("worker")
        assert "foo_bar" in worker["reason"] + worker["last_failure"]["detail"]
        assert worker["restarts"] == 0
        assert node.component("rank/serve/0")["state"] == "stopped"
        assert "worker" in " ".join(node.status()["components"]["rank/serve/0"]["waiting_for"])


def test_a_router_starts_last_and_restarts_alone() -> None:
    port = free_port()
    argv = ["python", "-m", "http.server", str(port), "--bind", "127.0.0.1"]
    router = {"node": "n0", "port": port, "kind": "command", "health": "/", "argv": argv}
    with yrnode(node_file(ranks=1, router=router), ready=True) as node:
        events = [(e["target"], e["type"]) for e in node.events()]
        assert events.index(("rank/serve/0", "ready")) < events.index(("router", "starting"))
        before = node.pids()
        os.kill(before["router"], signal.SIGKILL)
        node.wait("router again", lambda: node.component("router")["generation"] == 2)
        node.wait_ready()
        after = node.pids()
        assert {k: v for k, v in after.items() if k != "router"} == {k: v for k, v in before.items() if k != "router"}
        assert node.stop() == 0
        stopped = [line.split()[2] for line in node.tail().splitlines() if " stopped (generation " in line]
        assert stopped[0] == "router"
