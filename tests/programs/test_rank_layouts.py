"""The commands, ports, NPUs and checks of ranks on several nodes, of hybrid servers and of single ranks."""

import json

import pytest

from tests.programs.conftest import by_name, flags
from yrnode.config import layout
from yrnode.config.ports import list_group_port_usages
from yrnode.model.errors import UsageError
from yrnode.node.coordination.node_prober import list_group_ports
from yrnode.programs.rollout_targets import select_revision_settings
from yrnode.programs.vllm.client.completion import create_server
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group

TWO = {"n0": 1, "n1": 1}
FOUR = {"n0": 1, "n1": 1, "n2": 1, "n3": 1}
SPLIT = {"ranks": TWO, "nodes_per_rank": 2, "tensor_parallel": 4, "args": {"pipeline-parallel-size": 2}}
RAY = SPLIT | {"args": {"pipeline-parallel-size": 2, "distributed-executor-backend": "ray"}, "env": {"A": "b"}}
RAY_SERVICES = {
    "head": {"argv": ["ray", "start", "--head"], "nodes": ["n0"], "part_of": "serve"},
    "member": {"argv": ["ray", "start", "--address=<head_address>:6400"], "nodes": ["n1"], "part_of": "serve"},
}
HYBRID = {"ranks": {"n0": 2, "n1": 2}, "mode": "hybrid", "rpc_port": 14000}
METRICS_DIR = "PROMETHEUS_MULTIPROC_DIR"
DEFAULT_FLAGS = ("host", "shutdown-timeout", "enable-server-load-tracking", "enable-mfu-metrics")


def write_file(group, **keys):
    nodes = {f"n{i}": {"address": f"192.0.2.2{i + 1}", "nic": "eth0"} for i in range(4)}
    groups = {"serve": {"model": "/m", "port": 7301, **group}, **keys.pop("groups", {})}
    return json.dumps({"cluster": "c", "datasystem": False, "nodes": nodes, "groups": groups, **keys}, indent=1)


@pytest.fixture
def render(create_host):
    def build_specs(group, **keys):
        hosts = (create_host(write_file(group, **keys), f"n{i}") for i in range(4))
        return {name: spec for host in hosts for name, spec in by_name(host).items() if spec.group}

    return build_specs


def select_flags(spec):
    return {flag: value for flag, value in flags(spec.argv).items() if flag not in DEFAULT_FLAGS}


def get_params(spec, check):
    return next(found.params for found in spec.checks if found.name == check)


def test_a_rank_on_two_nodes(render):
    specs = render(SPLIT | {"args": SPLIT["args"] | {"master-port": 27301}})
    both = {"tensor-parallel-size": "4", "pipeline-parallel-size": "2", "nnodes": "2"}
    both |= {"master-addr": "192.0.2.21", "master-port": "27301"}
    assert {name: select_flags(spec) for name, spec in specs.items()} == {
        "rank/serve/0": both | {"node-rank": "0", "port": "7301"},
        "rank/serve/0.1": both | {"node-rank": "1", "headless": ""},
    }
    first, second = specs.values()
    assert first.env["ASCEND_RT_VISIBLE_DEVICES"] == second.env["ASCEND_RT_VISIBLE_DEVICES"] == "0,1,2,3"
    assert [[port.port for port in spec.required_ports] for spec in specs.values()] == [[7301, 27301], []]
    assert second.url == first.url
    assert [check.name for check in second.checks] == [
        "process",
        "processes",
        "health",
        "engine",
        "plugins",
        "canary",
    ]
    # The other half may be the one that computes.
    assert not get_params(first, "engine")["alone"]


@pytest.mark.parametrize(
    ("mode", "rank_flag", "ports", "urls"),
    [
        ("external", "data-parallel-rank", ["7301", None, "7301", None], [21, 21, 23, 23]),
        ("headless", "data-parallel-start-rank", ["7301", None, None, None], [21, 21, 21, 21]),
    ],
)
def test_split_ranks_with_data_parallelism(render, mode, rank_flag, ports, urls):
    specs = render(SPLIT | {"ranks": FOUR, "mode": mode})
    assert list(specs) == ["rank/serve/0", "rank/serve/0.1", "rank/serve/1", "rank/serve/1.1"]
    found = [flags(spec.argv) for spec in specs.values()]
    assert {(f["nnodes"], f["data-parallel-size"], f["master-addr"]) for f in found} == {("4", "2", "192.0.2.21")}
    assert [f["node-rank"] for f in found] == ["0", "1", "2", "3"]
    assert [f.get(rank_flag, "0") for f in found] == ["0", "0", "1", "1"]
    assert [f.get("port") for f in found] == ports
    assert ["headless" in f for f in found] == [port is None for port in ports]
    assert [spec.url for spec in specs.values()] == [f"http://192.0.2.{host}:7301" for host in urls]


def test_ray_runs_the_other_part_with_the_variables_and_npus_of_the_rank(render, create_host):
    specs = render(RAY, services=RAY_SERVICES)
    assert set(specs) == {"service/serve/head", "rank/serve/0", "service/serve/member"}
    rank, member = specs["rank/serve/0"], specs["service/serve/member"]
    assert not {"nnodes", "node-rank", "master-addr"} & flags(rank.argv).keys()
    assert member.argv[-1] == "--address=192.0.2.21:6400"
    expected = {"HCCL_IF_IP": "192.0.2.22", "GLOO_SOCKET_IFNAME": "eth0", "A": "b"}
    assert (expected | {"ASCEND_RT_VISIBLE_DEVICES": "0,1,2,3"}).items() <= member.env.items()
    assert list(member.device_shares) == list(rank.device_shares) == [0, 1, 2, 3]
    assert rank.has_part(specs["service/serve/head"])
    assert "serve" in list_group_ports(create_host(write_file(RAY, services=RAY_SERVICES)).cluster, "n1")


def test_a_service_of_a_group_rolls_out_with_it(create_host):
    def compute_digests(services):
        cluster = create_host(write_file(RAY, services=services)).cluster
        return select_revision_settings(cluster, tuple(cluster.nodes), 0).compute_digests()

    before = compute_digests(RAY_SERVICES)
    after = compute_digests(RAY_SERVICES | {"head": RAY_SERVICES["head"] | {"env": {"B": "c"}}})
    assert [target for target in before | after if before.get(target) != after.get(target)] == ["serve"]


def test_hybrid_servers_answer_for_their_own_ranks(render):
    specs = render(HYBRID)
    both = {"tensor-parallel-size": "1", "port": "7301", "api-server-count": "1", "data-parallel-hybrid-lb": ""}
    both |= {"data-parallel-size": "4", "data-parallel-size-local": "2"}
    both |= {"data-parallel-address": "192.0.2.21", "data-parallel-rpc-port": "14000"}
    assert {name: select_flags(spec) for name, spec in specs.items()} == {
        "rank/serve/0": both | {"data-parallel-start-rank": "0"},
        "rank/serve/2": both | {"data-parallel-start-rank": "2"},
    }
    canary = get_params(specs["rank/serve/2"], "canary")
    engines = [create_server({**canary, "rank": rank}) for rank in canary["ranks"]]
    assert [(e.headers["X-data-parallel-rank"], e.ranks) for e in engines] == [("0", (2,)), ("1", (3,))]


@pytest.mark.parametrize(
    ("group", "count", "flag", "has_one"),
    [
        ({"ranks": {"n0": 3}, "mode": "headless"}, None, "1", True),
        ({"ranks": {"n0": 3}, "mode": "headless"}, False, None, False),
        ({"ranks": {"n0": 1}, "mode": "headless"}, False, None, True),
        (HYBRID, False, None, False),
        (HYBRID | {"ranks": TWO}, False, None, True),
        ({"ranks": TWO}, 2, "2", False),
    ],
)
def test_only_a_single_api_server_counts_the_load(render, group, count, flag, has_one):
    spec = render(group | {"args": {} if count is None else {"api-server-count": count}})["rank/serve/0"]
    assert flags(spec.argv).get("api-server-count") == flag
    assert (get_params(spec, "progress")["load"], METRICS_DIR not in spec.env) == (has_one, has_one)


def test_the_directory_for_shared_metrics_is_removed_and_yields_to_the_file(render):
    group = {"ranks": TWO, "args": {"api-server-count": 2}}
    spec = render(group)["rank/serve/0"]
    assert spec.env[METRICS_DIR] in map(str, spec.stale_paths)
    assert METRICS_DIR not in render(group | {"unset": [METRICS_DIR]})["rank/serve/0"].env
    assert render(group | {"env": {METRICS_DIR: "/own"}})["rank/serve/0"].env[METRICS_DIR] == "/own"


def test_the_settings_of_a_rank_override_those_of_its_node_and_group(render, create_host):
    own = {"args": {"seed": 3, "max-model-len": False, "served-model-name": "x"}, "env": {"A": "rank"}, "port": 7400}
    group = {"ranks": {"n0": 3}, "args": {"seed": 1, "max-model-len": 9}, "per_rank": {"1": own}}
    group["nodes"] = {"n0": {"args": {"seed": 2}, "env": {"A": "node"}}}
    specs = render(group).values()
    found = [(f["port"], f["seed"], f.get("max-model-len")) for f in (flags(spec.argv) for spec in specs)]
    assert found == [("7301", "2", "9"), ("7400", "3", None), ("7303", "2", "9")]
    assert [spec.env["A"] for spec in specs] == ["node", "rank", "node"]
    assert [get_params(spec, "canary")["model"] for spec in specs] == ["/m", "x", "/m"]
    cluster = create_host(write_file(group)).cluster
    assert [backend.url[-4:] for backend in layout.list_group_backends(cluster, "serve")] == ["7301", "7400", "7303"]
    assert [use.first for use in list_group_port_usages(cluster, "serve", "n0")] == [7301, 7400, 7303]


def test_a_role_in_the_flags_of_one_rank_protects_the_group_from_prompts(create_host):
    own = {"args": {"kv-transfer-config": {"kv_connector": "MooncakeConnectorV1", "kv_role": "kv_consumer"}}}
    host = create_host(write_file({"ranks": {"n0": 2}, "per_rank": {"1": own}}))
    assert is_decode_group(host.cluster.groups["serve"])


def test_a_last_slash_stays_in_the_name_of_the_model(render):
    spec = render({"ranks": {"n0": 1}, "model": "/srv/w/wren-3b/"})["rank/serve/0"]
    assert spec.arguments[1] == get_params(spec, "canary")["model"] == "/srv/w/wren-3b/"


OTHER = {"other": SPLIT | {"model": "/m", "devices": {"n0": [4, 5, 6, 7], "n1": [4, 5, 6, 7]}}}


@pytest.mark.parametrize(
    ("group", "keys", "problem"),
    [
        (SPLIT | {"ranks": {"n0": 1}}, {}, "nodes_per_rank: the number of nodes in ranks is 1; name 2 nodes"),
        (SPLIT | {"ranks": {"n0": 2}}, {}, "ranks.n0: with nodes_per_rank, a node runs one part"),
        (SPLIT | {"tensor_parallel": 3, "args": {}}, {}, "is 3, which 2 nodes cannot share equally"),
        (SPLIT | {"devices": {"n1": [0, 1]}}, {}, "devices.n1: it lists 2"),
        (SPLIT | {"mode": "hybrid"}, {}, "mode: with nodes_per_rank"),
        (SPLIT | {"args": {"nnodes": 2}}, {}, "args.nnodes: it is derived from nodes_per_rank"),
        (SPLIT | {"args": {"enable-fault-tolerance": True}}, {}, "cannot recover a rank on several nodes"),
        (SPLIT | {"nodes": {"n0": {"args": {"distributed-executor-backend": "ray"}}}}, {}, "all parts of a rank"),
        (SPLIT, {"groups": OTHER}, "other.args.master-port: port 29501 of n0 is used by the master port of serve"),
        (RAY, {}, "Ray must run on n0"),
        (RAY, {"services": {"head": RAY_SERVICES["head"]}}, "Ray must run on n1"),
        (SPLIT, {"services": {"x": RAY_SERVICES["head"] | {"part_of": "serv"}}}, "there is no group serv"),
        (SPLIT, {"services": {"x": RAY_SERVICES["head"] | {"nodes": ["n2"]}}}, "n2 has no rank of serve"),
        (SPLIT, {"services": {"x": RAY_SERVICES["head"] | {"needed_by": ["serve"]}}}, "x.needed_by: as a part"),
        (SPLIT, {"services": {"x": {"argv": ["x", "<head_address>"], "nodes": ["n0"]}}}, "set part_of"),
        (HYBRID | {"args": {"data-parallel-hybrid-lb": True}}, {}, "set mode: hybrid, and remove it"),
        (HYBRID | {"per_rank": {"3": {}}}, {}, "per_rank.3: with mode: hybrid, it shares the server of rank 2"),
        ({"ranks": TWO, "per_rank": {"2": {}}}, {}, "per_rank.2: there is no rank 2; the last one is 1"),
        ({"ranks": TWO, "per_rank": {"n1": {}}}, {}, '"n1" is not a rank number'),
        ({"ranks": TWO, "per_rank": {"1": {"args": {"port": 1}}}}, {}, "per_rank.1.args.port: it has its own key"),
        ({"ranks": TWO, "mode": "headless", "per_rank": {"1": {"port": 1}}}, {}, "rank 1 is headless"),
        ({"ranks": {"n0": 2}, "per_rank": {"1": {"port": 7301}}}, {}, "per_rank.1.port: port 7301 of n0 is used"),
    ],
)
def test_a_contradiction_is_one_line(create_host, group, keys, problem):
    with pytest.raises(UsageError) as raised:
        create_host(write_file(group, **keys))
    (line,) = str(raised.value).splitlines()
    assert problem in line
