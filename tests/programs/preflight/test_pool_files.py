"""The warnings about the files of a KV pool."""

import json

import pytest

from tests.programs.preflight.contexts import create_context, write_files
from yrnode.config.kv_pools import CLIENT_VARIABLES
from yrnode.programs.vllm.preflight.pool_files import check_pool_files

MASTER = {"argv": ["mooncake_master", "--port", "5000"], "nodes": ["n1"]}
META = {"argv": ["python", "-c", "MetaService.main()"], "nodes": ["n0"], "env": {"MMC_META_CONFIG_PATH": "DIR/meta"}}
CHECKED_META = META | {"check": "http://<address>:8123/health"}
PROVIDER = {"argv": ["python", "/standalone.py"], "nodes": ["n0"], "env": {"MMC_LOCAL_CONFIG_PATH": "DIR/lender"}}
CLIENT = {"argv": ["mooncake_client", "--master_server_address=10.9.0.7:5000"], "nodes": ["n0"]}
URL = "ock.mmc.meta_service_url = tcp://10.9.0.1:5000\n"
META_FILE = URL + "ock.mmc.meta_service.metrics_url = http://10.9.0.1:8123\n"
NO_MEMORY = URL + "ock.mmc.local_service.dram.size = 0GB\n"


def name_master(address):
    return {"rank": json.dumps({"master_server_address": address})}


def check(directory, pool, services, files, env=None):
    write_files(directory, files)
    group = {"ranks": {"n0": 1}, "model": "m", "kv_connector": {"ascend_store": {"backend": pool}}}
    file = {
        "cluster": "c",
        "nodes": {"n0": {"address": "10.9.0.1"}, "n1": {"address": "10.9.0.2"}},
        "etcd": {"nodes": ["n0"], "tls": "/certs"},
        "datasystem": False,
        "env": {CLIENT_VARIABLES[pool]: "DIR/rank"} if env is None else env,
        "groups": {"serve": group},
        "router": {"kind": "relay", "node": "n0", "groups": ["serve"]},
        "services": {f"s{number}": service for number, service in enumerate(services)},
    }
    found = check_pool_files(create_context(directory, json.dumps(file).replace("DIR", str(directory))))
    assert all(finding.severity == "warning" for finding in found)
    return [finding.line.replace(str(directory), "DIR") for finding in found]


@pytest.mark.parametrize(
    ("pool", "services", "files"),
    [
        ("mooncake", [MASTER], name_master("10.9.0.2:5000")),
        ("mooncake", [MASTER], name_master("a-name:5000")),
        pytest.param("mooncake", [], name_master("10.9.0.7:5000"), id="a master outside the cluster"),
        pytest.param("mooncake", [MASTER], {"rank": "{not JSON"}, id="vLLM reports that"),
        ("memcache", [CHECKED_META], {"rank": URL, "meta": META_FILE}),
        ("memcache", [CHECKED_META, PROVIDER], {"rank": NO_MEMORY, "meta": META_FILE, "lender": URL}),
    ],
)
def test_files_that_fit(tmp_path, pool, services, files):
    assert check(tmp_path, pool, services, files) == []


@pytest.mark.parametrize(
    ("pool", "services", "files", "warning"),
    [
        ("mooncake", [MASTER], {}, "cannot read DIR/rank, which MOONCAKE_CONFIG_PATH names; create it"),
        ("mooncake", [MASTER], name_master("10.9.0.1:5000"), "10.9.0.1:5000, but it runs at 10.9.0.2:5000"),
        ("mooncake", [MASTER], name_master("127.0.0.1:5000"), "but it runs at 10.9.0.2:5000"),
        ("mooncake", [MASTER], name_master("10.9.0.2:5001"), "but it runs at 10.9.0.2:5000"),
        ("mooncake", [MASTER, CLIENT], name_master("10.9.0.2:5000"), "s1.argv names the master 10.9.0.7:5000"),
        ("memcache", [META], {"rank": URL}, "cannot read DIR/meta"),
        ("memcache", [META], {"rank": URL, "meta": META_FILE}, "set services.s0.check: http://<address>:8123/health"),
        ("memcache", [META], {"rank": URL, "meta": URL}, "router too; change it in DIR/meta, or change router.port"),
        (
            "memcache",
            [CHECKED_META],
            {"rank": URL, "meta": META_FILE.removeprefix(URL)},
            "cannot reach; use 10.9.0.1",
        ),
        ("memcache", [], {"rank": NO_MEMORY}, "no service provides any"),
        ("memcache", [PROVIDER], {"rank": NO_MEMORY}, "cannot read DIR/lender"),
    ],
)
def test_a_mistake_gives_one_warning(tmp_path, pool, services, files, warning):
    (line,) = check(tmp_path, pool, services, files)
    assert warning in line


@pytest.mark.parametrize(
    ("env", "advice"), [({}, "set it in groups.serve.env"), ({"MOONCAKE_CONFIG_PATH": "rank"}, "its absolute path")]
)
def test_a_variable_that_names_no_file(tmp_path, env, advice):
    (line,) = check(tmp_path, "mooncake", [], {}, env)
    assert advice in line


@pytest.mark.parametrize(("in_file", "in_variable", "warnings"), [(0, "1GB", 0), ("1GB", "0", 1)])
def test_the_variable_for_the_memory_overrides_the_file(tmp_path, in_file, in_variable, warnings):
    env = {"MOONCAKE_CONFIG_PATH": "DIR/rank", "MOONCAKE_GLOBAL_SEGMENT_SIZE": in_variable}
    lines = check(tmp_path, "mooncake", [], {"rank": json.dumps({"global_segment_size": in_file})}, env)
    assert ["MOONCAKE_GLOBAL_SEGMENT_SIZE gives the pool no memory" in line for line in lines] == [True] * warnings


@pytest.mark.parametrize(("address", "warnings"), [("10.9.0.2:5000", 0), ("10.9.0.7:5000", 1)])
def test_the_variable_for_the_master_overrides_the_file(tmp_path, address, warnings):
    env = {"MOONCAKE_CONFIG_PATH": "DIR/rank", "MOONCAKE_MASTER": address}
    lines = check(tmp_path, "mooncake", [MASTER], name_master("10.9.0.8:5000"), env)
    assert [f"MOONCAKE_MASTER names the master {address}" in line for line in lines] == [True] * warnings
