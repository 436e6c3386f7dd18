"""Which ranks count as decode ranks, and which checks may send them test requests."""

from __future__ import annotations

import json

import pytest

from tests.programs.conftest import HostOf, by_name
from yrnode.model.errors import UsageError
from yrnode.model.spec import CheckSpec
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_backends
from yrnode.programs.vllm.spec.verified_rank import describe_block_sharing

TEXT = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}, n1: {{address: 10.0.0.2}}}}
groups:
  p: {{ranks: {{n0: 2}}, model: m, {p}}}
  d: {{ranks: {{n1: 1}}, model: m, {d}}}
router: {{node: n1, script: /proxy.py, {router}}}
"""
PRODUCER, CONSUMER = "role: producer, peer: d", "role: consumer, peer: p"
MOONCAKE, STORE = ", kv_connector: {mooncake: {}}", ", kv_connector: {ascend_store: {}}"
LOADING = ", kv_connector: {mooncake: {}, ascend_store: {extra: {consumer_is_to_load: true}}}"
PD = "prefill: p, decode: d"


def write(connector: str, role: str, flag: str = "kv-transfer-config") -> str:
    return f"args: {{{flag}: {json.dumps({'kv_connector': connector, 'kv_role': f'kv_{role}'})}}}"


SWITCHED_OFF = "switched-off"


def get_kind(check: CheckSpec) -> str:
    if check.off_reason is not None:
        return SWITCHED_OFF
    return f"decode-{check.name}" if check.params.get("is_decode") else check.name


def get_kinds(create_host: HostOf, p: str, d: str, router: str = PD, more: str = "", node: str = "n1") -> dict:
    specs = by_name(create_host(TEXT.format(p=p, d=d, router=router) + more, node)).values()
    return {f"{spec.kind}.{check.name}": get_kind(check) for spec in specs for check in spec.checks}


V1, LAYERWISE = "MooncakeConnectorV1", "MooncakeLayerwiseConnector"
V2 = ", kv_connector: {mooncake: {connector: MooncakeConnectorV2}}"
LAYERWISE_V2 = V2.replace("V2", "V2, extra: {use_layerwise: true}")
DOTTED = f"args: {{kv-transfer-config.kv_connector: {V1}, kv-transfer-config.kv_role: kv_consumer}}"
AS_TEXT = f"args: {{kv-transfer-config: '{json.dumps({'kv_connector': V1, 'kv_role': 'kv_consumer'})}'}}"


@pytest.mark.parametrize(
    ("p", "d", "kind"),
    [
        (PRODUCER + MOONCAKE, CONSUMER + MOONCAKE, "decode-canary"),
        (PRODUCER + MOONCAKE, CONSUMER + MOONCAKE + ", mode: headless", "decode-canary"),
        (write(V1, "producer"), write(V1, "consumer"), "decode-canary"),
        (write(V1, "producer"), write(V1, "consumer", "kv_transfer_config"), "decode-canary"),
        (write(V1, "producer"), f"nodes: {{n1: {{{write(V1, 'consumer')}}}}}", "decode-canary"),
        (write(V1, "producer"), DOTTED, "decode-canary"),
        (write(V1, "producer"), AS_TEXT, "decode-canary"),
        (PRODUCER + V2, CONSUMER + V2, "decode-canary"),
        (write("MooncakePullConnector", "producer"), write("MooncakePullConnector", "consumer"), "decode-canary"),
        (PRODUCER + LAYERWISE_V2, CONSUMER + LAYERWISE_V2, SWITCHED_OFF),
        (write("Mine", "producer"), write("Mine", "consumer"), SWITCHED_OFF),
        (write(LAYERWISE, "producer"), write(LAYERWISE, "consumer"), SWITCHED_OFF),
        (write(LAYERWISE, "producer"), write(V1, "consumer"), SWITCHED_OFF),
        (write(V1, "consumer"), write(V1, "consumer"), SWITCHED_OFF),
        (PRODUCER + STORE, CONSUMER + STORE, SWITCHED_OFF),
        (PRODUCER, CONSUMER + ", args: {config: /vllm.yaml}", SWITCHED_OFF),
        # A wrapper may add the connector.
        (PRODUCER, CONSUMER, SWITCHED_OFF),
        (write(V1, "producer"), write(V1, "consumer", "kv-transfer"), "decode-canary"),
        (write(V1, "both"), write(V1, "both"), "canary"),
    ],
)
def test_the_canary_of_a_decode_rank(create_host: HostOf, p: str, d: str, kind: str) -> None:
    assert get_kinds(create_host, p, d)["rank.canary"] == kind


def test_prefill_keeps_its_ordinary_checks_and_decode_gets_no_long_prompt(create_host: HostOf) -> None:
    prefill = get_kinds(create_host, PRODUCER + LOADING, CONSUMER + LOADING, node="n0")
    assert (prefill["rank.canary"], prefill["rank.cache"]) == ("canary", "cache")
    assert get_kinds(create_host, PRODUCER + LOADING, CONSUMER + LOADING)["rank.cache"] == SWITCHED_OFF


def test_every_prefill_server_can_be_used(create_host: HostOf) -> None:
    cluster = create_host(TEXT.format(p=PRODUCER + MOONCAKE, d=CONSUMER + MOONCAKE, router=PD), "n1").cluster
    assert [b.url for b in list_prefill_backends(cluster, "d")] == ["http://10.0.0.1:6600", "http://10.0.0.1:6601"]
    assert list_prefill_backends(cluster, "p") == ()


@pytest.mark.parametrize(
    ("router", "kind"),
    [(PD, "completion"), ("groups: [p, d]", SWITCHED_OFF), ("prefill: d, decode: p", SWITCHED_OFF)],
)
def test_no_prompt_goes_through_a_router_that_gives_it_to_decode(create_host: HostOf, router: str, kind: str) -> None:
    kinds = get_kinds(create_host, write(V1, "producer"), write(V1, "consumer"), router)
    assert kinds["router.completion"] == kind


@pytest.mark.parametrize(
    ("name", "off"),
    [
        ("rank.canary", {"rank.canary", "rank.cache", "rank.answers", "rank.speed", "rank.template", "rank.resume"}),
        ("rank.answers", {"rank.answers"}),
        ("rank.cache", {"rank.cache"}),
        ("rank.generate", {"rank.generate"}),
        ("router.completion", {"router.completion"}),
    ],
)
def test_every_test_request_can_be_switched_off(create_host: HostOf, name: str, off: set[str]) -> None:
    kinds = get_kinds(create_host, "port: 6600", STORE[2:], "groups: [p, d]", f"checks: {{{name}: {{mode: off}}}}")
    assert {check for check, kind in kinds.items() if kind == SWITCHED_OFF} == off


def test_other_checks_cannot_be_switched_off(create_host: HostOf) -> None:
    with pytest.raises(UsageError, match=r"checks\.rank\.health\.mode: only .*rank\.canary, .* can be off"):
        get_kinds(create_host, PRODUCER, CONSUMER, more="checks: {rank.health: {mode: off}}")


def combine(role, *names):
    extra = {"connectors": [{"kv_connector": name} for name in names]}
    config = {"kv_connector": "MultiConnector", "kv_role": f"kv_{role}", "kv_connector_extra_config": extra}
    return f"args: {{kv-transfer-config: {json.dumps(config)}}}"


@pytest.mark.parametrize(
    ("p", "d", "is_known", "canary"),
    [
        (PRODUCER + V2, CONSUMER + V2, True, "decode-canary"),
        (PRODUCER + LAYERWISE_V2, CONSUMER + LAYERWISE_V2, True, SWITCHED_OFF),
        (PRODUCER + V2.replace("MooncakeConnectorV2", "Mine"), CONSUMER + V2, False, SWITCHED_OFF),
        (write(V1, "producer"), combine("consumer", "Mine", "AscendStoreConnector"), False, SWITCHED_OFF),
        (write(V1, "producer"), combine("consumer", V1, "Mine"), False, "decode-canary"),
    ],
)
def test_an_unknown_connector_is_named(create_host, p, d, is_known, canary):
    spec = by_name(create_host(TEXT.format(p=p, d=d, router=PD), "n1"))["rank/d/0"]
    assert spec.not_tested == ("" if is_known else "not tested, because the connector Mine is unknown")
    assert get_kinds(create_host, p, d)["rank.canary"] == canary


@pytest.mark.parametrize(
    ("args", "seats"),
    [
        ("max-num-seqs: 8", 8),
        ("additional-config: {enable_balance_scheduling: true}", 1),
        ("additional-config: {enable_balance_scheduling: false}", 128),
        ("additional-config.scheduler_config.enable_balance_scheduling: true", 1),
    ],
)
def test_balance_scheduling_is_found_wherever_a_release_has_it(create_host, args, seats):
    spec = by_name(create_host(TEXT.format(p="port: 6600", d=f"args: {{{args}}}", router="groups: [p, d]"), "n1"))
    assert [check.params["seats"] for check in spec["rank/d/0"].checks if check.name == "progress"] == [seats]


@pytest.mark.parametrize(
    ("d", "is_shared"),
    [(STORE, True), (STORE + ", tensor_parallel: 2", False), (STORE + ", args: {dtype: half}", False)],
)
def test_replicas_share_blocks_only_with_the_same_format(create_host, d, is_shared):
    cluster = create_host(TEXT.format(p=STORE[2:], d=d[2:], router="groups: [p, d]"), "n1").cluster
    assert (describe_block_sharing(cluster, "p") == describe_block_sharing(cluster, "d")) is is_shared
