"""The command line of each rank, and checks that match it."""

from __future__ import annotations

import json
import math
import sys
from pathlib import Path

import pytest

from tests.programs.conftest import BASE, PAIR, HostOf, by_name, flags
from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.support.node import CACHE_COMPONENTS
from yrnode.model.spec import RequiredPort
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.lifecycle.hooks import works_in_lockstep
from yrnode.programs.vllm.spec import rank_spec

BIN = Path(sys.executable).parent


def test_the_ranks_of_the_demo(demo_host: Host) -> None:
    spec = by_name(demo_host)["rank/serve/1"]
    assert spec.argv[:6] == (str(BIN / "python"), "-E", "-m", "yrnode.fake_vllm", "serve", "demo")
    given = flags(spec.argv)
    transfer = json.loads(given.pop("kv-transfer-config"))
    assert given == {
        "host": "127.0.0.1",
        "port": "26652",
        "data-parallel-size": "2",
        "data-parallel-rank": "1",
        "data-parallel-address": "127.0.0.1",
        "data-parallel-rpc-port": "<rpc_port>",
        "tensor-parallel-size": "1",
        "enable-server-load-tracking": "",
        "enable-mfu-metrics": "",
        "shutdown-timeout": "10",
        "served-model-name": "demo",
    }
    assert transfer == {
        "kv_connector": "AscendStoreConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"lookup_rpc_port": "1", "backend": "yuanrong"},
        "kv_load_failure_policy": "fail",
    }
    assert spec.url == "http://127.0.0.1:26652"
    run = demo_host.directories.run_dir / "rank-serve-1"
    assert (spec.created_dirs, spec.stale_paths) == ((run,), (run,))
    assert spec.stop_grace_s == 20.0
    assert spec.env["VLLM_RPC_BASE_PATH"] == str(run)
    assert spec.env["SPT_NOENV"] == "1"
    assert spec.env["PYTHONHASHSEED"] == "0"
    config = Path(spec.env["YR_CONFIG_PATH"])
    assert json.loads(spec.files[config]) == {"worker_addr": spec.env["DS_WORKER_ADDR"]}
    assert spec.env["DS_WORKER_ADDR"] == "127.0.0.1:24881"
    assert spec.env["DATASYSTEM_CLIENT_LOG_DIR"] == str(demo_host.get_working_dir("rank/serve/1") / "datasystem-logs")


def test_ranks_of_two_nodes(create_host: HostOf) -> None:
    first = by_name(create_host(PAIR))
    second = by_name(create_host(PAIR, "n1"))
    assert list(first) == ["worker", "rank/serve/0"]
    assert list(second) == ["etcd", *CACHE_COMPONENTS, "rank/serve/1", "rank/serve/2"]
    given = flags(second["rank/serve/2"].argv)
    assert (given["host"], given["port"]) == ("0.0.0.0", "7001")
    assert (given["data-parallel-size"], given["data-parallel-rank"]) == ("3", "2")
    assert (given["data-parallel-address"], given["data-parallel-rpc-port"]) == ("10.0.0.1", "9500")
    assert given["tensor-parallel-size"] == "4"
    assert second["rank/serve/2"].url == "http://10.0.0.2:7001"
    # The port must be free on all addresses. Rank 0 also listens on the RPC port.
    assert second["rank/serve/2"].required_ports == (RequiredPort("0.0.0.0", 7001, "groups.serve.port"),)
    assert first["rank/serve/0"].required_ports == (
        RequiredPort("0.0.0.0", 7000, "groups.serve.port"),
        RequiredPort("10.0.0.1", 9500, "groups.serve.rpc_port"),
    )


HEADLESS = PAIR.replace("model:", "mode: headless, model:")


def test_a_head_and_a_headless_server(create_host: HostOf) -> None:
    """The headless server has no port. Its checks use the head, and only during the start."""
    assert HEADLESS != PAIR
    head = by_name(create_host(HEADLESS))["rank/serve/0"]
    (name, other) = next((n, s) for n, s in by_name(create_host(HEADLESS, "n1")).items() if s.kind == "rank")
    assert name == "rank/serve/1"
    of_head, of_other = flags(head.argv), flags(other.argv)
    both = {
        "data-parallel-size": "3",
        "data-parallel-address": "10.0.0.1",
        "data-parallel-rpc-port": "9500",
    }
    given = {
        k: v for k, v in of_head.items() if k.startswith("data-parallel") or k in ("headless", "api-server-count")
    }
    assert given == {**both, "data-parallel-size-local": "1", "api-server-count": "1"}
    given = {k: v for k, v in of_other.items() if k.startswith("data-parallel") or k in ("headless", "host", "port")}
    assert given == {**both, "data-parallel-size-local": "2", "data-parallel-start-rank": "1", "headless": ""}
    assert other.required_ports == ()
    assert other.url == head.url == "http://10.0.0.1:7000"
    checks = {c.name: c for c in other.checks}
    assert list(checks) == ["process", "processes", "health", "engine", "plugins", "canary"]
    assert [c.name for c in other.gates] == ["health", "plugins", "canary"]
    assert (checks["health"].runs_when_ready, checks["health"].params["url"]) == (
        False,
        "http://10.0.0.1:7000/health",
    )
    assert checks["canary"].params["idle_s"] == math.inf
    # Canaries name their engine: all engines for the head, its own for the headless server.
    of = {c.name: c.params.get("ranks") for c in head.checks}
    assert checks["canary"].params["ranks"] == (1, 2)
    assert (of["canary"], of["progress"]) == ((0, 1, 2), (0, 1, 2))


HEAD_ONLY = "nodes: {n0: {args: {ssl-certfile: /c, root-path: /v, api-key: sesame, served-model-name: m0}}}"


def test_the_checks_of_a_headless_server_use_the_settings_of_its_head(create_host: HostOf) -> None:
    text = HEADLESS.replace("mode: headless", f"mode: headless, {HEAD_ONLY}, args: {{api-server-count: 2}}")
    head = by_name(create_host(text))["rank/serve/0"]
    other = by_name(create_host(text, "n1"))["rank/serve/1"]
    assert other.url == head.url == "https://10.0.0.1:7000/v"
    keys = ("url", "model", "key", "group")
    asked = [{k: c.params[k] for k in keys} for s in (head, other) for c in s.checks if c.name == "canary"]
    assert asked[0] == asked[1] == {"url": head.url, "model": "m0", "key": "sesame", "group": "serve"}
    # vLLM rejects it together with --headless. With several API servers, /load counts the requests of one.
    assert flags(head.argv)["api-server-count"] == "2"
    assert "api-server-count" not in flags(other.argv)
    assert next(c.params["load"] for c in head.checks if c.name == "progress") is False


def test_a_head_without_other_servers_has_no_data_parallel_flags(create_host: HostOf) -> None:
    spec = by_name(create_host(BASE.replace("model:", "mode: headless, model:")))["rank/serve/0"]
    assert not [f for f in flags(spec.argv) if f.startswith("data-parallel") or f in ("headless", "api-server-count")]
    assert not any(c.params.get("ranks") for c in spec.checks)
    assert next(c.params["load"] for c in spec.checks if c.name == "progress") is True


def test_a_single_rank_has_no_data_parallel_flags_and_no_external_cache(create_host: HostOf) -> None:
    spec = by_name(create_host(BASE))["rank/serve/0"]
    assert not [f for f in flags(spec.argv) if f.startswith("data-parallel") or f == "kv-transfer-config"]
    assert not {"DS_WORKER_ADDR", "YR_CONFIG_PATH"} & spec.env.keys()
    assert spec.files == {}
    target = rank_spec.create_rank_to_verify(spec)
    assert (target.name, target.group, target.uses_external_cache) == ("rank/serve/0", "serve", False)
    assert (target.server.model, target.server.key) == ("/models/m", "")


RANK = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}}}
groups:
  serve:
    ranks: {{n0: 1}}
    model: /models/m
    args: {args}
    env: {env}
"""


@pytest.mark.parametrize(
    ("role", "extra", "expected"),
    [
        ("both", "", True),
        ("producer", "", True),
        ("consumer", "", False),
        ("consumer", "extra: {consumer_is_to_load: true}", True),
    ],
)
def test_the_role_decides_whether_a_rank_reads_the_external_cache(
    create_host: HostOf, role: str, extra: str, expected: bool
) -> None:
    more = f"kv_connector: {{ascend_store: {{{extra}}}}}, role: {role}"
    spec = by_name(create_host(BASE.replace("model: /models/m", f"model: /models/m, {more}")))["rank/serve/0"]
    assert rank_spec.create_rank_to_verify(spec).uses_external_cache is expected


@pytest.mark.parametrize(
    ("args", "env", "url", "model", "key"),
    [
        ("{}", "{}", "http://10.0.0.1:6600", "/models/m", ""),
        ("{served-model-name: [a, b]}", "{}", "http://10.0.0.1:6600", "a", ""),
        ("{served_model_name: a}", "{}", "http://10.0.0.1:6600", "a", ""),
        ("{served-model-name: false}", "{}", "http://10.0.0.1:6600", "/models/m", ""),
        ("{api-key: k1}", "{VLLM_API_KEY: k2}", "http://10.0.0.1:6600", "/models/m", "k1"),
        ("{api-key: [k1, k3]}", "{}", "http://10.0.0.1:6600", "/models/m", "k1"),
        ("{}", "{VLLM_API_KEY: k2}", "http://10.0.0.1:6600", "/models/m", "k2"),
        ("{api-key: false}", "{}", "http://10.0.0.1:6600", "/models/m", ""),
        ("{root-path: /v}", "{}", "http://10.0.0.1:6600/v", "/models/m", ""),
        ("{root-path: false}", "{}", "http://10.0.0.1:6600", "/models/m", ""),
        ("{ssl-certfile: /c, ssl-keyfile: /k}", "{}", "https://10.0.0.1:6600", "/models/m", ""),
        ("{ssl-certfile: false}", "{}", "http://10.0.0.1:6600", "/models/m", ""),
    ],
)
def test_the_checks_use_the_address_model_and_key_of_the_rank(
    create_host: HostOf, args: str, env: str, url: str, model: str, key: str
) -> None:
    spec = by_name(create_host(RANK.format(args=args, env=env)))["rank/serve/0"]
    params = {c.name: c.params for c in spec.checks}
    assert spec.url == url
    assert params["health"] == {"url": f"{url}/health"}
    assert {k: params["canary"][k] for k in ("url", "model", "key")} == {"url": url, "model": model, "key": key}
    server = rank_spec.create_rank_to_verify(spec).server
    assert (server.url, server.model, server.key) == (url, model, key)


@pytest.mark.parametrize(
    ("args", "grace"),
    [
        ("{}", 20.0),
        ("{shutdown-timeout: 60}", 70.0),
        ("{shutdown-timeout: false}", 10.0),
        ("{shutdown-timeout: x}", 20.0),
    ],
)
def test_the_stop_timeout_includes_the_shutdown_timeout(create_host: HostOf, args: str, grace: float) -> None:
    assert by_name(create_host(RANK.format(args=args, env="{}")))["rank/serve/0"].stop_grace_s == grace


def test_the_cluster_file_overrides_arguments_and_false_removes_one(create_host: HostOf) -> None:
    args = "{host: 10.0.0.1, enable-server-load-tracking: false, max-model-len: 4096, enforce-eager: true}"
    spec = by_name(create_host(RANK.format(args=args, env="{PYTHONHASHSEED: 7}")))["rank/serve/0"]
    given = flags(spec.argv)
    assert (given["host"], given["max-model-len"], given["enforce-eager"]) == ("10.0.0.1", "4096", "")
    assert "enable-server-load-tracking" not in given
    assert spec.argv.count("--host") == 1
    assert spec.env["PYTHONHASHSEED"] == "7"
    assert spec.required_ports[0].host == "10.0.0.1"


# `bin.vllm` is separated from the arguments of vLLM, whatever it contains.


@pytest.mark.parametrize(
    "program",
    [
        ["vllm"],
        ["conda", "run", "-n", "serve", "vllm"],
        ["serve"],
        ["wrap", "serve", "-x", "serve"],
    ],
)
def test_the_program_may_contain_the_word_serve(tmp_path, program):
    (tmp_path / "config.json").write_text('{"num_experts": 8}')
    text = CLUSTER.replace("[python, -m, x]", json.dumps(program))
    text = text.replace("model: m,", f"model: {tmp_path}, args: {{served-model-name: serve}},")
    rank = next(spec for spec in create_context(tmp_path, text).specs if spec.kind == "rank")
    assert rank.program == tuple(program)
    assert rank.arguments[:2] == ("serve", str(tmp_path))
    assert works_in_lockstep(rank.arguments)
