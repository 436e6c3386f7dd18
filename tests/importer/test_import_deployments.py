"""Each kind of deployment imports with exit code 0, and its file renders the processes that are written here.

tests/scenarios/ranks/test_imported_servers_are_supervised.py runs the kinds `check-*` and `pool-service`.
"""

import json
import os
import shlex

import pytest

from tests.support.deployments import KINDS, import_deployment, run_command
from yrnode.config.layout import list_router_groups
from yrnode.config.load import load_cluster

DP = "--data-parallel"
HEAD = f"{DP}-address 192.0.2.21 {DP}-rpc-port 14000"
PROXY = "python /srv/tools/load_balance_proxy_server_example.py --host 127.0.0.1 --port 7000 --max-retries 1"
ONE_PAIR = "--prefiller-hosts 192.0.2.21 --prefiller-ports 7301 --decoder-hosts 192.0.2.22 --decoder-ports 7401"
TWO_NODES = "--tensor-parallel-size 4 --pipeline-parallel-size 2"
MASTER = "--nnodes 2 --master-addr 192.0.2.21 --master-port 27301"
CHOSEN_AT_START = f"{DP}-rpc-port chosen"


def build_mooncake(role, port, prefill=(1, 1), decode=(1, 1), name="MooncakeConnectorV1"):
    sizes = {side: {"dp_size": dp, "tp_size": tp} for side, (dp, tp) in (("prefill", prefill), ("decode", decode))}
    return {"kv_connector": name, "kv_role": f"kv_{role}", "kv_port": port, "kv_connector_extra_config": sizes}


def format_kv(config):
    return f"--kv-transfer-config '{json.dumps(config)}'"


def format_encoder(role):
    config = {"ec_connector": "ECExampleConnector", "ec_role": f"ec_{role}"}
    config["ec_connector_extra_config"] = {"shared_storage_path": "/srv/ec"}
    return f"--ec-transfer-config '{json.dumps(config)}'"


UCM = {"kv_connector": "UCMConnector", "kv_role": "kv_both"}
MIXED = {
    "kv_connector": "MultiConnector",
    "kv_role": "kv_producer",
    "kv_connector_extra_config": {
        "connectors": [
            build_mooncake("producer", 25100),
            UCM | {"kv_connector_extra_config": {"UCM_CONFIG_FILE": "/srv/etc/cache.yaml"}},
        ]
    },
}
STORE = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "mooncake"},
}
LAYERWISE = {"prefill": (1, 2), "decode": (1, 2), "name": "MooncakeLayerwiseConnector"}
TWO_TO_FOUR = {"prefill": (1, 2), "decode": (1, 4)}

# Each process is "NODE NPUS [VARIABLE=VALUE] COMMAND". NODE is the end of the address, and "-" means no NPUs.
EXPECTED = {
    "api-server-count": [
        f"21 0,1,2,3,4,5 vllm serve /srv/w/heron-moe --port 7301 --tensor-parallel-size 2 {DP}-size 3 "
        f"{DP}-size-local 3 --api-server-count 3 {DP}-address 192.0.2.21 {CHOSEN_AT_START}"
    ],
    "check-encoder": [f"21 0 vllm serve /srv/w/owl-vl --port 7301 {format_encoder('producer')}"],
    "check-listen-address": ["21 0 vllm serve /srv/w/wren-3b --port 7301 --host 127.0.0.1"],
    "check-no-stats": ["21 0 vllm serve /srv/w/wren-3b --port 7301 --disable-log-stats"],
    "check-pooling": ["21 0 vllm serve /srv/w/finch-embed --port 7301 --runner pooling"],
    "check-sleep": ["21 0 VLLM_SERVER_DEV_MODE=1 vllm serve /srv/w/wren-3b --port 7301 --enable-sleep-mode"],
    "config-file": [
        "21 0,1,2,3 vllm serve /srv/w/heron --port 7301 --tensor-parallel-size 4 --served-model-name heron "
        "--config /srv/etc/heron.yaml"
    ],
    "default-port": ["21 2 vllm serve /srv/w/wren-3b --port 8000 --max-model-len 6000"],
    "hybrid-balancing": [
        f"{node} 0,1 vllm serve /srv/w/heron-moe --port 7301 {DP}-size 4 {DP}-size-local 2 {DP}-start-rank {rank} "
        f"{HEAD} --api-server-count 1 {DP}-hybrid-lb"
        for node, rank in ((21, 0), (22, 2))
    ],
    "layerwise-proxy": [
        "21 0,1 vllm serve /srv/w/heron --port 7001 --tensor-parallel-size 2 "
        + format_kv(build_mooncake("producer", 25100, **LAYERWISE)),
        "21 - python /srv/tools/load_balance_proxy_layerwise_server_example.py --host 192.0.2.21 --port 7002 "
        "--max-retries 1 "
        "--prefiller-hosts 192.0.2.21 --prefiller-ports 7001 --decoder-hosts 192.0.2.22 --decoder-ports 7002",
        "22 2,3 vllm serve /srv/w/heron --port 7002 --tensor-parallel-size 2 "
        + format_kv(build_mooncake("consumer", 25200, **LAYERWISE)),
    ],
    "mixed-roles": [
        f"21 0 vllm serve /srv/w/heron --port 7301 {format_kv(MIXED)}",
        f"21 - {PROXY} {ONE_PAIR} --waiting-retry-interval 1",
        f"22 0 vllm serve /srv/w/heron --port 7401 {format_kv(build_mooncake('consumer', 25200))}",
    ],
    "model-name-slash": ["21 0 vllm serve /srv/w/wren-3b/ --port 7301"],
    "module-launch": ["21 0,1 vllm serve /srv/w/wren-3b --port 7301 --tensor-parallel-size 2"],
    "other-proxy": [
        f"21 0 vllm serve /srv/w/owl-vl --port 7301 {format_encoder('producer')}",
        f"21 7 vllm serve /srv/w/owl-vl --port 7309 {format_encoder('consumer')}",
        "21 - python /srv/tools/disagg_epd_proxy.py --host 192.0.2.21 --port 7300 "
        "--encode-servers-urls http://192.0.2.21:7301 --decode-servers-urls http://192.0.2.21:7309",
    ],
    "own-launcher": [
        f"21 0 vllm serve /srv/w/heron-moe --port 7301 {DP}-size 2 {DP}-rank 0 {HEAD}",
        f"21 1 vllm serve /srv/w/heron-moe --port 7302 {DP}-size 2 {DP}-rank 1 {HEAD}",
    ],
    "per-rank-values": [
        f"21 {rank} vllm serve /srv/w/heron-moe --port {port} {DP}-size 2 {DP}-rank {rank} {HEAD} "
        + format_kv(build_mooncake("producer", kv_port, (2, 1), (2, 1)))
        for rank, port, kv_port in ((0, 7301, 25100), (1, 7302, 25108))
    ],
    "pool-service": [
        "21 - mooncake_master --port 51234",
        f"21 0 MOONCAKE_CONFIG_PATH=/srv/etc/pool.json vllm serve /srv/w/wren-3b --port 7301 {format_kv(STORE)}",
    ],
    "rank-across-nodes": [
        f"21 0,1,2,3 vllm serve /srv/w/heron {TWO_NODES} {MASTER} --node-rank 0 --port 7301",
        f"22 0,1,2,3 vllm serve /srv/w/heron {TWO_NODES} {MASTER} --node-rank 1 --headless",
    ],
    "ray": [
        "21 0,1,2,3 ray start --block --head --port 6400 --node-ip-address 192.0.2.21",
        f"21 0,1,2,3 vllm serve /srv/w/heron --port 7301 {TWO_NODES} --distributed-executor-backend ray",
        "22 0,1,2,3 ray start --block --address 192.0.2.21:6400 --node-ip-address 192.0.2.22",
    ],
    "roles-from-proxy": [
        f"21 0 vllm serve /srv/w/heron --port 7301 {format_kv(UCM)}",
        f"21 - {PROXY} {ONE_PAIR} --waiting-retry-interval 1",
        f"22 0 vllm serve /srv/w/heron --port 7401 {format_kv(UCM)}",
    ],
    "several-groups": [
        "21 0,1 vllm serve /srv/w/heron --port 7301 --tensor-parallel-size 2 "
        + format_kv(build_mooncake("producer", 25100, **TWO_TO_FOUR)),
        f"21 - {PROXY} --prefiller-hosts 192.0.2.21 192.0.2.22 --prefiller-ports 7301 7301 "
        "--decoder-hosts 192.0.2.23 --decoder-ports 7401 --waiting-retry-interval 1",
        "22 0,1 vllm serve /srv/w/heron --port 7301 --tensor-parallel-size 2 "
        + format_kv(build_mooncake("producer", 25200, **TWO_TO_FOUR)),
        "23 0,1,2,3 vllm serve /srv/w/heron --port 7401 --tensor-parallel-size 4 "
        + format_kv(build_mooncake("consumer", 25300, **TWO_TO_FOUR)),
    ],
    "twin-groups": [
        f"{node} 0,1 vllm serve /srv/w/heron-moe --port 7301 {DP}-size 2 {DP}-size-local 2 --api-server-count 1 "
        f"{DP}-address 192.0.2.{node} {CHOSEN_AT_START}"
        for node in (21, 22)
    ],
}
GROUP_COUNTS = dict.fromkeys(("layerwise-proxy", "mixed-roles", "other-proxy", "roles-from-proxy", "twin-groups"), 2)
GROUP_COUNTS["several-groups"] = 3
"""A group restarts as a whole, and alone. The other kinds have one."""
ADDED_FLAGS = {
    "--host": ["0.0.0.0"],
    "--tensor-parallel-size": ["1"],
    "--shutdown-timeout": ["10"],
    "--enable-server-load-tracking": [],
    "--enable-mfu-metrics": [],
}


def parse_json(text):
    """Without the keys that yrnode adds to a connector. vLLM accepts a port as text."""

    def normalize(table):
        kept = {k: v for k, v in table.items() if k != "lookup_rpc_port" and (k, v) != ("use_ascend_direct", False)}
        return kept | ({"kv_port": int(kept["kv_port"])} if "kv_port" in kept else {})

    return json.loads(text, object_hook=normalize)


def parse_command(words):
    program = os.path.basename(words[0])
    flags = {"program": ["python" if program.startswith("python") else program]}
    values = flags["program"]
    for word in words[1:]:
        if word.startswith("--"):
            assert word not in flags
            values = flags[word] = []
        else:
            values.append(parse_json(word) if word[0] == "{" else "chosen" if word[0] == "<" else word)
    return {name: given for name, given in flags.items() if program != "vllm" or ADDED_FLAGS.get(name) != given}


def test_each_kind_has_its_processes():
    assert list(EXPECTED) == KINDS


@pytest.mark.parametrize("kind", KINDS)
def test_the_file_starts_the_processes_of_the_scripts(kind, tmp_path):
    file = import_deployment(kind, tmp_path)
    cluster = load_cluster(file)
    rendered = [
        (cluster.nodes[node["node"]].address, component)
        for node in run_command("render", "--all", "--config", file)
        for component in node["components"]
        if component["name"] not in ("etcd", "relay")
    ]
    assert len(rendered) == len(EXPECTED[kind])
    for (address, component), line in zip(rendered, EXPECTED[kind], strict=True):
        node, devices, *words = shlex.split(line.replace("/srv/etc/", f"{tmp_path}/{kind}/192.0.2.21/"))
        env = dict([words.pop(0).split("=")] if "=" in words[0] else [])
        env |= {} if devices == "-" else {"ASCEND_RT_VISIBLE_DEVICES": devices, "HCCL_IF_IP": address}
        assert (address, parse_command(component["argv"])) == (f"192.0.2.{node}", parse_command(words))
        assert {name: component["env"].get(name) for name in env} == env
    assert len(cluster.groups) == GROUP_COUNTS.get(kind, 1)
    assert cluster.router is None or set(list_router_groups(cluster)) == cluster.groups.keys()


def test_the_layerwise_proxy_gets_no_calls_that_it_lacks(tmp_path):
    assert load_cluster(import_deployment("layerwise-proxy", tmp_path)).router.kind == "layerwise-proxy"


def test_an_unknown_proxy_is_a_command(tmp_path):
    assert load_cluster(import_deployment("other-proxy", tmp_path)).router.kind == "command"


def test_ray_restarts_with_its_group(tmp_path):
    cluster = load_cluster(import_deployment("ray", tmp_path))
    assert [service.part_of for service in cluster.services.values()] == [*cluster.groups] * 2
