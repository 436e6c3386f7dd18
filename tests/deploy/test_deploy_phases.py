"""`yrnode deploy` and the trial run the same read-only phases. The hosts are fakes."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.deploy.test_deploy_plan import BASE, EDIT, LISTEN, SEED, observe_site
from tests.node.revisions.test_fenced_nodes import FLAGS
from tests.node.revisions.test_revision_status import read_status, report, return_green
from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.commands import call_yrnode
from yrnode.config.layout import get_startup_settings
from yrnode.deploy import phases, steps
from yrnode.deploy.plan import planning
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.deploy.ssh.shell import ProgramFailed
from yrnode.deploy.traffic_check import choose_observer, run_checked_rollout
from yrnode.deploy.traffic_polling import STOPPED_AT_WARNING
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.preflight.finding import Finding


@pytest.fixture
def pretend_hosts(tmp_path, monkeypatch):
    def pretend(observed):
        site = Mock(file=Mock(warnings=[]), cluster=observed.cluster, nodes=[], left_out={}, select=lambda _: [])
        monkeypatch.chdir(tmp_path)
        observed.path.write_text(observed.text)
        for name in ("yrnode.cli.deploy.connect_hosts", "yrnode.cli.check.open_hosts"):
            monkeypatch.setattr(name, lambda *_, **__: nullcontext(site))
        monkeypatch.setattr(planning, "_observe_hosts", lambda _: observed)
        monkeypatch.setattr(phases, "CHECKS", [lambda *_: [Finding.warning("disk", "a: little space")]])

    return pretend


def call_trial():
    done = call_yrnode("check", "--all", "--trial", "--config=cluster.yaml", "-ojson")
    return done.returncode, json.loads(done.stdout)


def test_the_trial_has_all_warnings_of_the_deployment(pretend_hosts):
    pretend_hosts(observe_site(EDIT, [{}, {SEED: 1}], version="0.7.0"))
    done = call_yrnode("deploy", "cluster.yaml", "--dry-run", "-ojson")
    assert "plan for cluster c:\n  warning: cluster.yaml undoes revision 2" in done.stderr
    warnings = json.loads(done.stdout)["warnings"]
    assert len(warnings) == 4
    code, trial = call_trial()
    assert code == 0
    assert {check["message"] for check in trial["checks"] if check["severity"] == "warning"} >= set(warnings)


@pytest.mark.parametrize(("edits", "version"), [({}, "99.0.0"), ({"etcd.client_port": 2479}, "")])
def test_a_refused_plan_is_a_blocker_of_the_trial(pretend_hosts, edits, version):
    pretend_hosts(observe_site(edits, version=version))
    code, trial = call_trial()
    assert (code, trial["host"]) == (1, call_yrnode("deploy", "cluster.yaml", "--dry-run").stderr.splitlines())


def test_only_a_switch_accepts_busy_ports(pretend_hosts, monkeypatch):
    def check_ports(_, options):
        create = Finding.expected if options.is_trial else Finding.blocker
        return [create("ports", "a: port 8000 is in use")]

    pretend_hosts(observe_site(EDIT))
    runs = []
    monkeypatch.setattr(phases, "CHECKS", [check_ports])
    monkeypatch.setattr(phases, "CHANGES", [phases.DeployPhase(runs.append, "")])
    monkeypatch.setattr("yrnode.cli.deploy._describe_result", Mock())
    refused = call_yrnode("deploy", "cluster.yaml", "--yes")
    assert (refused.returncode, runs) == (1, [])
    assert "add --switch" in refused.stdout
    done = call_yrnode("deploy", "cluster.yaml", "--yes", "--switch")
    assert (done.returncode, runs[0].is_switch, runs[0].warnings) == (0, True, [])


def test_a_plan_needs_a_confirmation(pretend_hosts, monkeypatch):
    pretend_hosts(observe_site(EDIT, [{}, {SEED: 1}]))
    monkeypatch.setattr(phases, "CHANGES", [phases.DeployPhase(change := Mock(), "")])
    done = call_yrnode("deploy", "cluster.yaml")
    assert (done.returncode, change.called) == (2, False)
    assert f"undoes revision 2 in {SEED}" in done.stdout
    assert done.stderr.endswith("pass --yes to confirm\n")


def test_a_rollout_that_has_failed_is_planned_and_fails_again(pretend_hosts):
    return_green(two := TwoRevisions(EDIT, BASE))
    pretend_hosts(observe_site({}, status=(status := read_status(two))))
    assert "left pending: green" in call_yrnode("deploy", "cluster.yaml", "--dry-run").stdout
    node = Mock(status=status, read_status=lambda: status)
    with pytest.raises(CommandFailed, match="green failed with this file"):
        steps.roll_out(DeployRun(Mock(select=lambda _: [node]), Mock(), 0.0, None))
    assert node.run_yrnode.call_args.args[:2] == ("rollout", "--yes")


def test_a_rollout_skips_the_group_of_a_sick_host():
    report(two := TwoRevisions(FLAGS, BASE), "c", "no model")
    node = Mock(status=None, read_status=lambda: read_status(two))
    site = Mock(select=lambda _: [node], nodes=[], left_out={"c": "it is sick"})
    steps.roll_out(DeployRun(site, Mock(), 0.0, None))
    assert site.report.call_args.args[0].startswith("skipping green: node c rejects revision 2")
    assert node.run_yrnode.call_args.args[:3] == ("rollout", "blue", "--yes")


def test_a_warning_of_the_traffic_check_is_confirmed_on_the_operators_terminal():
    def roll_out(*_, on_line):
        if node.run_yrnode.call_count == 1:
            on_line("  warning: blue is slow")
            raise ProgramFailed(f"rollout: {STOPPED_AT_WARNING}")

    node = Mock(run_yrnode=Mock(side_effect=roll_out))
    run = DeployRun(Mock(), Mock(), 0.0, confirm := Mock())
    run_checked_rollout(run, node, ("rollout", "--yes"))
    assert (confirm.call_count, node.run_yrnode.call_count, run.warnings) == (1, 2, ["blue is slow"])
    first, second = (call.args[2:] for call in node.run_yrnode.call_args_list)
    assert (first, second) == (("--stop-at-warning",), ("--stop-at-warning", "--warning-confirmed"))


def test_the_traffic_is_read_on_the_node_that_holds_the_address():
    routers = {"a": {"holds_address": False}, "b": {"holds_address": True}}
    nodes = [SimpleNamespace(name=name, status={"components": ["router"], "routers": routers}) for name in routers]
    assert choose_observer(nodes).name == "b"


def test_a_removal_is_not_a_switch():
    done = call_yrnode("deploy", "absent.yaml", "--switch", "--remove")
    assert done.returncode == 2
    assert "cannot be combined" in done.stderr


@pytest.mark.parametrize(("check_error", "state"), [(KeyboardInterrupt, "nothing was changed"), (None, "second")])
def test_ctrl_c_reports_the_state_of_its_phase(pretend_hosts, monkeypatch, check_error, state):
    pretend_hosts(observe_site(EDIT))
    changes = [phases.DeployPhase(Mock(), "first"), phases.DeployPhase(Mock(side_effect=KeyboardInterrupt), "second")]
    monkeypatch.setattr(phases, "CHECKS", [Mock(side_effect=check_error, return_value=[])])
    monkeypatch.setattr(phases, "CHANGES", changes)
    done = call_yrnode("deploy", "cluster.yaml", "--yes")
    assert (done.returncode, done.stderr.splitlines()[1]) == (130, f"deploy: interrupted: {state}")


@pytest.mark.parametrize(
    ("edits", "rejected", "findings", "restarts", "warnings"),
    [
        (EDIT, {}, [], 0, 0),
        (LISTEN, {}, [], 1, 0),
        (LISTEN, {"a": "no weights"}, [], 0, 1),
        (LISTEN, {}, [Finding.start_blocker("models", "no weights")], 0, 1),
    ],
)
def test_which_daemon_restarts(edits, rejected, findings, restarts, warnings):
    observed = observe_site(edits)
    status = observed.status
    status["config"]["rejected"] = rejected
    node = Mock(wait_for_status=lambda *_: status, read_status=lambda: status, inspection=Mock(findings=findings))
    node.name = "a"
    node.restart_daemon.return_value = {"startup_settings": get_startup_settings(observed.cluster, "a")}
    run = DeployRun(Mock(cluster=observed.cluster, nodes=[node], left_out={}), Mock(), 0.0, None)
    steps.restart_daemons(run)
    assert (node.restart_daemon.call_count, len(run.warnings)) == (restarts, warnings)


@pytest.mark.parametrize(
    ("counts", "has_failed"), [([], False), ([1, 2], False), ([1] * 999, False), (range(1, 999), True)]
)
def test_a_task_that_keeps_failing_fails_the_deployment(monkeypatch, counts, has_failed):
    tasks = [*({"reload": {"error": "no nft", "count": count}} for count in counts), {}]
    polls = ({"a": {"failed_tasks": {}}, "b": {"failed_tasks": each}} for each in tasks)
    clock = iter(range(1000))
    monkeypatch.setattr(steps, "time", SimpleNamespace(monotonic=lambda: next(clock), sleep=lambda _: None))
    monkeypatch.setattr(steps, "run_on_all", lambda *_: next(polls))
    run = DeployRun(Mock(), Mock(), 600, None)
    steps._await_failed_tasks(run, next(polls))
    assert run.failures == ["b: the task 'reload' of yrnode keeps failing: no nft"] * has_failed
