"""`yrnode check` finds ranks that listen where their clients cannot reach them, and ranks without metrics."""

from __future__ import annotations

from pathlib import Path

import pytest

from yrnode.config import layout
from yrnode.config.load import load_cluster
from yrnode.node.coordination.node_prober import list_group_ports
from yrnode.programs.base.preflight.finding import PreflightContext, Severity
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.preflight.rank_servers import check_listen_addresses, check_metrics

NODES = "cluster: c\nstate_dir: /var/lib/y\nnodes: {a: {address: 192.0.2.1}, b: {address: 192.0.2.2}}\n"
DECODE = "  decode: {ranks: {b: 1}, model: m, role: consumer, peer: serve}"


def create_context(directory: Path, args: str, ranks: str = "a: 1", more: str = "") -> PreflightContext:
    role = ", role: producer" if more == DECODE else ""
    file = directory / "cluster.yaml"
    group = f"{{ranks: {{{ranks}}}, model: m, port: 7000, args: {{{args}}}{role}}}"
    file.write_text(f"{NODES}groups:\n  serve: {group}\n{more}\n")
    return PreflightContext(create_host(load_cluster(file), "a", {"PATH": "/usr/bin"}), ())


@pytest.mark.parametrize(
    ("args", "ranks", "more", "problem"),
    [
        ("uds: /tmp/yrnode-api.sock", "a: 1", "", ""),
        ("uds: api.sock", "a: 2", "", ""),
        ("uds: false", "a: 1, b: 1", "", ""),
        ("uds: api.sock", "a: 1", "router: {kind: command, argv: [nginx], node: a}", ""),
        (
            "uds: api.sock",
            "a: 1",
            "router: {kind: command, argv: [nginx], node: b}",
            "node b has to send it requests",
        ),
        ("uds: api.sock", "a: 1", "router: {kind: vllm-router, node: a}", "router (vllm-router) needs a TCP port"),
        ("uds: api.sock", "b: 1", "router: {kind: vllm-router, node: a}", "remove uds from groups.serve.args"),
        ("uds: api.sock", "a: 1, b: 1", "", "node b has to send it requests"),
        ("uds: api.sock", "a: 1", DECODE, "node b has to send it requests"),
        ("uds: /tmp/yrnode-api.sock", "a: 2", "", "rank/serve/0 and rank/serve/1 would both listen on"),
        (f"uds: /tmp/{'x' * 103}", "a: 1", "", "too long"),
        ("uds: /nowhere/api.sock", "a: 1", "", "the directory /nowhere does not exist"),
        ("uds: /tmp", "a: 1", "", "is not a socket"),
        ("host: 127.0.0.1", "a: 2", "router: {kind: vllm-router, node: a}", ""),
        ("host: localhost", "a: 1", "router: {kind: vllm-router, node: b}", "remove host from groups.serve.args"),
        ("host: 0.0.0.0", "a: 1, b: 1", "", ""),
    ],
)
def test_listen_addresses(tmp_path: Path, args: str, ranks: str, more: str, problem: str) -> None:
    found = check_listen_addresses(create_context(tmp_path, args, ranks, more))
    assert all(finding.blocks_start for finding in found)
    assert problem in found[0].line if problem else not found


@pytest.mark.parametrize(
    ("args", "url"),
    [
        ("host: 0.0.0.0", "http://192.0.2.1:7000"),
        ("host: a.example", "http://192.0.2.1:7000"),
        ("host: localhost", "http://127.0.0.1:7000"),
        ("host: '::1'", "http://[::1]:7000"),
        ("host: 198.51.100.1", "http://198.51.100.1:7000"),
        ("uds: api.sock", "http+unix://%2Fvar%2Flib%2Fy%2Frank-serve-0%2Fapi.sock"),
    ],
)
def test_a_rank_is_checked_where_it_listens(tmp_path: Path, args: str, url: str) -> None:
    cluster = create_context(tmp_path, args).host.cluster
    assert layout.list_group_backends(cluster, "serve")[0].url == url
    # Other nodes must not take a port that was never open for a sign that the rank has ended.
    assert (list_group_ports(cluster, "a") == {"serve": [7000]}) == ("192.0.2.1" in url)


@pytest.mark.parametrize(
    ("args", "count"),
    [("disable-log-stats: true", 1), ("disable_log_stats: true", 1), ("disable-log-stats: false", 0)],
)
def test_the_cost_of_missing_metrics_is_named(tmp_path: Path, args: str, count: int) -> None:
    found = check_metrics(create_context(tmp_path, args, "a: 2"))
    assert [(f.severity, "stall_timeout" in f.message) for f in found] == [(Severity.WARNING, True)] * count
