"""Which revisions have the port filter, and what a change of that restarts."""

from dataclasses import replace
from ipaddress import ip_network
from socket import AF_INET, AF_INET6
from types import SimpleNamespace

import psutil
import pytest

from tests.node.revisions.test_key_sources import IN_NETWORK, start_first
from tests.node.revisions.test_stored_texts import EDIT, MIXED, StoredNode, store
from tests.support.cluster_file import NO_FILTER, REMOVED
from yrnode.api.config_status import build_config_status
from yrnode.config.local_node import list_own_addresses
from yrnode.config.port_filter import FILTER_COMMAND, FILTER_GROUPS, get_node_groups, has_filter, list_open_ports
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.facts import NodeAbsence
from yrnode.model.revision import CurrentRevision
from yrnode.node.runner.port_filter import describe_dropped
from yrnode.policy.revisions.current import should_store_current
from yrnode.programs import filter_rules
from yrnode.programs.base.preflight.finding import PreflightContext, Severity
from yrnode.programs.filter_checks import check_inner_ports
from yrnode.programs.filter_rules import FilterRules, format_rules
from yrnode.programs.specs import list_external_hosts

UNTRUSTED = IN_NETWORK | {"network.trusted": REMOVED}
SERVICES = {
    "services.pool": {"argv": ["numactl", "mooncake_master"], "nodes": ["a"]},
    "services.ray": {"argv": ["ray"], "nodes": ["a"], "part_of": "serve"},
    "services.exporter": {"argv": ["exporter"], "nodes": ["a"]},
}


def render(library):
    return library.node_state.revisions.rendered[library.current.revision.id]


def find_effect(answer):
    return next((change["effect"] for change in answer["changes"] if change["key"] == "network.filter"), None)


@pytest.mark.parametrize(
    ("changes", "is_filtered"),
    [
        ({}, False),
        ({"network.filter": True}, False),
        ({"groups.serve.args.host": "0.0.0.0"}, True),
        (IN_NETWORK, True),
        (IN_NETWORK | NO_FILTER, False),
    ],
)
def test_a_new_cluster_has_the_filter_beyond_loopback(tmp_path, monkeypatch, changes, is_filtered):
    local, library = start_first(tmp_path, monkeypatch, changes)
    assert has_filter(local.cluster) == has_filter(library.current.cluster) == is_filtered
    assert not render(library).has_open_ports


@pytest.mark.parametrize("obstacle", ["", "yrnode does not run as root"])
def test_only_components_with_inner_ports_get_the_group(tmp_path, monkeypatch, obstacle):
    monkeypatch.setattr(filter_rules, "describe_group_obstacle", lambda: obstacle)
    _, library = start_first(tmp_path, monkeypatch, IN_NETWORK | SERVICES | {"groups.serve.user": "daemon"})
    specs = {spec.name: spec for spec in render(library).specs if spec.has_inner_ports}
    assert specs.keys() - {"coordinator"} == {"rank/serve/0", "worker", "service/pool", "service/serve/ray"}
    rank, worker = specs["rank/serve/0"].filter_group, specs["worker"].filter_group
    if obstacle:
        assert rank is worker is None
    else:
        assert rank != worker
        assert {rank, worker} <= set(get_node_groups("c", "a"))


def test_nodes_and_clusters_on_one_host_have_their_own_groups():
    ranges = [get_node_groups(*names) for names in (("c", "a"), ("c", "b"), ("d", "a"))]
    assert len(set(ranges)) == 3
    assert all(each[0] in FILTER_GROUPS and each[-1] in FILTER_GROUPS for each in ranges)


@pytest.mark.parametrize(
    ("changes", "options", "gets_it"),
    [
        (EDIT, {}, False),
        ({"network.allow": ["10.0.0.0/8"]}, {}, False),
        ({"datasystem.version": "0.8.1"}, {}, False),
        ({}, {"filter": True}, True),
        ({"network.filter": True}, {}, True),
        ({"datasystem.version": "0.10.1"}, {}, True),
        ({"datasystem.version": "0.10.1", **NO_FILTER}, {}, False),
    ],
)
def test_an_existing_cluster_gets_it_on_request_or_with_its_move(tmp_path, changes, options, gets_it):
    answer = StoredNode(tmp_path, store(IN_NETWORK)).compare(IN_NETWORK | changes, **options)
    assert answer["changed"]
    assert (find_effect(answer) or "").startswith("needs a rollout of serve") == gets_it


def test_only_the_targets_with_inner_ports_need_a_rollout(tmp_path):
    revisions = (replace(store(IN_NETWORK | SERVICES), is_filtered=each) for each in (False, True))
    before, after = (render(StoredNode(tmp_path, each).open_sync().library).digests for each in revisions)
    assert {name for name in before if before[name] != after[name]} == {"serve", "cache", "service/pool"}


@pytest.mark.parametrize("first", [store(IN_NETWORK | {"network.filter": True}), None])
def test_no_later_revision_loses_it_by_default(tmp_path, first):
    node = StoredNode(tmp_path, first or replace(store(IN_NETWORK), is_filtered=True))
    assert find_effect(node.compare(IN_NETWORK | EDIT)) is None
    assert find_effect(node.compare(IN_NETWORK | NO_FILTER)).startswith("removes the port filter now")


def test_the_option_can_be_repeated_but_overrides_neither_the_file_nor_an_upgrade(tmp_path):
    node = StoredNode(tmp_path, store(IN_NETWORK))
    with pytest.raises(UsageError, match=r"network\.filter is false; remove that key"):
        node.compare(IN_NETWORK | NO_FILTER, filter=True)
    with pytest.raises(RequestRejected, match="different versions"):
        node.compare(IN_NETWORK, filter=True, versions=MIXED)
    node = StoredNode(tmp_path, replace(store(IN_NETWORK, 2), is_filtered=True))
    assert not node.compare(IN_NETWORK, filter=True)["changed"]


@pytest.mark.parametrize(
    ("changes", "is_shown"), [(UNTRUSTED, True), (UNTRUSTED | NO_FILTER, False), (IN_NETWORK, False), ({}, False)]
)
def test_the_status_shows_open_ports_unless_they_are_intended(tmp_path, changes, is_shown):
    snapshot = StoredNode(tmp_path, store(changes)).open_sync().node_state.create_snapshot(0.0)
    notices = build_config_status(snapshot)["notices"]
    assert [each["commands"] for each in notices if each["kind"] == "open-ports"] == [[FILTER_COMMAND]] * is_shown


@pytest.mark.parametrize("has_run_with_it", [False, True])
def test_a_node_with_an_empty_disk_cannot_turn_it_on(tmp_path, has_run_with_it):
    node = StoredNode(tmp_path, replace(store(IN_NETWORK), is_filtered=has_run_with_it))
    state = node.open_sync().node_state
    state.cluster = replace(state.cluster, current_revision=CurrentRevision(node.current.id, is_filtered=True))
    assert should_store_current(state.create_snapshot(0.0)) != has_run_with_it


@pytest.mark.parametrize(
    ("host", "problem"),
    [
        ("npu9", "is not an address or subnet"),
        ("10.0.0.5:80", "is not an address or subnet"),
        ("10.0.0.5 } accept", "is not an address or subnet"),
        ("10.0.0.5/24", "use the host 10.0.0.5, or the subnet 10.0.0.0/24"),
    ],
)
def test_only_addresses_and_subnets_can_be_allowed(tmp_path, host, problem):
    with pytest.raises(UsageError, match=problem):
        StoredNode(tmp_path, store({})).compare({"network.allow": [host]})


def test_the_endpoint_the_ranks_and_external_services_stay_reachable(tmp_path, monkeypatch):
    (tmp_path / "pool.json").write_text('{"master_server_address": "pool.example:50051"}')
    changes = {
        "groups.serve.ranks": {"a": 2, "b": 1},
        "groups.serve.env": {"MOONCAKE_CONFIG_PATH": tmp_path / "pool.json", "http_proxy": "http://192.0.2.7:3128"},
        "services.memory": {"argv": ["mooncake_client", "--master_server_address=192.0.2.8:1"], "nodes": ["a"]},
        "etcd.external": ["http://192.0.2.9:2379"],
    }
    local, library = start_first(tmp_path, monkeypatch, IN_NETWORK | changes)
    assert [list_open_ports(local.cluster, node) for node in "abc"] == [{8000, 8001, 8002}, {8000, 8001}, {8000}]
    assert list_external_hosts(local.cluster, render(library).specs) == {"pool.example", "192.0.2.8", "192.0.2.9"}


def test_the_rules_have_no_subnets_that_overlap():
    hosts = frozenset(map(ip_network, ("10.0.0.5", "10.0.0.0/24", "fd00::1", "fd00::/64")))
    rules = FilterRules("c", "a", hosts, frozenset())
    assert "ip daddr { 10.0.0.0/24, 127.0.0.1/32 } accept" in format_rules(rules)
    assert "ip6 saddr { ::1/128, fd00::/64 } accept" in format_rules(rules)
    assert [rules.allows(each) for each in ("10.0.0.9", "10.0.1.9", "fd00::9", "fd01::9")] == [True, False] * 2


def test_a_scan_gives_a_short_problem():
    cause = describe_dropped([(f"192.0.2.{host}", port) for host in range(16) for port in range(30000, 30016)])
    assert cause.message.startswith("the port filter has dropped connections from client 192.0.2.0, ")
    assert cause.message.endswith(" more")
    assert len(cause.message + cause.detail) < 300


@pytest.mark.parametrize(
    ("changes", "severity", "text"),
    [
        (UNTRUSTED, Severity.WARNING, FILTER_COMMAND),
        (UNTRUSTED | NO_FILTER, Severity.NOT_APPLICABLE, "a firewall must close"),
    ],
)
def test_check_names_inner_ports_without_the_filter(tmp_path, changes, severity, text):
    library = StoredNode(tmp_path, store(changes)).open_sync().library
    context = PreflightContext(library.renderer.create_host(library.current, library.current.cluster), ())
    (found,) = check_inner_ports(context)
    assert (found.severity, text in found.line) == (severity, True)


@pytest.mark.parametrize("is_rolled_out", [False, True])
def test_the_notice_stays_until_the_rollout(tmp_path, is_rolled_out):
    first, second = store(UNTRUSTED), replace(store(UNTRUSTED, 2), is_filtered=True)
    node = StoredNode(tmp_path, first, second)
    node.current = second if is_rolled_out else first
    node.files.save_state(replace(node.files.load_state(), installed={"serve": node.current.id}))
    notices = build_config_status(node.open_sync().node_state.create_snapshot(0.0))["notices"]
    assert any(notice["kind"] == "open-ports" for notice in notices) != is_rolled_out


@pytest.mark.parametrize(("changes", "warns"), [(EDIT, False), ({"nodes.d.address": "192.0.2.4"}, True)])
def test_a_plan_names_the_absent_nodes_that_would_drop_a_new_one(tmp_path, changes, warns):
    node = StoredNode(tmp_path, replace(store(IN_NETWORK), is_filtered=True))
    sync = node.open_sync()
    sync.node_state.absent_nodes = {"c": NodeAbsence(0.0)}
    warnings = node.compare(IN_NETWORK | changes, sync=sync)["warnings"]
    assert ("the port filter of c drops connections from d until" in str(warnings)) == warns


def test_real_interfaces_are_published_first(monkeypatch):
    def create(*addresses):
        return [SimpleNamespace(family=AF_INET6 if ":" in each else AF_INET, address=each) for each in addresses]

    services = [f"10.96.0.{host}" for host in range(1, 200)]
    interfaces = {
        "lo": create("127.0.0.1", "::1"),
        "kube-ipvs0": create(*services),
        "veth1": create("fe80::2%veth1"),
        "eth1": create("192.168.1.5", "fe80::1%eth1"),
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: interfaces)
    assert list_own_addresses() == ["192.168.1.5", "fe80::1", *sorted(services)]
