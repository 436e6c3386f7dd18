"""Several prefill and decode groups, encoders and models behind one router: what is accepted, and what it means."""

import json
import re

import pytest

from yrnode.config.load import load_cluster
from yrnode.config.peers import list_peers
from yrnode.config.routed_groups import build_router_layout
from yrnode.model.errors import UsageError

PREFILL = {"role": "producer", "kv_connector": {"mooncake": {}}}
DECODE = {"role": "consumer", "kv_connector": {"mooncake": {}}}
ENCODER = {"args": {"ec-transfer-config": {"ec_connector": "ECExampleConnector", "ec_role": "ec_producer"}}}
OTHER = {"model": "other"}
PROXY = {"script": "/proxy.py"}
LAYERWISE = {"kind": "layerwise-proxy", "script": "/proxy.py"}
ROUTER = {"kind": "vllm-router"}
COMMAND = {"kind": "command", "argv": ["proxy"]}
TWO_ONE = {"p": PREFILL, "q": PREFILL, "d": DECODE}
TWO_TWO = TWO_ONE | {"e": DECODE}
TWO_MODELS = TWO_ONE | {"q": PREFILL | OTHER, "e": DECODE | OTHER}
PQ_D = {"prefill": ["p", "q"], "decode": "d"}
PQ_DE = {"prefill": ["p", "q"], "decode": ["d", "e"]}
P_D = {"prefill": "p", "decode": "d"}
RELAY = {"kind": "relay"}
WITH_SMALL = {"s": OTHER, "p": PREFILL, "d": DECODE}
P_D_S = P_D | {"groups": ["s"]}


def nest(role, inner):
    connectors = [{"kv_connector": "MooncakeConnectorV1", "kv_role": role}, {"kv_connector": "X", "kv_role": inner}]
    extra = {"connectors": connectors}
    config = {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": extra}
    return {"args": {"kv-transfer-config": config}}


@pytest.fixture
def load(tmp_path):
    def load(groups, router):
        """Each group has a node of its own."""
        data = {
            "cluster": "c",
            "nodes": {f"n{name}": {"address": f"10.0.0.{at}"} for at, name in enumerate(groups, 1)},
            "groups": {name: {"ranks": {f"n{name}": 1}, "model": "m"} | own for name, own in groups.items()},
            "router": {"node": f"n{next(iter(groups))}"} | router,
        }
        (tmp_path / "c.yaml").write_text(json.dumps(data))
        return load_cluster(tmp_path / "c.yaml")

    return load


@pytest.mark.parametrize(
    ("groups", "router", "pools", "models"),
    [
        (TWO_ONE, PROXY | PQ_D, "pq d", ""),
        (TWO_TWO, ROUTER | PQ_DE, "pq de", ""),
        (TWO_TWO, COMMAND | PQ_DE, "pq de", ""),
        (TWO_TWO, LAYERWISE | PQ_DE, "p q d e", ""),
        (TWO_MODELS, ROUTER | PQ_DE, "p q d e", "pd qe"),
        (
            {"p": PREFILL | {"peer": "d"}, "q": PREFILL | {"peer": "d"}, "d": DECODE | {"peer": "p"}},
            PROXY | PQ_D,
            "pq d",
            "",
        ),
        ({"p": {}, "d": {}}, PROXY | {"prefill": ["p"], "decode": "d"}, "p d", ""),
        ({"p": {}, "d": OTHER}, PROXY | P_D, "p d", ""),
        (
            {"p": nest("kv_producer", "kv_both") | {"role": "producer"}, "d": nest("kv_consumer", "kv_consumer")},
            PROXY | P_D,
            "p d",
            "",
        ),
        ({"x": ENCODER, "y": ENCODER, "a": {}}, COMMAND | {"groups": list("xya")}, "xy a", ""),
        ({"x": ENCODER, "y": ENCODER}, COMMAND | {"groups": list("xy")}, "xy", ""),
        (
            {"x": ENCODER | OTHER, "p": {}, "d": {}},
            COMMAND | P_D | {"groups": ["x"]},
            "p d x",
            "",
        ),
        (
            {"a": {}, "b": OTHER | {"args": {"api-key": "k"}, "restart_with": ["a"]}, "c": {}},
            ROUTER | {"groups": list("abc")},
            "ac b",
            "ac b",
        ),
        (WITH_SMALL | {"t": OTHER}, RELAY | P_D | {"groups": ["s", "t"]}, "p d st", "pd st"),
        (TWO_MODELS | {"s": {"model": "s"}}, RELAY | PQ_DE | {"groups": ["s"]}, "p q d e s", "pd qe s"),
        (
            WITH_SMALL | {"d": DECODE | {"args": {"served-model-name": ["m", "alias"]}}},
            RELAY | P_D_S,
            "p d s",
            "pd s",
        ),
    ],
)
def test_a_request_needs_one_group_of_each_pool(load, groups, router, pools, models):
    cluster = load(groups, router)
    layout = build_router_layout(cluster)
    assert " ".join(map("".join, layout.pools)) == pools
    assert " ".join(map("".join, layout.models)) == models


@pytest.mark.parametrize(
    ("groups", "expected"),
    [(TWO_TWO, {"p": "de", "q": "de", "d": "pq", "e": "pq"}), (TWO_MODELS, {"p": "d", "q": "e", "d": "p", "e": "q"})],
)
def test_the_router_names_the_peers(load, groups, expected):
    cluster = load(groups, ROUTER | PQ_DE)
    assert {name: "".join(list_peers(cluster, name)) for name in groups} == expected


@pytest.mark.parametrize(
    ("groups", "router", "message"),
    [
        (TWO_ONE, PROXY | PQ_D | {"prefill": []}, "router.prefill: it names no group"),
        (TWO_ONE, PROXY | PQ_D | {"decode": {"d": 1}}, "router.decode: it names no group"),
        (TWO_ONE, PROXY | PQ_D | {"prefill": ["p", ["q"]]}, "router.prefill: it names no group"),
        (TWO_ONE, PROXY | PQ_D | {"prefill": ["p", "q", "z"]}, "router.prefill[2]: there is no group z"),
        (TWO_ONE, PROXY | PQ_D | {"prefill": ["p", "q", "p"]}, "router.prefill[2]: p is listed twice"),
        (TWO_ONE, PROXY | {"prefill": "p", "decode": ["d", "q"]}, "router.decode[1]: groups.q.role is producer"),
        ({"p": {}, "q": {}, "d": {}}, PROXY | PQ_D | {"decode": ["d", "q"]}, "decode[1]: it is the prefill group"),
        (TWO_ONE, PROXY | P_D, "groups.q.kv_connector.mooncake: Mooncake needs the other group's sizes"),
        (
            TWO_ONE | {"q": {"kv_connector": {"mooncake": {}}}},
            PROXY | PQ_D,
            "set role: producer and role: consumer",
        ),
        (TWO_ONE | {"q": PREFILL | {"restart_with": ["p"]}}, PROXY | PQ_D, "q cannot serve while p restarts"),
        (TWO_ONE | {"q": PREFILL | {"args": {"api-key": "k"}}}, PROXY | PQ_D, "q and p differ in api-key"),
        (
            TWO_ONE | {"q": PREFILL | {"ranks": {"np": 1}, "port": 7000, "devices": {"np": [1]}}},
            PROXY | PQ_D,
            "groups.q.kv_connector.mooncake.kv_port: port 30000 of np is used by Mooncake of p",
        ),
        (TWO_MODELS, PROXY | PQ_DE, "ascend-proxy serves one model"),
        (TWO_MODELS, LAYERWISE | PQ_DE, "layerwise-proxy serves one model"),
        (TWO_ONE | {"q": PREFILL | OTHER}, ROUTER | PQ_D, "no group of the other role serves other"),
        (
            {"a": {}, "b": {"args": {"served-model-name": ["x", "y"]}}},
            ROUTER | {"groups": ["a", "b"]},
            "b has several served names, and vllm-router routes each model by one",
        ),
        ({"a": {}, "b": {}}, LAYERWISE | {"groups": ["a", "b"]}, "layerwise-proxy needs prefill and decode"),
        ({"p": {}, "d": {}}, P_D | {"kind": "layerwise-proxy"}, "layerwise-proxy needs script"),
        (
            {"x": {}, "p": {}, "d": {}},
            COMMAND | P_D | {"groups": ["x"]},
            "beside prefill and decode; set kind: relay",
        ),
        (WITH_SMALL, PROXY | P_D_S, "ascend-proxy cannot serve s beside prefill and decode; set kind: relay"),
        (WITH_SMALL, PROXY | P_D_S | {"relay": True}, "set kind: relay"),
        (WITH_SMALL, ROUTER | P_D_S | {"relay": True}, "set kind: relay"),
        (WITH_SMALL, LAYERWISE | P_D_S, "set kind: relay"),
        ({"x": ENCODER, "p": {}, "d": {}}, PROXY | P_D | {"groups": ["x"]}, "x is an encoder"),
        (WITH_SMALL | {"s": ENCODER | OTHER}, RELAY | P_D_S, "s is an encoder"),
        (WITH_SMALL | {"s": {}}, RELAY | P_D_S, "router.groups[0]: s and decode group d both serve m"),
        (WITH_SMALL | {"s": {"args": {"served-model-name": ["s", "m"]}}}, RELAY | P_D_S, "both serve m"),
        (WITH_SMALL | {"s": OTHER | {"args": {"lora-modules": "m=/a"}}}, RELAY | P_D_S, "both serve m"),
        (WITH_SMALL, RELAY | P_D | {"groups": ["d"]}, "d is listed twice"),
        (WITH_SMALL | {"s": PREFILL | OTHER | {"peer": "d"}}, RELAY | P_D_S, "move it to prefill or decode"),
    ],
)
def test_groups_that_cannot_work_behind_the_router_are_rejected(load, groups, router, message):
    with pytest.raises(UsageError, match=re.escape(message)):
        load(groups, router)
