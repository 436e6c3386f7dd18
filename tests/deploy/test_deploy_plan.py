"""The plan of a deployment as a function of the observed hosts."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.node.revisions.test_fenced_nodes import let_return
from tests.node.revisions.test_revision_status import read_status
from tests.node.revisions.two_revisions import TwoRevisions, load
from yrnode import __version__
from yrnode.config.declarations import walk_keys
from yrnode.config.layout import get_startup_settings
from yrnode.config.port_filter import leave_unfiltered
from yrnode.deploy.hosts.connected_hosts import is_filtered
from yrnode.deploy.on_host.inspection import (
    InspectionRequest,
    UsedRevision,
    _check_unused_copies,
    check_listen_address,
    compare_with_history,
    parse_for_host,
)
from yrnode.deploy.plan.plan import build_plan
from yrnode.deploy.plan.plan_facts import ObservedContainer, ObservedHosts, ObservedNode
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.revision import Effect, Revision

BASE = {"router": None}
SEED = "groups.blue.args.seed"
EDIT = {"groups.green.args.max-num-seqs": 4}
NEW_NODE = {"nodes.d.address": "10.0.0.4"}
LISTEN = {"api.listen": "127.0.0.1:9000"}
STOPPED = {"is_running": False, "status": None}
NEW_IMAGE = ObservedContainer("i:2", "replace it", is_outdated=True, changes_image=True, has_moves=True)
INSTALL = f"install yrnode {__version__}"
ADOPT = "let the systemd unit yrnode manage the running container"
RESTART = "restart only the daemon for api.listen"


def observe_site(edits, history=({},), *, has_filter=True, **of_each_node):
    """Nodes a, b and c serve the last revision of `history`. The file has `edits`."""
    revisions = [load(number, BASE, each).revision for number, each in enumerate(history, 1)]
    revisions = [replace(revision, is_filtered=has_filter) for revision in revisions]
    text = load(1, BASE, edits).revision.text
    cluster = parse_for_host(text)
    used = compare_with_history(text, revisions[-1], revisions)
    status = read_status(TwoRevisions({}, BASE))
    status["startup_settings"] = get_startup_settings(load(1).cluster, "a")
    serving = {"version": __version__, "status": status, "revision": used, "is_running": True} | of_each_node
    nodes = [ObservedNode(name, **(serving if name in "abc" else {})) for name in cluster.nodes]
    return ObservedHosts(Path("cluster.yaml"), text, cluster, nodes)


@pytest.mark.parametrize(
    ("edits", "observed", "steps"),
    [
        ({}, {}, []),
        (EDIT, {"new_files": [Path("/etc/yrnode/cluster.yaml")]}, ["write cluster.yaml"]),
        ({}, {"new_programs": ["etcd", "dscli"]}, ["copy etcd, the datasystem"]),
        ({}, {"needs_upgrade": True, "version": "0.7.0"}, [f"upgrade yrnode 0.7.0 to {__version__}"]),
        ({}, STOPPED | {"has_systemd": False}, [INSTALL, "start it in the background"]),
        ({}, STOPPED | {"container": ObservedContainer("i:1")}, [INSTALL, "start it in i:1"]),
        ({}, {"container": NEW_IMAGE}, ["replace it"]),
        ({}, {"container": ObservedContainer("i:1", lacks_unit=True)}, [ADOPT]),
        (LISTEN, {}, [RESTART]),
        (LISTEN, {"history": [LISTEN]}, [RESTART]),
        (LISTEN, {"container": NEW_IMAGE}, ["replace it", RESTART]),
        (LISTEN, {"container": NEW_IMAGE, "history": [LISTEN]}, ["replace it"]),
        (LISTEN, STOPPED, [INSTALL, "start it with systemd"]),
        ({"nodes.b.api.peer_port": 9001}, {}, []),
        ({"nodes.a.api.peer_port": 9001}, {}, ["restart only the daemon for api.peer_port"]),
    ],
)
def test_the_steps_of_a_node(edits, observed, steps):
    plan = build_plan(observe_site(edits, **observed), is_unattended=True)
    assert (plan.steps["a"], plan.has_work) == (steps, bool(steps or edits))


@pytest.mark.parametrize(
    ("edits", "has_option", "changed_keys"),
    [
        ({}, False, []),
        ({SEED: 1}, False, [SEED]),
        ({}, True, ["network.filter"]),
        ({"network.filter": True}, False, ["network.filter"]),
        ({"datasystem.version": "0.10.1"}, False, ["datasystem.version", "network.filter"]),
    ],
)
def test_when_a_cluster_without_the_port_filter_gets_it(edits, has_option, changed_keys):
    site = observe_site(edits, has_filter=False)
    plan = build_plan(
        site if has_option else replace(site, cluster=leave_unfiltered(site.cluster)), is_unattended=True
    )
    assert sorted(change["key"] for change in plan.changes) == changed_keys
    assert plan.has_work == bool(changed_keys)
    assert plan.apply_options == (("--filter",) if "network.filter" in changed_keys else ())


@pytest.mark.parametrize(
    ("of_nodes", "expected"),
    [
        pytest.param([], True, id="a new cluster"),
        pytest.param([(1, {}, False)], False, id="an upgraded one"),
        pytest.param([(1, {}, False), (2, {}, True)], True, id="a node has missed the filter"),
        pytest.param([(1, {}, True), (1, {}, False)], False, id="a node with an empty disk has guessed"),
        pytest.param([(2, {"datasystem.version": "0.10.1"}, False)], True, id="moved to datasystem 0.10"),
    ],
)
def test_the_latest_revision_shows_whether_the_cluster_has_the_port_filter(of_nodes, expected):
    revisions = [replace(load(number, edits).revision, is_filtered=mark) for number, edits, mark in of_nodes]
    assert is_filtered([None, *revisions]) == expected


def test_a_new_node_starts_after_the_file_is_applied():
    plan = build_plan(observe_site(NEW_NODE), is_unattended=True)
    assert (plan.members, plan.replaced, plan.steps["d"][0]) == (["a", "b", "c"], 1, INSTALL)


@pytest.mark.parametrize(
    ("observed", "rounds", "has_begun"),
    [({}, [("a", "b"), ("c",)], False), ({"is_interrupted": True}, [("a", "b", "c")], True), (STOPPED, [], False)],
)
def test_the_rounds_of_a_new_image(observed, rounds, has_begun):
    scope = build_plan(observe_site({}, container=NEW_IMAGE, **observed), is_unattended=True).replacement
    assert ([planned.nodes for planned in scope.rounds], scope.has_begun) == (rounds, has_begun)


@pytest.mark.parametrize(
    ("edits", "of_c", "problem"),
    [
        ({}, {"version": "99.0.0"}, f"c: it has yrnode 99.0.0, and a downgrade to {__version__} is not possible"),
        ({}, {"revision": UsedRevision(1, "other")}, "c: its revision 1 differs from that of a"),
        ({"etcd.client_port": 2479}, {}, "cannot change while the cluster runs"),
    ],
)
def test_what_a_plan_refuses(edits, of_c, problem):
    site = observe_site(edits)
    site.nodes[2] = replace(site.nodes[2], **of_c)
    with pytest.raises((CommandFailed, UsageError), match=problem):
        build_plan(site, is_unattended=False)


@pytest.mark.parametrize(
    ("later", "edits", "undone"),
    [
        ([{SEED: 1}], {SEED: 1}, {}),
        ([{SEED: 1}], {SEED: 2}, {}),
        ([{SEED: 1}], {}, {2: SEED}),
        ([{SEED: 1}, {SEED: 2}], {SEED: 1}, {3: SEED}),
        ([{SEED: 1}, {}, {SEED: 1}], {}, {4: SEED}),
        ([{SEED: 1}, {SEED: 1} | LISTEN], {}, {2: SEED, 3: "api.listen"}),
        ([{"deploy.image": "i:1"}, {"deploy.image": "i:2"}], {"deploy.image": "i:1"}, {3: "deploy.image"}),
        ([{"env.HF_TOKEN": "a"}, {"env.HF_TOKEN": "b"}], {"env.HF_TOKEN": "c"}, {}),
        ([NEW_NODE], {}, {2: "nodes.d"}),
        ([NEW_NODE], NEW_NODE | {"nodes.d.ssh": "d"}, {}),
    ],
)
def test_an_edited_file_that_undoes_a_revision(later, edits, undone):
    plan = build_plan(observe_site(edits | EDIT, [{}, *later]), is_unattended=True)
    assert plan.reversals[:-1] == [
        f"cluster.yaml undoes revision {number} in {key}" for number, key in undone.items()
    ]
    assert ("restore its redacted secrets" in str(plan.reversals)) == bool(undone)


def test_an_earlier_revision_needs_a_confirmation_even_if_one_node_lacks_it():
    site = observe_site({}, [{}, EDIT])
    site.nodes[0] = replace(site.nodes[0], revision=UsedRevision(2, site.nodes[0].revision.text))
    stale = "cluster.yaml is stale: it is revision 1, and the cluster has revision 2"
    assert build_plan(site, is_unattended=False).reversals[0] == stale
    with pytest.raises(CommandFailed, match=f"{stale}; .*config show, and restore its redacted secrets"):
        build_plan(site, is_unattended=True)


FIRST, SECOND = (load(1, edits).revision.text for edits in ({}, EDIT))


@pytest.mark.parametrize(
    ("history", "text", "equal"),
    [
        pytest.param([FIRST, SECOND], f"{FIRST} # note", 1, id="a comment"),
        pytest.param([FIRST, SECOND], json.dumps(json.loads(FIRST), indent=2), 1, id="formatting"),
        pytest.param([FIRST, f"{FIRST} # note"], FIRST, 1, id="a lost comment"),
        pytest.param([FIRST, SECOND, FIRST], f"{FIRST} # note", 0, id="a comment in the current file"),
        pytest.param(["invalid", FIRST, SECOND], f"{FIRST} # note", 2, id="an unreadable revision"),
    ],
)
def test_which_file_is_an_earlier_revision(history, text, equal):
    revisions = [Revision(number, each) for number, each in enumerate(history, 1)]
    assert compare_with_history(text, revisions[-1], revisions).reversal.equal_revision == equal


@pytest.mark.parametrize(
    ("host", "problem"), [("localhost", "not an IP address"), ("192.0.2.1", ":9000: this host does not have")]
)
def test_an_address_with_which_no_daemon_starts(host, problem):
    (finding,) = check_listen_address(load(1, {"api.listen": f"{host}:9000"}).cluster, "a")
    assert finding.blocks_start
    assert problem in finding.message


def test_the_startup_settings_cover_each_key_that_needs_a_restart():
    keys = [key for key in walk_keys(load(1).cluster) if key.declared.effect is Effect.DAEMON_RESTART]
    assert keys
    assert [key.path for key in keys if "api" not in key.path] == []


@pytest.mark.parametrize("observed", [{}, STOPPED])
@pytest.mark.parametrize(("changed", "has_begun"), [("a", True), ("ab", True), ("a", False)])
def test_a_half_replaced_replica_needs_an_image(observed, changed, has_begun):
    old = ObservedContainer("i:1", image_id="1", keeps_image=True)
    new = replace(old, image="i:2", image_id="2", changes_image=has_begun)
    site = observe_site({}, container=old, **observed)
    nodes = [replace(n, container=new, is_interrupted=has_begun) if n.name in changed else n for n in site.nodes]
    site = replace(site, nodes=nodes)
    if changed == "a" and has_begun:
        with pytest.raises(
            CommandFailed, match=r"blue would run on mixed images: i:2 \(2\) on a, and i:1 \(1\) on b"
        ):
            build_plan(site, is_unattended=True)
    else:
        assert build_plan(site, is_unattended=True).members == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("of_nodes", "of_site", "warning"),
    [
        ({}, {}, ""),
        ({}, {"unused_ca_dir": Path("ca")}, "the hosts keep their certificates, which were signed by a different CA"),
        ({"new_programs": ["dscli"]}, {}, "a, b, c: its worker and ranks keep their datasystem for now"),
        ({"new_programs": ["dscli"], "container": NEW_IMAGE}, {}, ""),
    ],
)
def test_the_warnings_of_a_plan(of_nodes, of_site, warning):
    site = replace(observe_site({}, **of_nodes), **of_site)
    site.status["components"]["worker"] = {"group": "cache", "state": "ready", "should_run": True}
    plan = build_plan(site, is_unattended=True)
    assert [line[: len(warning)] for line in plan.warnings] == ([warning] if warning else [])
    assert plan.has_work is bool(of_nodes)


def test_a_fenced_host_that_has_missed_an_image_gets_it_alone():
    """Its group cannot start before the fence ends, so the round does not wait for it."""
    site = observe_site({}, status=read_status(let_return(TwoRevisions({}, BASE))))
    site.nodes[0] = replace(site.nodes[0], container=NEW_IMAGE)
    (planned,) = build_plan(site, is_unattended=True).replacement.rounds
    assert (planned.nodes, planned.groups) == (("a",), ())


@pytest.mark.parametrize(("etcd", "count"), [("/opt/site/etcd", 1), ("etcd", 0)])
def test_a_path_in_the_file_hides_the_copy_of_a_program(etcd, count):
    request = InspectionRequest("", "a", {}, {"etcd": Path("/stage/etcd")}, is_in_image=False, is_quick=True)
    found = _check_unused_copies(load(1, {"bin.etcd": etcd}).cluster, request)
    problem = f"the copy of etcd is not used, because bin.etcd is {etcd}"
    assert [finding.message.partition(";")[0] for finding in found] == [problem] * count
