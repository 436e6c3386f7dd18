"""Which groups, routers and services the importer makes of the commands. Exit code 0 includes its own comparison."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from yrnode.cli.main import main
from yrnode.config.load import parse_cluster_file
from yrnode.config.yaml import parse_yaml
from yrnode.importer.cluster_file import import_scripts

A, B, C, D = (f"10.1.0.{number}" for number in range(1, 5))
SAMPLE = "python /x/load_balance_proxy_server_example.py"
NPUS = "ASCEND_RT_VISIBLE_DEVICES"
Import = Callable[..., dict[str, Any]]


@pytest.fixture
def convert(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Import:
    """Return the values of the file. `note`: part of a note that needs the operator; without it, there is none."""
    monkeypatch.chdir(tmp_path)

    def run(files: dict[str, str], note: str = "") -> dict[str, Any]:
        for name, text in files.items():
            Path(name).parent.mkdir(exist_ok=True)
            Path(name).write_text(text + "\n")
        code = main(["import", *(name for name in files if name.endswith(".sh"))])
        out, err = capsys.readouterr()
        assert (code, note in err) == (1 if note else 0, True), err + out
        return {**parse_yaml(out.encode(), "cluster.yaml").data, "text": out}

    return run


def mooncake(role: str, port: int, prefill_ranks: int = 1, **more: object) -> str:
    sizes = {"prefill": {"dp_size": prefill_ranks, "tp_size": 1}, "decode": {"dp_size": 1, "tp_size": 1}}
    config = {"kv_connector": "MooncakeConnectorV1", "kv_role": f"kv_{role}", "kv_port": port, **more}
    return f"--kv-transfer-config '{json.dumps({**config, 'kv_connector_extra_config': sizes})}'"


def select(table: dict[str, Any], expected: dict[str, Any]) -> dict[str, Any]:
    return {key: table.get(key) for key in expected}


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("vllm serve /m", {"port": 8000, "args": None}),
        ("vllm serve /m -dp 4", {"args": {"api-server-count": 4}}),
        ("vllm serve /m -dp 4 -asc 1", {"args": None}),
        ("vllm serve /m -dp 4 --enable-elastic-ep", {"args": {"enable-elastic-ep": True}}),
        ("python3 -m vllm.entrypoints.openai.api_server --model /m -dp 2", {"model": "/m", "args": None}),
        ("vllm serve --port 81 /m", {"model": "/m", "port": 81}),
        ("vllm serve --port=81 /m", {"model": "/m", "port": 81}),
        ("vllm serve /m --tensor-parallel 2", {"tensor_parallel": 2, "args": None}),
        ("vllm serve /m --seed 1 --seed 2", {"args": {"seed": 2}}),
        ("vllm serve /m -O3 -cc.mode=1", {"args": {"optimization-level": 3, "compilation-config.mode": 1}}),
        (f"{NPUS}=4,5,6 vllm serve /m -tp 2", {"devices": {"n0": [4, 5]}, "env": {NPUS: "4,5,6"}}),
    ],
)
def test_one_server(convert: Import, command: str, expected: dict[str, Any]) -> None:
    file = convert({f"{A}/run.sh": command})
    assert select(file["groups"]["serve"], expected) == expected
    assert (file["nodes"], file["datasystem"]) == ({"n0": {"address": A}}, False)


def test_the_module_names_the_environment_of_vllm(convert: Import) -> None:
    file = convert({f"{A}/run.sh": "/opt/env/bin/python -m vllm.entrypoints.openai.api_server --model /m"})
    assert file["bin"] == {"vllm": "/opt/env/bin/vllm"}


def test_the_datasystem_stays_if_a_connector_uses_it(convert: Import) -> None:
    extra = {"backend": "yuanrong"}
    config = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    file = convert({f"{A}/run.sh": f"vllm serve /m --kv-transfer-config '{json.dumps(config)}'"})
    assert file["datasystem"] is True


def test_the_layout_comes_from_the_config_file(convert: Import, tmp_path: Path) -> None:
    config = "model: /m\ntensor_parallel_size: 2\nport: 81\nseed: 1\nserved-model-name: [a, b]"
    for path, name in (("/nowhere/c.yaml", f"{A}/c.yaml"), (f"{tmp_path}/etc/d.yaml", "etc/d.yaml")):
        group = convert({f"{A}/run.sh": f"vllm serve --config {path} --port 82", name: config})["groups"]["serve"]
        assert (group["model"], group["tensor_parallel"], group["port"]) == ("/m", 2, 82)
        assert group["args"] == {"config": path, "served-model-name": ["a", "b"]}


@pytest.mark.parametrize("files", [{}, {f"{A}/c.yaml": "a: ["}, {f"{A}/c.yaml": "- 1"}])
def test_an_unreadable_config_file_is_reported(convert: Import, files: dict[str, str]) -> None:
    convert({f"{A}/run.sh": "vllm serve /m --config /nowhere/c.yaml", **files}, note="--config /nowhere/c.yaml")


def test_ranks_without_an_address_form_a_group_on_each_node(convert: Import) -> None:
    ranks = "\n".join(f"{NPUS}={rank} vllm serve /m -dp 2 -dpn {rank} --port {81 + 9 * rank} &" for rank in (0, 1))
    groups = convert({f"{A}/run.sh": ranks, f"{B}/run.sh": ranks})["groups"]
    assert [(group["ranks"], group["per_rank"]) for group in groups.values()] == [
        ({node: 2}, {"1": {"port": 90}}) for node in ("n0", "n1")
    ]


def test_the_usual_value_is_that_of_the_group(convert: Import) -> None:
    files = {
        f"{address}/run.sh": f"export X={int(rank == 2)}\nvllm serve /m -dp 3 -dpn {rank} -dpa {A} -dpp 99"
        for rank, address in enumerate((A, B, C))
    }
    group = convert(files)["groups"]["serve"]
    assert (group["env"], group["nodes"]) == ({"X": 0}, {"n2": {"env": {"X": 1}}})


def test_hybrid_servers_keep_their_api_servers(convert: Import) -> None:
    flags = f"-dp 4 -dpl 2 -dpa {A} -dpp 99 --data-parallel-hybrid-lb"
    group = convert({f"{A}/r.sh": f"vllm serve /m {flags}", f"{B}/r.sh": f"vllm serve /m {flags} -dpr 2"})["groups"]
    assert select(group["serve"], {"mode": 0, "args": 0}) == {"mode": "hybrid", "args": {"api-server-count": 2}}


@pytest.mark.parametrize(("size", "nodes_per_rank"), [(1, 4), (2, 2), (4, None)])
def test_nnodes(convert: Import, size: int, nodes_per_rank: int | None) -> None:
    command = f"vllm serve /m -tp 4 -dp {size} --nnodes 4 --master-addr {A} --node-rank"
    files = {f"{host}/r.sh": f"{command} {at}{' --headless' * (at > 0)}" for at, host in enumerate((A, B, C, D))}
    (group,) = convert(dict(reversed(files.items())))["groups"].values()
    assert (group["ranks"], group.get("nodes_per_rank")) == ({f"n{at}": 1 for at in range(4)}, nodes_per_rank)


def test_a_missing_node_of_a_rank_is_reported(convert: Import) -> None:
    convert({f"{A}/r.sh": f"vllm serve /m -tp 4 --nnodes 2 --master-addr {A}"}, note="1 of the nodes of --nnodes")


def test_the_workers_of_ray_are_one_service(convert: Import) -> None:
    files = {f"{host}/ray.sh": f"ray start --address={A}:6379 --node-ip-address={host}" for host in (B, C)}
    files[f"{A}/run.sh"] = "ray stop\nray start --head\nvllm serve /m -tp 2 -pp 3 --distributed-executor-backend ray"
    file = convert(files)
    assert file["groups"]["serve"]["nodes_per_rank"] == 3
    assert {name: (service["nodes"], service["part_of"]) for name, service in file["services"].items()} == {
        "ray-head": (["n0"], "serve"),
        "ray-worker": (["n1", "n2"], "serve"),
    }


def test_ray_on_one_node(convert: Import) -> None:
    file = convert({f"{A}/run.sh": "ray start --head\nvllm serve /m -tp 2 --distributed-executor-backend ray"})
    assert ("nodes_per_rank" in file["groups"]["serve"], file["services"]["ray-head"]["part_of"]) == (False, "serve")


@pytest.mark.parametrize(
    ("command", "name", "check", "needed_by"),
    [
        ("mooncake_master", "mooncake-master", "http://<address>:9003/health", ["serve"]),
        # The rank has port 8000, which is also the default of the MetaService.
        ("mooncake_master -rpc_port=81 -metrics_port 8000", "mooncake-master", "tcp://<address>:81", ["serve"]),
        ("mooncake_master --config_path=/m.json", "mooncake-master", None, ["serve"]),
        ("python -c 'import x; x.MetaService.main()'", "meta-service", None, ["serve"]),
        ("MMC_META_CONFIG_PATH=/no/m.conf mmc_meta_service", "meta-service", "tcp://<address>:82", ["serve"]),
        ("MMC_META_CONFIG_PATH=/no/other.conf mmc_meta_service", "meta-service", None, ["serve"]),
        ("redis-server --bind 127.0.0.1", "redis-server", "tcp://127.0.0.1:6379", ["serve"]),
        ("python3 /x/npu_exporter.py --port 83", "npu-exporter", "tcp://<address>:83", None),
    ],
)
def test_services(convert: Import, command: str, name: str, check: str | None, needed_by: list[str] | None) -> None:
    files = {f"{A}/run.sh": "STORE=redis://127.0.0.1:6379 vllm serve /m", f"{A}/other.sh": command}
    service = convert(files | {f"{A}/m.conf": "ock.mmc.meta_service_url = tcp://10.1.0.1:82"})["services"][name]
    assert (service.get("check"), service.get("needed_by")) == (check, needed_by)


@pytest.mark.parametrize("command", ["python /x/client.py --port 8000", "vllm bench serve --port 9", "pip install x"])
def test_a_command_that_ends_is_no_service(convert: Import, command: str) -> None:
    assert "services" not in convert({f"{A}/run.sh": f"vllm serve /m &\n{command}"}, note=command)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (
            f"vllm-router --host {A} --policy random --worker-urls http://{A}:8000 http://{B}:8000",
            {"kind": "vllm-router", "port": 30000, "groups": ["serve", "serve2"], "args": {"policy": "random"}},
        ),
        (
            f"vllm-router --host {A} --vllm-pd-disaggregation --prefill http://{B}:8000 --decode http://{A}:8000",
            {"kind": "vllm-router", "prefill": "prefill", "decode": "decode"},
        ),
        (
            f"{SAMPLE} --host {A} --port 81 --prefiller-hosts {A} {B} --prefiller-ports 8000 8000 "
            f"--decoder-hosts {A} {B} --decoder-ports 8000 8000",
            {"kind": "ascend-proxy", "groups": ["serve", "serve2"], "prefill": None},
        ),
        (
            f"python /x/my.py --host {A} --port 81 --server-hosts {B} --server-ports 8000",
            {"kind": "command", "port": 81, "groups": ["serve2"], "health": "/healthcheck"},
        ),
        (
            f"/x/gateway --host {A} --port 81 --upstreams=http://{A}:8000/v1,http://{B}:8000/v1",
            {"kind": "command", "groups": ["serve", "serve2"], "health": "/health"},
        ),
    ],
)
def test_routers(convert: Import, command: str, expected: dict[str, Any]) -> None:
    file = convert({f"{A}/run.sh": "vllm serve /m", f"{B}/run.sh": "vllm serve /m", f"{A}/proxy.sh": command})
    assert select(file["router"], expected) == expected


LAYERWISE = "python /x/load_balance_proxy_layerwise_server_example.py"


@pytest.mark.parametrize(
    ("proxy", "own_port", "unused"),
    [
        (f"{SAMPLE} --port 81", 81, "script"),
        (f"{SAMPLE} --max-retries 5", 8000, "script, args"),
        (f"{LAYERWISE} --port 81", 82, ""),
        (LAYERWISE, 8002, ""),
    ],
)
def test_the_relay_is_put_in_front_of_prefill_and_decode(
    convert: Import, proxy: str, own_port: int, unused: str
) -> None:
    lists = f"--prefiller-hosts {A} --prefiller-ports 8001 --decoder-hosts {B} --decoder-ports 8002"
    files = {
        f"{A}/run.sh": f"PYTHONPATH=/own vllm serve /m --port 8001 {mooncake('producer', 37000)}",
        f"{B}/run.sh": f"vllm serve /m --port 8002 {mooncake('consumer', 37000)}",
        f"{A}/proxy.sh": f"{proxy} --host {A} {lists}",
    }
    file = convert(files)
    assert file["router"]["script"] == proxy.split()[1]
    cluster = parse_cluster_file(file["text"].encode(), "file", Path("/")).cluster
    assert cluster.router.relay is not None
    assert cluster.router.own_port == own_port
    assert import_scripts(list(files), None).next_steps[-1].partition("set kind: relay, and remove ")[2] == unused


@pytest.mark.parametrize(("key", "is_open"), [("", False), ("--api-key sesame", True)])
def test_clients_of_a_proxy_still_need_no_key(convert: Import, key: str, is_open: bool) -> None:
    lists = f"--prefiller-hosts {A} --prefiller-ports 8001 --decoder-hosts {B} --decoder-ports 8002"
    files = {
        f"{A}/run.sh": f"vllm serve /m --port 8001 {key} {mooncake('producer', 37000)}",
        f"{B}/run.sh": f"vllm serve /m --port 8002 {key} {mooncake('consumer', 37000)}",
        f"{A}/proxy.sh": f"python load_balance_proxy_server_example.py --host {A} {lists}",
    }
    router = parse_cluster_file(convert(files)["text"].encode(), "file", Path("/")).cluster.router
    assert router.is_open == is_open


def test_equal_proxies_are_one_router_and_another_one_is_a_service(convert: Import) -> None:
    lists = f"--prefiller-hosts {A} --prefiller-ports 8000 --decoder-hosts {B} --decoder-ports 8000"
    files = {f"{host}/run.sh": f"vllm serve /m &\n{SAMPLE} --host {host} --port 81 {lists}" for host in (A, B)}
    file = convert(files | {f"{C}/proxy.sh": f"{SAMPLE} --host {C} --port 82 {lists}"})
    assert file["router"]["nodes"] == ["n0", "n1"]
    assert [service["nodes"] for service in file["services"].values()] == [["n2"]]


def test_the_proxy_has_the_addresses_of_the_servers(convert: Import) -> None:
    files = {
        "p.sh": f"vllm serve /m --port 81 {mooncake('producer', 37000)}",
        "d.sh": f"vllm serve /m --port 81 {mooncake('consumer', 37000)}",
        "proxy.sh": f"{SAMPLE} --host {B} --prefiller-hosts {A} --prefiller-ports 81 "
        f"--decoder-hosts {B} --decoder-ports 81",
    }
    file = convert(files)
    assert (file["nodes"], file["router"]["node"]) == ({"p0": {"address": A}, "d0": {"address": B}}, "d0")


def test_all_on_localhost_is_one_node(convert: Import) -> None:
    files = {
        "p.sh": f"{NPUS}=0 vllm serve /m --port 81 {mooncake('producer', 37000)}",
        "d.sh": f"{NPUS}=1 vllm serve /m --port 82 {mooncake('consumer', 37100)}",
        "proxy.sh": f"{SAMPLE} --prefiller-hosts localhost --prefiller-ports 81 "
        "--decoder-hosts localhost --decoder-ports 82",
    }
    file = convert(files)
    assert file["nodes"] == {"p0": {"address": "127.0.0.1"}}
    assert file["groups"]["decode"]["args"] == {"host": "0.0.0.0"}


@pytest.mark.parametrize(
    ("flag", "has_key"),
    [
        (mooncake("producer", 37000), True),
        (mooncake("producer", 37000, prefill_ranks=2), False),
        (mooncake("producer", 37000, kv_buffer_device="npu"), True),
    ],
)
def test_mooncake_gets_its_key_if_that_gives_the_same_json(convert: Import, flag: str, has_key: bool) -> None:
    decode = f"vllm serve /m {mooncake('consumer', 37100)}"
    groups = convert({f"{A}/p.sh": f"vllm serve /m {flag}", f"{B}/d.sh": decode})["groups"]
    assert [("kv_connector" in group, group["peer"]) for group in groups.values()] == [
        (has_key, "decode"),
        (has_key, "prefill"),
    ]


@pytest.mark.parametrize("is_nested", [False, True])
def test_further_keys_of_the_json_become_extra(convert: Import, is_nested: bool) -> None:
    further = {"kv_load_failure_policy": "recompute", "enable_permute_local_kv": False}
    files = {}
    for host, role in ((A, "producer"), (B, "consumer")):
        common = {"kv_role": f"kv_{role}"}
        config = {
            "kv_connector": "AscendStoreConnector",
            **common,
            "kv_connector_extra_config": {"backend": "yuanrong"},
        }
        if is_nested:
            parts = [json.loads(mooncake(role, 37000).split("'")[1]), config]
            config = {"kv_connector": "MultiConnector", **common, "kv_connector_extra_config": {"connectors": parts}}
        files[f"{host}/run.sh"] = f"vllm serve /m --kv-transfer-config '{json.dumps(config | further)}'"
    assert [group["kv_connector"]["extra"] for group in convert(files)["groups"].values()] == [further, further]


@pytest.mark.parametrize(
    ("query", "note"),
    [
        ("ifconfig | grep -B1 10.1.0 | head -1", ""),
        ("ip -o addr | grep 10.1.0", ""),
        ("cat /etc/nic", "is not known"),
    ],
)
def test_a_search_for_the_interface_is_left_to_yrnode(convert: Import, query: str, note: str) -> None:
    file = convert({f"{A}/run.sh": f"nic=$({query})\nexport HCCL_SOCKET_IFNAME=$nic\nvllm serve /m"}, note)
    assert "IFNAME" not in file["text"]


def test_similar_groups_share_their_flags(convert: Import) -> None:
    command = "vllm serve /m --max-model-len 99 --max-num-seqs 4 --block-size 16 --enforce-eager --seed"
    file = convert({f"{host}/run.sh": f"{command} {seed}" for host, seed in ((A, 1), (B, 2), (C, 1))})
    assert file["text"].count("max-model-len") == 1
    tables = [group["args"] for group in file["groups"].values()]
    assert [(args["seed"], args["block-size"]) for args in tables] == [(1, 16), (2, 16), (1, 16)]


def test_another_command_in_the_background_may_be_a_service(convert: Import) -> None:
    file = convert({f"{A}/run.sh": "nohup /x/agent &\nvllm serve /m"}, note="imported as a service")
    assert file["services"] == {"agent": {"argv": ["/x/agent"], "nodes": ["n0"], "needed_by": ["serve"]}}


def test_the_host_of_ssh_is_not_the_node_of_the_script(convert: Import) -> None:
    file = convert({"run.sh": f"ssh {B} vllm serve /m &\nvllm serve /m"}, note="nodes.n1.address")
    assert file["nodes"]["n0"] == {"address": B}


def test_a_folder_with_the_scripts_of_several_nodes_is_no_node(convert: Import) -> None:
    file = convert({f"{A}/run_{host}.sh": f"export HCCL_IF_IP={host}\nvllm serve /m" for host in (A, B)})
    assert file["nodes"] == {"n0": {"address": A}, "n1": {"address": B}}


COORDINATOR = f"--coordinator_address {A}:31511"
WORKER = f"--worker_address {A}:31501 --shared_memory_size_mb 4096"


@pytest.mark.parametrize(
    "lines",
    [
        *(
            f"{coordinator}\ndscli start -C 0-3 -w {WORKER} {COORDINATOR}"
            for coordinator in (
                "",
                f"dscli start -c {COORDINATOR}",
                f"numactl -N 0 /opt/dscli start -t 60 --coordinator_args {COORDINATOR} --log_dir /logs",
                "dscli start -C c.json",
                "dscli start --coordinator_config_path=c.json",
                "dscli start -f ./coordinator_config.json",
                f"nohup datasystem_coordinator {COORDINATOR} &",
            )
        ),
        f"dscli start -C 0-3 --worker_args {WORKER} --coordinator-address=$COORDINATOR",
        f"dscli start --physcpubind 0-3 -a {WORKER} {COORDINATOR} --coordinator_raft_data_dir ./raft",
        f"dscli start --physcpubind 0-3 --coordinator_worker_args {WORKER} {COORDINATOR} "
        "--watch_event_dispatch_thread 2",
    ],
)
def test_yrnode_replaces_the_coordinator(convert: Import, capsys: pytest.CaptureFixture[str], lines: str) -> None:
    script = f"{A}/start.sh"
    found = convert({script: f"{lines}\nvllm serve /m"})
    assert found == convert({f"{A}/plain.sh": f"dscli start -C 0-3 -w {WORKER}\nvllm serve /m"})
    assert found["datasystem"]["shared_memory"] == "4096MB"
    main(["import", script])
    assert "yrnode starts its own coordinators" in capsys.readouterr().err


@pytest.mark.parametrize("installed", ["etcd_address", "coordinator_address"])
@pytest.mark.parametrize(
    ("flags", "port"),
    [
        (f"--etcd_address {A}:2379 --remote_h2d_device_ids 0,1", None),
        (f"--coordinator_address {A}:31600,{B}:31600 --ascend_device_ids 0,1", 31600),
    ],
)
def test_the_script_of_either_datasystem_fits_either_one(convert: Import, tmp_path, installed, flags, port) -> None:
    package = tmp_path / "env/lib/python3.11/site-packages/yr/datasystem"
    package.mkdir(parents=True)
    (package / "worker_config.json").write_text(json.dumps({installed: {}}))
    dscli = tmp_path / "env/bin/dscli"
    dscli.parent.mkdir()
    dscli.touch(0o755)
    etcd = f"etcd --advertise-client-urls http://{A}:2379"
    found = convert(
        {f"{A}/start.sh": f"{etcd}\n{dscli} start -w {WORKER} --enable_huge_tlb true {flags}\nvllm serve /m"}
    )
    assert found["bin"]["dscli"] == str(dscli)
    assert (found["datasystem"]["remote_h2d"], found["datasystem"].get("coordinator_port")) == ([0, 1], port)


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        (
            f"dscli start -c --coordinator_address {A}:31600 --node_timeout_s 20 --node_dead_timeout_s=50\n"
            f"dscli start -w {WORKER} --coordinator_address $COORDINATOR",
            {"coordinator_port": 31600, "node_timeout": "20s", "node_dead_timeout": "50s"},
        ),
        (f"dscli start -a {WORKER} --coordinator_address $HOST:31600", {"coordinator_port": 31600}),
        (f"dscli start -w {WORKER} {COORDINATOR} --health_check_path /tmp/healthy", {}),
        (f"dscli start -w {WORKER} {COORDINATOR} --ascend_device_ids ''\ndscli query cluster {COORDINATOR}", {}),
    ],
)
def test_what_is_kept_of_a_script_with_a_coordinator(convert: Import, lines: str, keys: dict[str, Any]) -> None:
    found = convert({f"{A}/start.sh": f"{lines}\nvllm serve /m"})
    assert found["datasystem"] == {"port": 31501, "shared_memory": "4096MB", **keys}


def test_unknown_npus_of_a_worker_do_not_become_a_flag_that_yrnode_refuses(convert: Import) -> None:
    lines = f"dscli start -w {WORKER} {COORDINATOR} --ascend_device_ids $NPUS\nvllm serve /m"
    assert "args" not in convert({f"{A}/start.sh": lines}, note="set datasystem.remote_h2d")["datasystem"]
