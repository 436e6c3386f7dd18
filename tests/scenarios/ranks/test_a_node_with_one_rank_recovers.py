"""A node with one rank and a router recovers from faults of the rank, of its programs and of its daemon."""

import json
import os
import signal
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.scenarios.ranks.observations import (
    QUICK_RESTARTS,
    count_failures,
    expect_restart,
    find_problem,
    get_generation,
    get_last_event_number,
    list_events_after,
    wait_for_new_process,
    wait_for_problem,
    write_script,
)
from tests.support import faulty_daemon
from tests.support.cluster_file import DEFAULT_SECURITY, NO_PROBES, REMOVED, node_file
from tests.support.etcd import ETCD, free_port
from tests.support.node import yrnode
from tests.support.rank_client import ask, check, url
from tests.support.revisions import apply_changes, change_file, read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale, scale_timeout

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.runner.host_watch.PERIOD_S": 2.0}),
]
RANK = "rank/serve/0"
KEY = "hush-hush-1"
FAKE_VLLM = f'exec {sys.executable} -m yrnode.fake_vllm "$@"'
CHECKS = {
    "rank.health": {"period": "1s", "timeout": scale_timeout(2)},
    "rank.progress": {"period": "500ms"},
    "rank.canary": {"period": "1s", "timeout": scale_timeout(2)},
    **NO_PROBES,
}


@shared_stack
def node(faults):
    """Its vLLM is a script, and its etcd a link. The server outlives its engine, as vLLM's does for seconds."""
    port = free_port()
    argv = ["python", "-m", "http.server", str(port), "--bind", "127.0.0.1"]
    file = node_file(
        ranks=1,
        args={"api-key": KEY, "fake-faults": faults, "fake-busy-file": faults / "busy", "fake-death-linger": 30},
        router={"node": "n0", "port": port, "kind": "command", "health": "/", "argv": argv},
        bin={"vllm": "./vllm", "etcd": "./etcd-link"},
        checks=CHECKS,
        restarts=QUICK_RESTARTS,
    )
    # Without certificates, etcd would get no revision that contains a key.
    with yrnode(file.changed(DEFAULT_SECURITY), start=False) as node:
        write_script(node.dir / "vllm", FAKE_VLLM)
        (node.dir / "etcd-link").symlink_to(ETCD)
        node.start()
        yield node


def probe(node, question):
    done = node.cli("probe", question)
    return done.returncode, done.stdout.strip()


def test_commands_that_only_read_restart_nothing_and_show_no_secret(node):
    file, pids = read_file(node), node.pids()
    node.wait_for_etcd()
    revision = node.status()["config"]["revision"]
    assert "no change" in node.cli("apply", "--dry-run").stdout
    node.config.write_text(str(file.changed({"groups.serve.args.api-key": REMOVED})))
    done = node.cli("apply", "--dry-run")
    assert (done.returncode, "args.api-key" in done.stdout, "hush" in done.stdout) == (0, True, False), done
    node.config.write_text(str(file.changed({"surprise": 1})))
    assert node.cli("apply", "--dry-run").returncode == 2
    node.config.write_text(str(file.changed({"groups.serve.args.api-key": "hush-hush-2"})))
    assert node.status()["config"]["revision"] == revision

    done = node.cli("collect", str(node.dir / "a.tar.gz"), "-o", "json", timeout=110)
    assert done.returncode == 0, done.stderr
    with tarfile.open(node.dir / "a.tar.gz") as tar:
        files = {name.partition("/")[2]: tar.extractfile(name).read().decode() for name in tar.getnames()}
    assert not [name for name, text in files.items() if "hush-hush" in text]
    assert json.loads(files["status.json"])["ready"] is True
    keys = [json.loads(line)["key"] for line in files["etcd.jsonl"].splitlines()]
    assert any(key.endswith("/groups/serve/record") for key in keys)
    assert "Max open files" in files["host/limits"]
    assert {"log/rank-serve-0.log", "log/etcd.log", "state/serve.json", "run/etcd.json", "events.jsonl"} <= {
        name.replace("state/groups/", "state/") for name in files
    }
    assert node.pids() == pids
    node.config.write_text(str(file))


def test_sighup_logs_how_to_apply_a_file_and_stops_nothing(node):
    text, pids = node.config.read_text(), node.pids()
    change_file(node, {"groups.serve.model": "other"})
    node.process.send_signal(signal.SIGHUP)
    node.wait("the advice", lambda: "run: yrnode apply" in node.output.read_text())
    assert node.pids() == pids
    node.config.write_text(text)


def test_a_new_daemon_keeps_the_start_times_and_restarts_a_group_although_its_warnings_fail(node):
    def get_start_times():
        status = node.status()
        found = {name: component.get("typical_start_s") for name, component in status["components"].items()}
        found["group"] = status["groups"].get("serve", {}).get("typical_start_s")
        return {} if None in found.values() else found

    times, pids = node.wait("start times", get_start_times), node.pids()
    assert 0 < times[RANK] <= times["group"] + 1
    assert all(component["progress"] is None for component in node.status()["components"].values())
    impact = json.loads(node.cli("restart", "serve", "--dry-run", "-o", "json").stdout)
    assert (impact["ranks"], impact["nodes"], impact["typical_s"] > 0) == (1, ["n0"], True)
    node.kill()
    node.start(prefix=faulty_daemon.build_prefix("yrnode.node.warning_events:WarningEvents.emit_changes"))
    node.wait_ready()
    assert node.wait("start times", get_start_times) == times, "an adoption is no start"
    assert node.pids() == pids

    (node.dir / "fault").touch()
    with expect_restart(node):
        os.kill(pids[RANK], signal.SIGKILL)
    assert faulty_daemon.MESSAGE in node.wait_for_event("yrnode", "reconcile-failed")["message"]
    (node.dir / "fault").unlink()


def test_a_stall_that_ends_by_itself_is_reported_and_its_request_is_answered(node, faults):
    pids, tokens = node.pids(), 500
    (faults / "0.engine").write_text("spin")
    with ThreadPoolExecutor() as pool:
        answer = pool.submit(ask, url(node, RANK), scale(120), key=KEY, max_tokens=tokens)
        node.wait("a late canary", lambda: check(node, "canary", RANK)[0] == "fail")
        node.wait("the stall", lambda: check(node, "progress", RANK)[0] == "fail")
        assert "no progress for" in check(node, "progress", RANK)[1]
        (faults / "0.engine").unlink()
        assert answer.result()["usage"]["completion_tokens"] == tokens
    node.wait("a good canary", lambda: check(node, "canary", RANK)[0] == "ok")
    assert node.pids() == pids


def test_the_exception_of_an_engine_is_the_cause_although_its_server_runs(node, faults):
    node.wait("the engine's processes", lambda: check(node, "processes", RANK)[0] == "ok")
    with expect_restart(node) as restart:
        (faults / "0.engine").write_text("raise the device has failed")
    assert "RuntimeError: the device has failed" in restart["detail"]


def test_a_frozen_rank_makes_the_node_unready_and_restarts_when_only_exits_is_off(node):
    pids = node.pids()
    assert probe(node, "ready") == (0, "ready")
    apply_changes(node, {"restarts.only_exits": True})
    node.wait("the notice", lambda: any(n["kind"] == "only-exits" for n in node.status()["config"]["notices"]))
    assert not any(target["pending"] for target in node.status()["config"]["targets"])
    assert "restarts.only_exits is on" in node.cli("drill", "freeze", RANK, "--yes").stderr
    os.kill(pids[RANK], signal.SIGSTOP)
    wait_for_problem(node, "restart-withheld")
    text = node.cli("status").stdout
    assert "NOT SERVING" in text
    assert "yrnode restart serve" in text
    code, line = probe(node, "ready")
    assert (bool(code), RANK in line) == (True, True)
    assert node.pids() == pids
    with expect_restart(node):
        apply_changes(node, {"restarts.only_exits": False})
        assert probe(node, "live") == (0, "live"), "a node that heals itself must not be restarted"


def test_starts_that_fail_on_a_busy_device_are_not_counted(node, faults):
    failures, number = count_failures(node), get_last_event_number(node)
    (faults / "busy").touch()
    os.kill(node.pids()[RANK], signal.SIGKILL)
    node.wait("the reason", lambda: any(e["reason"] == "device-busy" for e in list_events_after(node, number)))
    (faults / "busy").unlink()
    node.wait_ready()
    assert count_failures(node) == failures + 1


def test_a_rank_that_never_starts_reaches_the_restart_limit_which_a_restart_resets(node):
    generation, further_restarts = get_generation(node), 2
    apply_changes(node, {"restarts.limit": count_failures(node) + further_restarts})
    write_script(node.dir / "vllm", "echo 'ERROR (Worker pid=1) no device' >&2; exit 1")
    os.kill(node.pids()[RANK], signal.SIGKILL)
    node.wait("the failure", lambda: node.component(RANK)["state"] == "failed")
    status = node.status()
    assert status["components"][RANK]["generation"] == generation + further_restarts
    assert "no device" in str(status["incidents"][0]["obstacle"])
    write_script(node.dir / "vllm", FAKE_VLLM)
    run_command(node, "restart", "serve")
    node.wait_ready()
    apply_changes(node, {"restarts.limit": REMOVED})


def test_the_death_of_all_processes_is_one_fault_that_is_not_counted(node):
    failures, etcd_failures = count_failures(node), node.component("etcd")["failures"]
    number = get_last_event_number(node)
    node.kill_everything()
    node.start()
    node.wait_ready()
    kinds = [event["type"] for event in list_events_after(node, number)]
    assert (kinds.count("node-killed"), kinds.count("adopted")) == (1, 0)
    assert node.get_restart_cause().startswith("node n0 ")
    assert (count_failures(node), node.component("etcd")["failures"]) == (failures, etcd_failures)


def test_a_removed_program_is_a_problem_until_it_returns(node):
    pids, program = node.pids(), node.dir / "vllm"
    gone = program.rename(program.with_name("gone"))
    assert str(program) in wait_for_problem(node, "host-changed", "vllm")["text"]
    gone.rename(program)
    node.wait("its return", lambda: not find_problem(node, "host-changed"))
    assert node.pids() == pids


def test_a_removed_program_fails_the_next_start(node):
    def find_cause():
        message = (node.component("etcd").get("last_failure") or {}).get("message", "")
        return "etcd-link" in message and message

    link, pid = node.dir / "etcd-link", node.pids()["etcd"]
    link.unlink()
    os.kill(pid, signal.SIGKILL)
    assert "No such file" in node.wait("the cause", find_cause)
    link.symlink_to(ETCD)
    wait_for_new_process(node, "etcd", pid)


def test_a_group_that_an_operator_has_stopped_stays_stopped_with_a_new_daemon(node):
    node.wait_for_etcd()
    run_command(node, "stop", "serve")
    node.wait("the stop", lambda: node.component(RANK)["state"] == "stopped")
    node.kill()
    node.start()
    node.wait_for_etcd()
    assert (node.component(RANK)["state"], node.component(RANK)["should_run"]) == ("stopped", False)
    run_command(node, "start", "serve")
    node.wait("the start", lambda: {c["state"] for c in node.status()["components"].values()} == {"ready"})


def test_the_router_stops_first_starts_last_and_restarts_alone(node):
    number = get_last_event_number(node)
    assert (node.stop(), node.left()) == (0, [])
    stopped = [line.split()[2] for line in node.tail().splitlines() if " stopped (generation " in line]
    assert stopped[-3:] == ["router", RANK, "etcd"]
    node.start()
    assert (
        node.wait_for_event(RANK, "ready", number)["seq"] < node.wait_for_event("router", "starting", number)["seq"]
    )
    node.wait_ready()
    pids = node.pids()
    os.kill(pids["router"], signal.SIGKILL)
    pids["router"] = wait_for_new_process(node, "router", pids["router"])
    assert node.pids() == pids
