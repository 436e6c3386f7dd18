"""Deploy reads its facts from the keys of the status, and not from the wording of messages."""

import contextlib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.deploy.test_sick_hosts import NO_MODEL, NO_ROUTER, create_site, fail, inspect
from tests.node.operator.test_operator_requests import ROOT, RequestedNode
from tests.node.revisions.test_fenced_nodes import RANK, fence
from tests.node.revisions.test_revision_status import FLAG, read_status, report
from tests.node.revisions.two_revisions import TwoRevisions
from tests.policy import test_policy_routers as routers
from tests.policy.incident_snapshots import get_status, lose
from tests.policy.snapshots import ME
from yrnode.api.status import build_status
from yrnode.deploy import steps
from yrnode.deploy.hosts import health
from yrnode.deploy.hosts.findings import merge_findings
from yrnode.deploy.hosts.health import is_drained_by_deploy
from yrnode.deploy.plan.replacement_status import build_health, list_stopped_by_operator
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import REQUEST_MARK, OperatorCommand, OperatorRequest
from yrnode.model.errors import CommandFailed
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import DrainStatus
from yrnode.policy.components.routers import list_other_serving_routers
from yrnode.programs.base.preflight.finding import Executable
from yrnode.programs.base.preflight.programs import check_programs

REWORDED = "other words"


@pytest.mark.parametrize(
    ("reason", "command", "is_of_deploy"),
    [
        (REWORDED, OperatorCommand("drain", REQUEST_MARK, 2), True),
        (REWORDED, OperatorCommand("stop", f"not {REQUEST_MARK}", 2), False),
        ("drain requested by root on b", None, False),
    ],
)
def test_the_command_that_has_stopped_a_node(reason, command, is_of_deploy):
    two = TwoRevisions({})
    two.state.accept_request("a", OperatorRequest(2, should_run=False, reason=reason, command=command))
    status = read_status(two)
    assert is_drained_by_deploy(status) is is_of_deploy
    assert list_stopped_by_operator(status) == (set() if is_of_deploy else {"a"})


async def test_a_drain_keeps_its_command_until_the_next_request(tmp_path):
    lab = RequestedNode(tmp_path)
    state = lab.node_state

    def read():
        return build_status(state.create_snapshot(0.0), lab.node.identity, 0.0, 1e9)

    await lab.draining.close()
    await lab.node.request_drain("n0", ROOT, REQUEST_MARK, 5.0, False)
    state.drain = DrainStatus(0.0, 5.0)
    assert is_drained_by_deploy(read())
    (drain,) = lab.draining._list_drains()
    lab.draining._finish_drain(drain, state.drain, Cause(Reason.OPERATOR, "finished"))
    assert read()["operator_requests"]["n0"]["command"] == {"verb": "drain", "note": REQUEST_MARK}
    await lab.request("stop", "n0")
    assert read()["operator_requests"]["n0"]["command"] == {"verb": "stop", "note": ""}


@pytest.mark.parametrize(("findings", "left_out"), [([NO_MODEL], ["green"]), ([], [])])
def test_a_target_is_left_out_only_if_a_sick_host_rejects_it(findings, left_out):
    report(two := TwoRevisions(FLAG), "c", "no model")
    site = create_site(status := read_status(two), inspection=inspect(*findings))
    (target,) = (each for each in status["config"]["targets"] if each["pending"])
    target["rejection"] = REWORDED
    assert list(steps._find_rejected_targets(site, status)) == left_out


@pytest.mark.parametrize(("fenced", "count"), [("b", 0), ("c", 1)])
def test_a_reason_belongs_to_its_component(fenced, count):
    two = fence(TwoRevisions({}, NO_ROUTER), fenced)
    two.change(RANK, state=ComponentState.STOPPED)
    status = read_status(two)
    status["unready"] = dict.fromkeys(status["unready"], REWORDED)
    assert health.list_troubles(status) == [REWORDED] * count


@pytest.mark.parametrize(
    ("rejecting", "outcome"), [("c", contextlib.nullcontext()), ("b", pytest.raises(CommandFailed))]
)
def test_a_rejected_revision_is_reported_and_only_a_sick_host_is_tolerated(rejecting, outcome):
    report(two := TwoRevisions(FLAG), rejecting, "no model")
    lines = []
    site = create_site(status := read_status(two), inspection=inspect(NO_MODEL))
    site = replace(site, report=lines.append, file=SimpleNamespace(path=Path("cluster.yaml"), text=""))
    machine = SimpleNamespace(put=lambda name, _: name)
    node = SimpleNamespace(machine=machine, run_yrnode=fail, wait_for_daemon=lambda: status)
    node.wait_for_status = lambda *_: {"config": {"revision": 1}}
    with outcome:
        steps._apply_on_node(site, node, SimpleNamespace(replaced=1, apply_options=()))
    assert lines == ["revision 2 is current", f"  rejected by {rejecting}: no model"]


@pytest.mark.parametrize(
    ("program", "advice"), [("no-such-nft", "package nftables"), ("/no/nft", "correct its path")]
)
def test_the_source_of_a_missing_program_is_named_unless_the_file_has_a_path(program, advice, monkeypatch):
    monkeypatch.setattr("yrnode.deploy.hosts.findings.format_download_command", lambda *_: "")
    (found,) = check_programs([Executable("bin.nft", (program,), {})])
    machine = SimpleNamespace(name="a", container=None, stage="/stage", platform=SimpleNamespace(machine="aarch64"))
    (merged,) = merge_findings([(machine, [replace(found, message=REWORDED)])])
    assert advice in merged.message


@pytest.mark.parametrize(
    ("snapshot", "is_successor"),
    [
        pytest.param(routers.create_own(), True, id="it serves"),
        pytest.param(routers.report(routers.create_own(), "s", ()), False, id="its first test is pending"),
        pytest.param(lose(routers.create_own(), "s"), False, id="its node has not registered yet"),
    ],
)
def test_a_ready_router_counts_only_when_the_next_node_would_fail_over_to_it(snapshot, is_successor):
    """Otherwise that node's router stops at once, and the virtual IP refuses connections until it has moved."""
    statuses = {ME: get_status(snapshot), "s": get_status(routers.create_own())}
    assert bool(list_other_serving_routers(ME, snapshot)) is is_successor
    assert ("s" in build_health(statuses).ready_routers) is is_successor
