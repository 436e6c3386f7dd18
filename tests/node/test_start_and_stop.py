"""Starts that are interrupted or fail, daemons that adopt components, and commands that restart nothing."""

from __future__ import annotations

import json
import os
import signal
import sys
import tarfile
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import REMOVED, node_file
from tests.support.etcd import ETCD, free_port
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import change_file, read_file
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@pytest.mark.parametrize("component", ["etcd", "worker", "rank/serve/0"])
def test_a_stop_during_a_start_leaves_no_processes(component: str) -> None:
    with yrnode(node_file(ranks=1, cache=component == "worker")) as node:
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


@pytest.fixture(scope="module")
def started() -> Iterator[RunningNode]:
    """It has a router and an API key, and its etcd is a link."""
    port = free_port()
    argv = ["python", "-m", "http.server", str(port), "--bind", "127.0.0.1"]
    router = {"node": "n0", "port": port, "kind": "command", "health": "/", "argv": argv}
    file = node_file(ranks=1, args={"api-key": "hush-hush-1"}, router=router)
    with yrnode(file.changed({"bin.etcd": "./etcd-link"}), start=False) as found:
        (found.dir / "etcd-link").symlink_to(ETCD)
        found.start()
        yield found
        assert found.stop() == 0
        assert found.left() == []
        stopped = [line.split()[2] for line in found.tail().splitlines() if " stopped (generation " in line]
        assert stopped[-3:] == ["router", "rank/serve/0", "etcd"]


@pytest.fixture
def node(started: RunningNode) -> Iterator[RunningNode]:
    text = started.config.read_text()
    started.wait_ready()
    yield started
    started.config.write_text(text)


def test_a_router_starts_last_and_restarts_alone(node: RunningNode) -> None:
    events = [(e["target"], e["type"]) for e in node.events()]
    assert events.index(("rank/serve/0", "ready")) < events.index(("router", "starting"))
    before = node.pids()
    os.kill(before.pop("router"), signal.SIGKILL)
    node.wait("router again", lambda: node.component("router")["generation"] == 2)
    node.wait_ready()
    assert before.items() < node.pids().items()


def test_sighup_logs_how_to_apply_a_file_and_stops_nothing(node: RunningNode) -> None:
    before = node.pids()
    change_file(node, {"groups.serve.model": "other"})
    node.process.send_signal(signal.SIGHUP)
    node.wait("the advice", lambda: "run: yrnode apply" in node.output.read_text(), 30)
    assert node.pids() == before


def get_start_times(node: RunningNode) -> dict[str, float]:
    status = node.status()
    found = {n: c.get("typical_start_s") for n, c in status["components"].items()}
    found["group"] = status["groups"].get("serve", {}).get("typical_start_s")
    return found if found and None not in found.values() else {}


def test_start_times_survive_a_restart_of_yrnode(node: RunningNode) -> None:
    first = node.wait("start times", lambda: get_start_times(node), 30)
    assert 0 < first["rank/serve/0"] <= first["group"] + 1 < 90
    pids = node.pids()
    assert all(c["progress"] is None for c in node.status()["components"].values())
    impact = json.loads(node.cli("restart", "serve", "--dry-run", "-o", "json").stdout)
    assert (impact["ranks"], impact["nodes"], impact["typical_s"] > 0) == (1, ["n0"], True)
    node.kill()
    node.start()
    node.wait_ready()
    assert node.wait("start times", lambda: get_start_times(node), 30) == first, "an adoption is no start"
    assert node.pids() == pids


def test_commands_that_only_read_restart_nothing_and_show_no_secret(node: RunningNode) -> None:
    file, pids = read_file(node), node.pids()
    node.wait_for_etcd()
    assert "no change" in node.cli("apply", "--dry-run").stdout
    node.config.write_text(str(file.changed({"groups.serve.args.api-key": REMOVED})))
    done = node.cli("apply", "--dry-run")
    assert (done.returncode, "args.api-key" in done.stdout, "hush" in done.stdout) == (0, True, False), done
    node.config.write_text(str(file.changed({"surprise": 1})))
    assert node.cli("apply", "--dry-run").returncode == 2
    node.config.write_text(str(file.changed({"groups.serve.args.api-key": "hush-hush-2"})))
    assert node.status()["config"]["revision"] == 1

    done = node.cli("collect", str(node.dir / "a.tar.gz"), "-o", "json", timeout=110)
    assert done.returncode == 0, done.stderr
    with tarfile.open(node.dir / "a.tar.gz") as tar:
        files = {n.partition("/")[2]: tar.extractfile(n).read().decode() for n in tar.getnames()}  # type: ignore[union-attr]
    assert not [name for name, text in files.items() if "hush-hush" in text]
    assert json.loads(files["status.json"])["ready"] is True
    keys = [json.loads(line)["key"] for line in files["etcd.jsonl"].splitlines()]
    assert any(key.endswith("/groups/serve/record") for key in keys)
    assert "Max open files" in files["host/limits"]
    assert {"log/rank-serve-0.log", "log/etcd.log", "state/serve.json", "run/etcd.json", "events.jsonl"} <= {
        name.replace("state/groups/", "state/") for name in files
    }
    assert node.pids() == pids


def test_a_group_that_an_operator_has_stopped_stays_stopped_with_a_new_daemon(node: RunningNode) -> None:
    assert node.cli("stop", "serve", "--yes").returncode == 0
    node.wait("the stop", lambda: node.component("rank/serve/0")["state"] == "stopped")
    node.kill()
    node.start()
    node.wait_for_etcd()
    assert node.component("rank/serve/0")["state"] == "stopped"
    assert not node.component("rank/serve/0")["should_run"]
    assert node.cli("start", "serve", "--yes").returncode == 0
    node.wait("the start", lambda: {c["state"] for c in node.status()["components"].values()} == {"ready"})


def test_a_program_that_is_removed_later_fails_the_start(node: RunningNode) -> None:
    link = node.dir / "etcd-link"
    link.unlink()
    os.kill(node.pids()["etcd"], signal.SIGKILL)
    cause = node.wait(
        "the cause",
        lambda: (f := node.component("etcd").get("last_failure")) and "etcd-link" in f["message"] and f["message"],
    )
    assert "No such file" in cause
    link.symlink_to(ETCD)
    node.wait("etcd ready again", lambda: node.component("etcd")["state"] == "ready")
