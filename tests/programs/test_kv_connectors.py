"""The KV connector configuration that is passed to vLLM."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.programs.conftest import HostOf, by_name, flags
from tests.support.rendering import compute_group_digest
from yrnode.config.load import parse_cluster_file
from yrnode.config.ports import list_group_port_usages
from yrnode.model.errors import UsageError
from yrnode.programs.vllm.spec import rank_spec

PD = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}, n1: {{address: 10.0.0.2}}}}
groups:
  p:
    ranks: {{n0: 1}}
    model: m
    tensor_parallel: 8
    role: producer
    peer: d
    kv_connector: {{{p}}}
  d:
    ranks: {{n1: 2}}
    model: m
    tensor_parallel: 4
    role: consumer
    peer: p
    kv_connector: {{{d}}}
"""
STORE = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}}}
groups: {{s: {{ranks: {{n0: 2}}, model: m, role: {role}, kv_connector: {{ascend_store: {{}}}}}}}}
"""
MOONCAKE = "mooncake: {kv_port: 30100}"
POLICY = "extra: {kv_load_failure_policy: recompute}"


def transfer(host_of: HostOf, rank: str, node: str, p: str = MOONCAKE, d: str = MOONCAKE) -> Any:
    return json.loads(flags(by_name(host_of(PD.format(p=p, d=d), node))[rank].argv)["kv-transfer-config"])


def mooncake(role: str, **more: Any) -> dict[str, Any]:
    sizes = {"prefill": {"dp_size": 1, "tp_size": 8}, "decode": {"dp_size": 2, "tp_size": 4}}
    return {
        "kv_connector": "MooncakeConnectorV1",
        "kv_role": role,
        "kv_port": "30100",
        "kv_connector_extra_config": {"use_ascend_direct": True, **sizes, **more},
    }


def test_a_single_mooncake_connector(create_host: HostOf) -> None:
    assert transfer(create_host, "rank/p/0", "n0") == mooncake("kv_producer")
    given = 'mooncake: {engine_id: "7", use_ascend_direct: false, extra: {a: 1}, kv_port: 30100}'
    expected = {**mooncake("kv_producer", use_ascend_direct=False, a=1), "engine_id": "7"}
    assert transfer(create_host, "rank/p/0", "n0", p=given) == expected


def test_a_single_store_connector(create_host: HostOf) -> None:
    text = STORE.format(role="consumer")
    found = json.loads(flags(by_name(create_host(text))["rank/s/1"].argv)["kv-transfer-config"])
    assert found == {
        "kv_connector": "AscendStoreConnector",
        "kv_role": "kv_consumer",
        "kv_connector_extra_config": {"lookup_rpc_port": "1", "backend": "yuanrong"},
    }


def test_two_connectors_are_nested_in_a_multi_connector(create_host: HostOf) -> None:
    found = transfer(create_host, "rank/d/1", "n1", MOONCAKE, f"{MOONCAKE}, ascend_store: {{extra: {{b: 2}}}}")
    assert found == {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_consumer",
        "kv_connector_extra_config": {
            "connectors": [
                # the sizes are the same on both sides, whichever group names the other
                mooncake("kv_consumer"),
                {
                    "kv_connector": "AscendStoreConnector",
                    "kv_role": "kv_consumer",
                    "kv_connector_extra_config": {"lookup_rpc_port": "1", "backend": "yuanrong", "b": 2},
                },
            ]
        },
    }


def test_the_engine_id_belongs_to_the_outer_connector(create_host: HostOf) -> None:
    found = transfer(create_host, "rank/p/0", "n0", 'mooncake: {engine_id: "0"}, ascend_store: {}', MOONCAKE)
    assert found["engine_id"] == "0"
    assert not any("engine_id" in part for part in found["kv_connector_extra_config"]["connectors"])
    other = transfer(create_host, "rank/d/0", "n1", 'mooncake: {engine_id: "0"}, ascend_store: {}', MOONCAKE)
    assert "engine_id" not in other


@pytest.mark.parametrize(
    ("prefill", "decode", "asked"),
    [
        (MOONCAKE, MOONCAKE, [False, False]),
        (f"{MOONCAKE}, ascend_store: {{}}", f"{MOONCAKE}, ascend_store: {{}}", [True, False]),
        (MOONCAKE, f"{MOONCAKE}, ascend_store: {{extra: {{consumer_is_to_load: true}}}}", [False, True]),
    ],
)
def test_only_ranks_that_read_the_external_cache_have_the_cache_check(
    create_host: HostOf, prefill: str, decode: str, asked: list[bool]
) -> None:
    """A transfer connector stores no blocks, and a consumer reads the cache only if loading is enabled."""
    text = PD.format(p=prefill, d=decode)
    specs = [by_name(create_host(text))["rank/p/0"], by_name(create_host(text, "n1"))["rank/d/0"]]
    assert [any(c.name == "cache" for c in spec.checks) for spec in specs] == asked
    assert [rank_spec.create_rank_to_verify(spec).uses_external_cache for spec in specs] == asked
    # Ranks without the store connector get no variables of the datasystem.
    expected = ["ascend_store" in connectors for connectors in (prefill, decode)]
    assert ["DS_WORKER_ADDR" in spec.env for spec in specs] == expected


def test_the_size_of_the_peer_group_is_part_of_the_config_digest(create_host: HostOf) -> None:
    text = PD.format(p=MOONCAKE, d=MOONCAKE)
    host = create_host(text)
    before = compute_group_digest(host.cluster, "p")
    for changed in (text.replace("n1: 2", "n1: 3"), text.replace("tensor_parallel: 4", "tensor_parallel: 2")):
        assert compute_group_digest(create_host(changed).cluster, "p") != before
    other = text.replace("tensor_parallel: 4", "tensor_parallel: 4\n    port: 7000")
    assert compute_group_digest(create_host(other).cluster, "p") == before


@pytest.mark.parametrize(("given", "sent"), [("my.connector", "my.connector"), ('""', None)])
def test_a_module_path_is_sent_only_if_it_is_set(create_host: HostOf, given: str, sent: str | None) -> None:
    found = transfer(create_host, "rank/p/0", "n0", p=f"mooncake: {{module_path: {given}}}")
    assert found.get("kv_connector_module_path") == sent


def test_both_groups_may_have_the_same_engine_id(create_host: HostOf) -> None:
    same = 'mooncake: {engine_id: "0"}'
    assert transfer(create_host, "rank/d/0", "n1", same, same)["engine_id"] == "0"


def test_the_cluster_file_chooses_the_connector_and_its_ports(create_host: HostOf) -> None:
    given = "mooncake: {connector: MooncakeConnectorV2, kv_port: 30100}"
    expected = mooncake("kv_producer") | {"kv_connector": "MooncakeConnectorV2"}
    assert transfer(create_host, "rank/p/0", "n0", p=given, d=given) == expected
    for text, ports in ((MOONCAKE, [(30100, 30107)]), (given, [(30100, 30107), (30108, 30109)])):
        cluster = create_host(PD.format(p=text, d=text), "n1").cluster
        uses = list_group_port_usages(cluster, "d", "n1")
        assert [(use.first, use.last) for use in uses if "Mooncake" in use.what] == ports


def test_the_client_gets_the_layerwise_setting_of_its_connector_and_its_own_keys(create_host: HostOf) -> None:
    store = "ascend_store: {extra: {use_layerwise: true, load_async: true}, client: {request_timeout_ms: 500}}"
    spec = by_name(create_host(STORE.format(role="both").replace("ascend_store: {}", store)))["rank/s/0"]
    expected = {"worker_addr": spec.env["DS_WORKER_ADDR"], "use_layerwise": True, "request_timeout_ms": 500}
    assert list(map(json.loads, spec.files.values())) == [expected]


def test_a_key_changes_the_digest_only_with_another_value_than_its_default(create_host: HostOf) -> None:
    def compute(mooncake: str, store: str) -> str:
        both = f"mooncake: {{{mooncake}}}, ascend_store: {{{store}}}"
        return compute_group_digest(create_host(PD.format(p=both, d=both), "n0").cluster, "p")

    assert compute("", "") == compute("connector: MooncakeConnectorV1", "client: {}")
    assert len({compute("", ""), compute("connector: Other", ""), compute("", "client: {a: 1}")}) == 3


@pytest.mark.parametrize("parts", [MOONCAKE, "ascend_store: {}", f"{MOONCAKE}, ascend_store: {{}}"])
def test_further_keys_go_to_the_top_of_the_json(create_host: HostOf, parts: str) -> None:
    without, found = (transfer(create_host, "rank/p/0", "n0", p=p, d=parts) for p in (parts, f"{parts}, {POLICY}"))
    assert found == {**without, "kv_load_failure_policy": "recompute"}


def test_further_keys_need_a_rollout(create_host: HostOf) -> None:
    texts = [PD.format(p=p, d=MOONCAKE) for p in (MOONCAKE, f"{MOONCAKE}, {POLICY}")]
    old, new = (create_host(text).cluster for text in texts)
    assert compute_group_digest(old, "p") != compute_group_digest(new, "p")


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        (POLICY, "it needs mooncake or ascend_store"),
        (f"{MOONCAKE}, kv_load_failure_policy: recompute", "set extra: {kv_load_failure_policy: "),
        (f"{MOONCAKE}, extra: {{kv_role: kv_both}}", "it is derived from groups.p.role"),
        (f"{MOONCAKE}, extra: {{engine_id: a}}", "it is derived from groups.p.kv_connector.mooncake.engine_id"),
        (f"{MOONCAKE}, extra: {{kv_connector_extra_config: {{a: 1}}}}", "in extra of mooncake or ascend_store"),
    ],
)
def test_a_further_key_that_cannot_work_is_rejected(create_host: HostOf, keys: str, advice: str) -> None:
    with pytest.raises(UsageError) as caught:
        create_host(PD.format(p=keys, d=MOONCAKE if MOONCAKE in keys else ""))
    (line,) = caught.value.lines
    assert advice in line


def test_a_policy_inside_one_connector_gets_a_warning(tmp_path: Path) -> None:
    text = PD.format(p=f"ascend_store: {{{POLICY}}}", d=f"ascend_store: {{}}, {POLICY}")
    (warning,) = parse_cluster_file(text.encode(), "c.yaml", tmp_path).warnings
    assert warning.endswith("move it to groups.p.kv_connector.extra")
