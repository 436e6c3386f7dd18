"""The commands and tests for several groups of one role, the layerwise proxy, an encoder proxy and several models."""

import json

import pytest

from tests.programs.conftest import by_name
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.router.host_checks import check_script
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_backends

HEAD = """
cluster: c
nodes: {n0: {address: 10.0.0.1, nic: lo}, n1: {address: 10.0.0.2}, n2: {address: 10.0.0.3}}
bin: {python: /bin/sh, vllm_router: /bin/sh}
datasystem: false
groups:
"""
SEVERAL = f"""{HEAD}
  p: {{ranks: {{n1: 1}}, model: m, tensor_parallel: 2, role: producer, kv_connector: {{mooncake: {{}}}}}}
  q: {{ranks: {{n2: 2}}, model: m, tensor_parallel: 2, role: producer, kv_connector: {{mooncake: {{}}}}}}
  d: {{ranks: {{n0: 1}}, model: m, role: consumer, kv_connector: {{mooncake: {{}}}}}}
router: {{node: n0, prefill: [p, q], decode: [d], script: SCRIPT, kind: KIND}}
"""
BACKENDS = (
    "--prefiller-hosts 10.0.0.2 10.0.0.3 10.0.0.3 --prefiller-ports 6600 6600 6601 "
    "--decoder-hosts 10.0.0.1 --decoder-ports 6600"
)


def create_several(create_host, kind="ascend-proxy", script="/p.py"):
    return create_host(SEVERAL.replace("KIND", kind).replace("SCRIPT", str(script)))


def read_transfer_config(spec):
    return json.loads(spec.argv[spec.argv.index("--kv-transfer-config") + 1])


def get_params(spec, check):
    return next(found.params for found in spec.checks if found.name == check)


@pytest.mark.parametrize(
    ("kind", "address", "more"),
    [
        ("ascend-proxy", "127.0.0.1 --port 8000", " --waiting-retry-interval 1"),
        ("layerwise-proxy", "10.0.0.1 --port 8001", ""),
    ],
)
def test_a_proxy_gets_every_server_and_only_flags_that_it_has(create_host, kind, address, more):
    router = by_name(create_several(create_host, kind))["router"]
    assert " ".join(router.argv) == f"/bin/sh /p.py --host {address} {BACKENDS}{more} --max-retries 1"
    assert get_params(router, "health")["url"].endswith("/healthcheck")


def test_decode_gets_the_sizes_of_the_first_prefill_group_and_is_tested_through_all(create_host):
    host = create_several(create_host)
    extra = read_transfer_config(by_name(host)["rank/d/0"])["kv_connector_extra_config"]
    assert (extra["prefill"], extra["decode"]) == ({"dp_size": 1, "tp_size": 2}, {"dp_size": 1, "tp_size": 1})
    assert [b.rank for b in list_prefill_backends(host.cluster, "d")] == ["rank/p/0", "rank/q/0", "rank/q/1"]


@pytest.mark.parametrize(("kind", "is_named"), [("ascend-proxy", True), ("layerwise-proxy", False)])
def test_the_layerwise_script_under_the_default_kind_is_named(create_host, tmp_path, kind, is_named):
    (tmp_path / "proxy.py").write_text('@app.post("/v1/metaserver")\n')
    found = check_script(PreflightContext(create_several(create_host, kind, tmp_path / "proxy.py"), ()))
    assert ["layerwise" in finding.message for finding in found] == [True] * is_named


@pytest.mark.parametrize(
    ("role", "inner", "is_prefill", "is_decode"),
    [
        ("kv_producer", "kv_both", True, False),
        ("kv_consumer", "kv_producer", False, True),
        ("kv_both", "kv_consumer", False, False),
    ],
)
def test_mixed_roles_are_passed_on_and_the_outer_one_counts(create_host, role, inner, is_prefill, is_decode):
    extra = {"connectors": [{"kv_connector": "Own", "kv_role": inner, "x": [1, None]}]}
    config = {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": extra}
    group = {"ranks": {"n0": 1}, "model": "m", "args": {"kv-transfer-config": config}}
    rank = by_name(create_host(f"{HEAD}  g: {json.dumps(group)}\n"))["rank/g/0"]
    assert read_transfer_config(rank) == config
    params = get_params(rank, "answers")
    assert (params["is_prefill"], params["is_decode"]) == (is_prefill, is_decode)


def test_servers_of_the_role_kv_both_get_their_roles_from_the_router(create_host):
    args = "model: m, args: {kv-transfer-config: {kv_connector: UCMConnector, kv_role: kv_both}}"
    groups = (
        f"  p: {{ranks: {{n0: 1}}, {args}}}\n  d: {{ranks: {{n0: 1}}, port: 6700, devices: {{n0: [1]}}, {args}}}\n"
    )
    specs = by_name(create_host(f"{HEAD}{groups}router: {{node: n0, script: /p.py, prefill: p, decode: d}}\n"))
    assert get_params(specs["rank/p/0"], "progress")["kv_targets"] == ("d",)
    assert get_params(specs["rank/d/0"], "progress")["kv_sources"] == ("p",)
    assert not get_params(specs["rank/d/0"], "canary")["is_decode"]


def test_a_router_in_front_of_an_encoder_is_tested_with_the_group_that_answers(create_host):
    groups = "  e: {ranks: {n1: 1}, model: eye, args: {mm-encoder-only: true}}\n  g: {ranks: {n2: 1}, model: m}\n"
    router = "router: {node: n0, kind: command, argv: [/bin/sh, proxy, --port, '8000'], groups: [e, g]}\n"
    spec = by_name(create_host(HEAD + groups + router))["router"]
    assert spec.argv == ("/bin/sh", "proxy", "--port", "8000")
    params = get_params(spec, "completion")
    assert (params["model"], params["is_encoder"], list(params["groups"])) == ("m", False, ["g"])


@pytest.mark.parametrize(("second", "is_gateway"), [("m", False), ("other", True)])
def test_vllm_router_routes_by_model_if_there_are_several(create_host, second, is_gateway):
    groups = f"  a: {{ranks: {{n1: 1}}, model: m}}\n  b: {{ranks: {{n2: 1}}, model: {second}}}\n"
    spec = by_name(create_host(f"{HEAD}{groups}router: {{node: n0, kind: vllm-router, groups: [a, b]}}\n"))["router"]
    assert ("--enable-igw" in spec.argv) is is_gateway
    assert [params["model"] for params in get_params(spec, "completion")["groups"].values()] == ["m", second]
    assert [check.triggers_restart for check in spec.checks if check.name == "models"] == [False] * is_gateway
