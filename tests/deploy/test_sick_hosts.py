"""Which hosts a deployment leaves out, which findings block it, and what it waits for. The hosts are fakes."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.node.revisions.test_fenced_nodes import RANK, fence, let_return
from tests.node.revisions.test_revision_status import read_status
from tests.node.revisions.two_revisions import TwoRevisions
from yrnode import __version__
from yrnode.deploy import steps
from yrnode.deploy.checks.sick_hosts import check_hosts
from yrnode.deploy.hosts import health
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.plan.deploy_run import CheckOptions
from yrnode.model.cluster import OperatorRequest
from yrnode.model.errors import CommandFailed
from yrnode.model.lifecycle import ComponentState
from yrnode.programs.base.preflight.finding import Finding

NO_ROUTER = {"router": None}
REMOTE_ROUTER = {"nodes.d.address": "10.0.0.4", "router.node": "d"}
FEW_NPUS = Finding.blocker("NPUs", "7 devices")
NO_MODEL = Finding.start_blocker("models", "/old does not exist")
NO_NEW_MODEL = Finding.start_blocker("models", "/new does not exist")
REFUSED = replace(Finding.start_blocker("known faults", "it is wrong"), refused_target="serve")


def inspect(*findings, driver="25"):
    return SimpleNamespace(findings=list(findings), facts={"driver": driver}, models={})


def fail(*_, **__):
    raise CommandFailed("Input/output error")


def create_site(status, /, version=__version__, **of_c):
    """Hosts a and b serve without findings. `of_c`: the attributes in which the third one differs."""
    host = SimpleNamespace(run=lambda *_, **__: json.dumps(status | {"version": version}))
    nodes = [
        SimpleNamespace(
            name=name,
            machine=SimpleNamespace(name=name, host=host, container=None, stage="/stage"),
            status=status,
            successor=None,
            inspection=inspect(),
            inspect=lambda *_, **__: None,
            inspect_unchanged=inspect,
        )
        for name in "abc"
    ]
    vars(nodes[-1]).update(of_c)
    cluster = SimpleNamespace(cluster="c", warn_only=())
    return ConnectedHosts(SimpleNamespace(text=""), cluster, nodes, None, print, needs_all=False)


@pytest.mark.parametrize(
    ("before", "after", "others", "severity"),
    [
        (inspect(FEW_NPUS), inspect(FEW_NPUS), {}, "warning"),
        (inspect(NO_MODEL), inspect(NO_MODEL), {}, "warning"),
        (inspect(driver="24"), inspect(driver="24"), {}, "warning"),
        (inspect(FEW_NPUS), inspect(FEW_NPUS), {"successor": object()}, "warning"),
        (inspect(NO_MODEL), inspect(NO_MODEL), {"successor": object()}, "blocker"),
        (inspect(), inspect(FEW_NPUS), {}, "blocker"),
        (inspect(REFUSED.as_warning("it has served")), inspect(REFUSED), {}, "blocker"),
        (inspect(NO_MODEL), inspect(NO_NEW_MODEL), {}, "blocker"),
        (inspect(), inspect(driver="24"), {}, "blocker"),
        (inspect(FEW_NPUS), inspect(FEW_NPUS), {"status": None}, "blocker"),
        (inspect(driver="24"), inspect(driver="24"), {"status": None}, "blocker"),
    ],
)
def test_on_a_serving_host_only_the_change_can_block(before, after, others, severity):
    status = read_status(TwoRevisions({}, NO_ROUTER))
    site = create_site(status, inspection=after, inspect_unchanged=lambda: before, **others)
    assert [finding.severity.value for finding in check_hosts(site, CheckOptions())] == [severity]
    assert site.left_out == {}
    # `yrnode check --all` excuses nothing.
    assert "blocker" in [finding.severity for finding in check_hosts(replace(site, needs_all=True), CheckOptions())]


@pytest.mark.parametrize(
    ("of_c", "left_out"),
    [
        ({}, {}),
        ({"inspect": fail}, {"c": "it is fenced: Input/output error"}),
        ({"inspection": inspect(FEW_NPUS)}, {"c": "it is fenced: 7 devices"}),
        ({"inspection": inspect(driver="24")}, {"c": "it is fenced: driver is 24, but 25 on a, b"}),
    ],
)
def test_a_fenced_host_is_left_out_unless_it_passes_its_checks(of_c, left_out):
    site = create_site(read_status(fence(TwoRevisions({}), "c")), status=None, **of_c)
    assert check_hosts(site, CheckOptions()) == []
    assert site.left_out == left_out
    assert [*(node.name for node in site.nodes), *left_out] == ["a", "b", "c"]


def test_an_absent_host_needs_a_fence_or_a_replacement():
    two = TwoRevisions({})
    two.remove_node("c")
    site = create_site(status := read_status(two), inspect=fail)
    with pytest.raises(HostsFailed, match="run: yrnode fence c --confirm-off"):
        check_hosts(site, CheckOptions())
    status["config"]["spares"] |= {"nodes": {"c": "it is absent"}, "successors": {"c": "b"}}
    with pytest.raises(HostsFailed):
        check_hosts(replace(site, needs_all=True), CheckOptions())
    check_hosts(site, CheckOptions())
    assert site.left_out == {"c": "it is replaced by b: Input/output error"}


@pytest.mark.parametrize(
    ("both", "fenced", "serves"),
    [
        (REMOTE_ROUTER, "c", True),
        (REMOTE_ROUTER, "b", True),
        (NO_ROUTER, "c", True),
        (REMOTE_ROUTER, "d", False),
        (REMOTE_ROUTER | {"router.groups": ["green"]}, "c", False),
        (NO_ROUTER | {"groups.green": None}, "b", False),
    ],
)
@pytest.mark.parametrize("is_drained", [False, True])
def test_a_deployment_ends_without_waiting_for_a_fenced_node(both, fenced, serves, is_drained):
    two = fence(TwoRevisions({}, both), fenced)
    two.state.accept_request(fenced, OperatorRequest(1, should_run=not is_drained))
    if fenced == "b":
        two.change(RANK, state=ComponentState.CLEANING)
    status = read_status(two)
    assert (health.is_serving(status) and not health.list_troubles(status)) is serves
    assert bool(health.find_need_for_action(status)) is not serves


def test_a_fence_that_does_not_end_leaves_its_node_out():
    site = create_site(status := read_status(let_return(TwoRevisions({}))))
    site.nodes[0].wait_for_daemon = lambda: status
    steps._wait_for_returned_nodes(site, timeout_s=0.0)
    assert list(site.left_out) == ["a"]


def test_only_a_fence_excuses_a_rank():
    two = fence(TwoRevisions({}, NO_ROUTER), "c")
    two.change(RANK, state=ComponentState.STOPPED)
    assert health.list_troubles(read_status(two)) == [f"{RANK} stopped"]
    assert health.list_troubles(read_status(let_return(two))) == []
