from __future__ import annotations

from dataclasses import astuple
from pathlib import Path
from unittest.mock import ANY

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import load_with_proxy
from tests.support.rendering import compute_group_digest
from yrnode.config import hccl, layout
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import Server
from yrnode.config.load import load_cluster
from yrnode.config.ports import find_hccl_ports, find_possible_overlaps, list_node_ports
from yrnode.model.routing import Backend, Role
from yrnode.programs.vllm.preflight import rank_network as check

EXAMPLES = Path(__file__).resolve().parents[2] / "config"
TLS = {"ssl-certfile": "/c", "root-path": "/x"}


def group(**values: object) -> Group:
    return Group.model_validate({"model": "m", **values})


@pytest.fixture(scope="module")
def pair() -> Cluster:
    return load_with_proxy(EXAMPLES / "glm5-w8a8-a2-pd-8node.yaml")


def test_ranks_are_numbered_in_the_order_of_the_file(pair: Cluster) -> None:
    decode = pair.groups["decode"]
    assert layout.get_data_parallel_size(decode) == 8
    assert [layout.get_first_rank(decode, node) for node in ("d0", "d1", "d2", "d3")] == [0, 2, 4, 6]
    assert layout.list_group_servers("decode", decode, "d1") == (
        Server("decode", "d1", 2, 1, 6600, (0, 1, 2, 3)),
        Server("decode", "d1", 3, 1, 6601, (4, 5, 6, 7)),
    )
    assert [server.name for server in layout.list_group_servers("decode", decode, "d3")] == [
        "rank/decode/6",
        "rank/decode/7",
    ]
    assert layout.get_head_node(decode) == "d0"
    assert layout.get_head_address(pair, decode) == "10.0.0.5"


def test_a_headless_group_has_one_server_per_node_and_one_port() -> None:
    two = group(ranks={"n1": 2, "n0": 1}, mode="headless", tensor_parallel=2, port=1025)
    assert layout.list_group_servers("g", two) == (
        Server("g", "n1", 0, 2, 1025, (0, 1, 2, 3)),
        Server("g", "n0", 2, 1, None, (0, 1)),
    )


def test_a_node_without_ranks_has_no_server() -> None:
    two = group(ranks={"n0": 0, "n1": 1})
    assert layout.list_group_nodes(two) == ("n1",)
    assert layout.get_head_node(two) == "n1"
    assert layout.list_group_servers("g", two, "n0") == ()


def test_devices_are_configured_or_numbered_from_zero() -> None:
    two = group(ranks={"n0": 2, "n1": 1}, tensor_parallel=2, devices={"n0": [7, 6, 5, 4]})
    assert [server.devices for server in layout.list_group_servers("g", two)] == [(6, 7), (4, 5), (0, 1)]


def test_pipeline_and_context_parallel_multiply_the_devices_of_a_rank() -> None:
    wide = group(
        ranks={"n0": 1}, tensor_parallel=2, args={"pipeline_parallel_size": 3, "prefill-context-parallel-size": 2}
    )
    assert layout.get_devices_per_rank(wide) == 12


def test_etcd_runs_on_the_first_node_by_default() -> None:
    demo = load_cluster(EXAMPLES / "glm5-w4a8-a3-single.yaml")
    assert layout.list_etcd_nodes(demo) == ("n0",)
    assert layout.list_etcd_endpoints(demo) == ("http://127.0.0.1:2379",)
    assert layout.get_worker_address(demo, "n0") == "10.0.0.1:18481"


def test_etcd_endpoints_use_tls_or_are_external(pair: Cluster) -> None:
    tls = pair.etcd.model_validate({"nodes": ["p0", "p1", "d0"], "tls": {"ca": "/a", "cert": "/b", "key": "/c"}})
    urls = layout.list_etcd_endpoints(pair.model_copy(update={"etcd": tls}))
    assert urls == ("https://10.0.0.1:2379", "https://10.0.0.2:2379", "https://10.0.0.5:2379")
    other = pair.model_copy(update={"etcd": pair.etcd.model_validate({"external": ["http://h:1"]})})
    assert (layout.list_etcd_nodes(other), layout.list_etcd_endpoints(other)) == ((), ("http://h:1",))


def test_the_etcdctl_command_has_endpoints_and_credentials(pair: Cluster) -> None:
    def words(**etcd: object) -> str:
        return layout.build_etcdctl_command(pair.model_copy(update={"etcd": pair.etcd.model_validate(etcd)}))

    assert words(external=["http://h:1", "http://i:2"]) == "etcdctl --endpoints=http://h:1,http://i:2"
    tls = {"ca": "/a b", "cert": "/c", "key": "/k"}
    assert words(external=["https://h:1"], tls=tls, auth={"user": "u", "password_file": "/p"}) == (
        "etcdctl --endpoints=https://h:1 '--cacert=/a b' --cert=/c --key=/k --user=root"
    )


def test_the_groups_behind_the_router(pair: Cluster) -> None:
    assert layout.list_router_groups(pair) == ("prefill", "decode")
    assert pair.router is not None
    assert layout.get_router_health(pair.router) == "/healthcheck"
    single = load_cluster(EXAMPLES / "glm5-w4a8-a3-single.yaml")
    assert layout.list_router_groups(single) == ()
    router = pair.router.model_validate({"node": "n0", "kind": "vllm-router"})
    assert layout.list_router_groups(single.model_copy(update={"router": router})) == ("serve",)
    assert layout.get_router_health(router) == "/health"


def test_every_server_behind_the_router_has_its_role_and_url(pair: Cluster) -> None:
    found = layout.list_backends(pair)
    roles = [(r.group, r.role) for r in found]
    assert roles == [("prefill", Role.PREFILL)] * 4 + [("decode", Role.DECODE)] * 8
    first, last = found[0], found[-1]
    assert (first.rank, first.node, first.url) == ("rank/prefill/0", "p0", "http://10.0.0.1:6600")
    assert (last.rank, last.node, last.url) == ("rank/decode/7", "d3", "http://10.0.0.8:6601")
    assert last.nodes == ("d0", "d1", "d2", "d3")
    assert layout.get_router_url(pair) == "http://10.0.0.1:8000"


def test_a_headless_group_has_one_backend() -> None:
    one = Cluster.model_validate(
        {
            "cluster": "c",
            "nodes": {"a": {"address": "10.0.0.1"}, "b": {"address": "10.0.0.2"}},
            "groups": {"g": {"model": "m", "ranks": {"b": 2, "a": 2}, "mode": "headless", "args": TLS}},
            "router": {"node": "a", "kind": "vllm-router"},
        }
    )
    nodes = ("b", "a")
    assert layout.list_backends(one) == (
        Backend("rank/g/0", "g", "b", Role.REGULAR, "https://10.0.0.2:6600/x", nodes),
    )
    assert layout.list_backends(one.model_copy(update={"router": None})) == ()
    assert layout.get_router_url(one.model_copy(update={"router": None})) == ""


def test_a_node_may_have_its_own_directories_and_interface() -> None:
    demo = load_cluster(EXAMPLES / "local-demo.yaml")
    assert layout.get_node_directories(demo, "n0").etcd_data_dir == EXAMPLES / "state" / "etcd"
    node = demo.nodes["n0"].model_validate(
        {
            "address": "127.0.0.2",
            "state_dir": "/s",
            "run_dir": "/r",
            "log_dir": "/l",
            "api": {"listen": "127.0.0.2:1"},
        }
    )
    other = demo.model_copy(update={"nodes": {"n0": demo.nodes["n0"], "n1": node}})
    assert layout.get_node_directories(other, "n1") == layout.NodeDirectories(
        Path("/s"), Path("/r"), Path("/l"), Path("/s/etcd")
    )
    assert layout.get_api_settings(other, "n1").listen == "127.0.0.2:1"
    assert layout.get_api_settings(other, "n0").listen == demo.api.listen


def test_the_fixed_ports_of_a_node(pair: Cluster) -> None:
    uses = {use.what: (use.first, use.last) for use in list_node_ports(pair, "d1")}
    assert uses == {
        "the datasystem worker": (18481, 18481),
        "group decode": (6600, 6601),
        "Mooncake of decode": (30108, 30115),
        "HCCL of decode": (60000, 60007),
        "yrnode's HTTP interface": (8470, 8470),
        "yrnode's peer API": (8471, 8471),
    }
    assert {use.what for use in list_node_ports(pair, "p0")} >= {
        "the router",
        "etcd's client port",
        "the rpc port of prefill",
    }


@given(
    counts=st.lists(st.integers(0, 4), min_size=1, max_size=6).filter(any),
    width=st.integers(1, 4),
    mode=st.sampled_from(["external", "headless"]),
)
def test_ranks_devices_and_ports_are_assigned_once_without_gaps(counts: list[int], width: int, mode: str) -> None:
    some = group(ranks={f"n{at}": n for at, n in enumerate(counts)}, tensor_parallel=width, mode=mode, port=7000)
    servers = layout.list_group_servers("g", some)
    numbers = [server.first_rank + at for server in servers for at in range(server.rank_count)]
    assert numbers == list(range(layout.get_data_parallel_size(some))) == list(range(sum(counts)))
    assert len({server.name for server in servers}) == len(servers)
    for node in some.ranks:
        here = layout.list_group_servers("g", some, node)
        devices = [device for server in here for device in server.devices]
        assert devices == list(range(some.ranks[node] * width))
        ports = [server.port for server in here if server.port is not None]
        assert ports == list(range(7000, 7000 + len(ports)))
    assert sum(server.port is not None for server in servers) == (sum(counts) if mode == "external" else 1)
    assert servers[0].node == layout.get_head_node(some)


# HCCL's ports: a possible overlap is only a warning, and the digest depends on the order of the groups.


HEAD = "cluster: demo\nnodes: {n0: {address: 10.0.0.1}}\n"
ONE = "groups: {serve: {ranks: {n0: 2}, model: m, tensor_parallel: 2, port: PORT, ENV}}\n"
A = "  a: {ranks: {n0: 1}, model: m, tensor_parallel: 2}\n"
B = "  b: {ranks: {n0: 1}, model: m, tensor_parallel: 2, port: 7000, devices: {n0: [2, 3]}}\n"


def cluster(text: str, tmp_path: Path) -> Cluster:
    path = tmp_path / "c.yaml"
    path.write_text(HEAD + text)
    return load_cluster(path)


def one(tmp_path: Path, port: int, env: str = "") -> Cluster:
    return cluster(ONE.replace("PORT", str(port)).replace("ENV", env), tmp_path)


def test_the_default_range_of_hccl_is_only_a_warning(tmp_path: Path) -> None:
    near = one(tmp_path, 60003)
    expected = (60000, 60003, ANY, ("groups", "serve"), True, True, "serve")
    assert astuple(find_hccl_ports(near, "serve", "n0")) == expected
    assert [(first.what, use.what, port) for first, use, port in find_possible_overlaps(near, "n0")] == [
        ("HCCL of serve", "group serve", 60003)
    ]
    (found,) = check.evaluate_hccl_ports(near, "n0")
    assert (found.severity, found.blocks_start) == ("warning", False)
    assert found.message == "HCCL of serve and group serve (groups.serve.port) may both take port 60003"
    assert found.advice == "set a different port, or HCCL_IF_BASE_PORT under groups.serve.env"
    (good,) = check.evaluate_hccl_ports(one(tmp_path, 60004), "n0")
    assert good.severity == "good"
    # The highest device number matters, not the number of devices.
    high = one(tmp_path, 60007, "devices: {n0: [4, 5, 6, 7]}")
    assert check.evaluate_hccl_ports(high, "n0")[0].severity == "warning"


@pytest.mark.parametrize(("ranks", "severity"), [("01", "good"), ("0", "warning")])
def test_ranks_with_their_own_base_port_do_not_use_the_default_range(tmp_path: Path, ranks, severity) -> None:
    own = ", ".join(f"{rank}: {{env: {{HCCL_IF_BASE_PORT: 5{rank}000}}}}" for rank in ranks)
    (found,) = check.evaluate_hccl_ports(one(tmp_path, 60003, f"per_rank: {{{own}}}"), "n0")
    assert found.severity == severity


def test_the_same_base_port_for_two_groups_is_a_warning(tmp_path: Path) -> None:
    both = cluster(f"groups:\n{A}{B}env: {{HCCL_IF_BASE_PORT: 50000}}\n", tmp_path)
    (found,) = check.evaluate_hccl_ports(both, "n0")
    assert (found.severity, found.blocks_start) == ("warning", False)
    assert found.message == "HCCL of a and HCCL of b (env.HCCL_IF_BASE_PORT) may both take port 50000"
    assert found.advice == "set a separate HCCL_IF_BASE_PORT for each group"


def test_the_digest_depends_on_the_order_of_groups_that_share_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, turned = cluster(f"groups:\n{A}{B}", tmp_path), cluster(f"groups:\n{B}{A}", tmp_path)
    assert compute_group_digest(shared, "a") != compute_group_digest(turned, "a")
    alone = one(tmp_path, 7000)
    before = compute_group_digest(alone, "serve"), compute_group_digest(shared, "a")
    monkeypatch.setattr(hccl, "get_derived_base", lambda *_: None)
    # A group that shares no node has a digest without this port.
    assert compute_group_digest(alone, "serve") == before[0]
    assert compute_group_digest(shared, "a") == compute_group_digest(turned, "a") != before[1]
