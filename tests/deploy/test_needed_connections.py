"""Which connections are tested, and what their results mean."""

import contextlib

import pytest

from tests.support.cluster_file import ClusterFile
from tests.support.pages import ROOT
from yrnode.deploy.agent import agent
from yrnode.deploy.agent.packets import VRRP
from yrnode.deploy.checks.network_needs import SAMPLE_PORT, choose_connections
from yrnode.deploy.checks.network_results import MAX_TARGETS, Reachability, classify_attempt, evaluate_connections
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.model.errors import CommandFailed

OPEN, CLOSED, UNCERTAIN, OCCUPIED = Reachability
WIDE = {"groups.g2.ranks": {"n2": 1, "n3": 1}, "groups.g2.rpc_port": 7000, "groups.g3.ranks": {"n4": 1}}
WIDE |= {"nodes.n4.address": "10.0.0.5"}


def build_text(changes=None, count=4):
    groups = {f"g{i}": {"model": "/m", "ranks": {f"n{i}": 1}} for i in range(count)}
    file = ClusterFile(
        cluster="c",
        nodes={f"n{i}": {"address": f"10.0.{i // 200}.{i % 200 + 1}"} for i in range(count)},
        etcd={"nodes": ["n0", "n1", "n2"], "tls": "/certs"},
        groups=groups,
        router={"kind": "relay", "nodes": ["n0", "n1"], "address": "10.0.0.250", "groups": list(groups)},
    )
    return str(file.changed(changes or {}))


def build_cluster(changes=None, count=4):
    return parse_for_host(build_text(changes, count))


@pytest.mark.parametrize(
    ("changes", "target", "port", "sources", "is_required"),
    [
        ({}, "n0", 2379, "n1 n2 n3", True),
        ({}, "n0", 2380, "n1 n2", True),
        ({}, "n3", 2379, "", None),
        ({}, "n3", 18481, "n0 n1 n2", True),
        ({"datasystem": False}, "n3", 18481, "", None),
        ({}, "n3", 6600, "n0 n1", True),
        ({"groups.g3.args.host": "10.9.0.1"}, "n3", 6600, "", None),
        ({}, "n3", 8471, "n0 n1 n2", False),
        ({}, "n0", 8470, "", None),
        ({}, "n0", 8000, "", None),
        ({}, "n1", VRRP, "n0", False),
        ({}, "n0", VRRP, "", None),
        ({"router.nodes": ["n0", "n1", "n2"]}, "n0", VRRP, "n2", False),
        ({}, "n3", SAMPLE_PORT, "", None),
        (WIDE, "n3", SAMPLE_PORT, "n2", False),
        (WIDE, "n2", 7000, "n3", True),
        (WIDE | {"env.HCCL_IF_BASE_PORT": 50000}, "n2", 50001, "n3", False),
    ],
)
def test_a_port_is_tested_from_the_nodes_that_use_it(changes, target, port, sources, is_required):
    cluster = build_cluster(changes)
    found = [c for c in choose_connections(cluster, cluster.nodes) if (c.target, c.port) == (target, port)]
    assert {c.source: c.is_required for c in found} == dict.fromkeys(sources.split(), is_required)


def test_decode_tests_the_transfer_ports_of_prefill():
    cluster = parse_for_host((ROOT / "config/glm5-w8a8-a2-pd-8node.yaml").read_text())
    prefill, decode = cluster.router.prefill, cluster.router.decode
    found = [c for c in choose_connections(cluster, cluster.nodes) if c.purpose == f"Mooncake of {prefill}"]
    assert {c.source for c in found} == set(cluster.groups[decode].ranks)
    assert {c.target for c in found} == set(cluster.groups[prefill].ranks)


def test_only_connected_nodes_take_part():
    found = choose_connections(build_cluster(), ["n0", "n3"])
    assert {(c.source, c.target) for c in found} == {("n0", "n3"), ("n3", "n0")}


@pytest.mark.parametrize("count", [9, 17, 200])
def test_the_work_is_linear_and_the_report_is_short(count):
    cluster = build_cluster(count=count)
    found = choose_connections(cluster, cluster.nodes)
    assert len(found) < 25 * count
    for port in (2379, 18481, 8471):
        assert {c.source for c in found if c.port == port} == set(cluster.nodes)
    for port in (6600, 18481, 8471):
        assert {c.target for c in found if c.port == port} == set(cluster.nodes)
    findings = evaluate_connections(cluster, dict.fromkeys(found, CLOSED), None)
    assert len(findings) == MAX_TARGETS + 1
    assert max(len(finding.line) for finding in findings) < 1500


@pytest.mark.parametrize(
    ("port", "error", "has_arrived", "expected"),
    [
        (2379, "ECONNREFUSED", True, OPEN),
        (2379, "", False, OPEN),
        (2379, "ECONNREFUSED", False, CLOSED),
        (2379, "ETIMEDOUT", False, CLOSED),
        (2379, "EHOSTUNREACH", False, CLOSED),
        (2379, "ETIMEDOUT", True, UNCERTAIN),
        (2379, "EADDRNOTAVAIL", False, UNCERTAIN),
        (VRRP, "", True, OPEN),
        (VRRP, "", False, CLOSED),
    ],
)
def test_both_ends_determine_a_result(port, error, has_arrived, expected):
    assert classify_attempt(port, error, has_arrived=has_arrived) is expected


def evaluate(port, result, changes=None, serving=None, dispensable=()):
    """Only the connection from n0 to this port of n1 has the result."""
    cluster = build_cluster(changes)
    connections = choose_connections(cluster, cluster.nodes)
    results = {c: result if (c.source, c.target, c.port) == ("n0", "n1", port) else OPEN for c in connections}
    [finding] = evaluate_connections(
        cluster, results, None if serving is None else build_cluster(serving), dispensable
    )
    return finding


@pytest.mark.parametrize(
    ("port", "result", "options", "severity", "text"),
    [
        (2379, OPEN, {}, "good", "none is closed"),
        (2379, OCCUPIED, {}, "good", "in use and not tested: 2379/tcp"),
        (2379, CLOSED, {}, "blocker", "set warn_only: [connections]"),
        (2379, UNCERTAIN, {}, "warning", "may be unreachable"),
        (8471, CLOSED, {}, "warning", "8471/tcp"),
        (VRRP, CLOSED, {}, "warning", "IP protocol 112"),
        (2379, CLOSED, {"changes": {"warn_only": ["connections"]}}, "warning", "because warn_only has"),
        (6600, CLOSED, {"serving": {}}, "warning", "already serves"),
        (6600, CLOSED, {"serving": {"groups.g1.port": 6700}}, "blocker", "6600/tcp"),
        (6600, CLOSED, {"serving": {"router.nodes": ["n1", "n2"]}}, "blocker", "6600/tcp"),
        (6600, CLOSED, {"dispensable": ["n1"]}, "warning", "6600/tcp"),
    ],
)
def test_only_a_certain_and_new_failure_blocks(port, result, options, severity, text):
    finding = evaluate(port, result, **options)
    assert finding.severity == severity
    assert text in finding.line


def test_a_finding_has_both_ends_and_the_command():
    finding = evaluate(2380, CLOSED)
    assert finding.message == "n1 (10.0.0.2) is unreachable from n0 on 2380/tcp (etcd's peer port)"
    change = "--zone=trusted --add-source=10.0.0.1 --add-source=10.0.0.3 --add-source=10.0.0.4"
    assert finding.line.endswith(f"run on n1: firewall-cmd {change} && firewall-cmd --permanent {change}")


def test_the_agent_survives_an_error_in_a_call_without_arguments():
    with contextlib.closing(AgentConnection("", "", as_root=False)) as connection:
        connection.open()
        connection.call(agent.load, "def get_python(): os.close(-1)")
        with pytest.raises(CommandFailed, match="get_python: Bad file descriptor"):
            connection.call(agent.get_python)
        assert connection.call(agent.find, "/") == ["/"]


def test_the_coordinators_port_is_needed_only_by_a_datasystem_that_has_one():
    cluster = build_cluster()
    assert not [c for c in choose_connections(cluster, cluster.nodes) if c.port == 31511]
    found = [c for c in choose_connections(cluster, cluster.nodes, has_coordinator=True) if c.port == 31511]
    assert {c.target for c in found} == {"n0", "n1", "n2"}
    assert {c.source for c in found if c.target == "n0"} == {"n1", "n2", "n3"}
    closed = dict.fromkeys(found, CLOSED)
    for serves_with_it, severity in ((False, "blocker"), (True, "warning")):
        findings = evaluate_connections(cluster, closed, cluster, serves_with_coordinator=serves_with_it)
        assert {finding.severity for finding in findings} == {severity}
