"""Which ranks may get a request, and which requests bypass the router."""

import json
from contextlib import ExitStack

import pytest

from tests.support.relay import create_settings, create_state
from yrnode.config.load import parse_cluster_file
from yrnode.config.served_models import list_request_names
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand, read_demand
from yrnode.relay.errors import RelayError
from yrnode.relay.key_ring import KeyRing

CHAT = "/v1/chat/completions"
ONE = {"a": ["big", "alias", "adapter"], "b": ["big", "alias"]}
TWO = {**ONE, "c": ["small"]}
BIG = {"model": "big"}
OPEN = Access()


def create_balancer(kind, models, away="", **state):
    balancer = Balancer(create_settings("" if kind == "relay" else "http://router", "", port=1))
    backends = [{"url": f"http://{group}", "group": group} for group in models if group not in away]
    state = {"has_custom_router": kind == "command", **state}
    balancer.update(create_state() | {"router_kind": kind, "models": models, "backends": backends, **state})
    return balancer


def describe_targets(balancer, fields, path=CHAT, access=OPEN, method="POST"):
    """The groups that many conversations reach, "router", "wait", or the status of the refusal."""
    demands = (read_demand(method, path, {"system": str(n), **fields}, b"") for n in range(40))
    try:
        targets = {balancer.choose(demand, access) for demand in demands}
    except RelayError as e:
        return e.status
    return "".join(sorted((target.group or "router") if target else "wait" for target in targets))


@pytest.mark.parametrize(
    ("models", "away", "model", "expected"),
    [
        (TWO, "", "big", "ab"),
        (TWO, "", "alias", "ab"),
        (TWO, "", "adapter", "a"),
        (TWO, "", "small", "c"),
        (TWO, "", None, "ab"),
        (TWO, "", ["big"], "ab"),
        (TWO, "a", "big", "b"),
        (TWO, "ab", "big", "wait"),
        (TWO, "ab", None, "wait"),
        (TWO, "", "other", 404),
        (TWO, "abc", "other", 404),
        ({**ONE, "c": ["small", "*"]}, "", "other", "c"),
        ({**ONE, "c": ["small", "*"]}, "ab", "big", "wait"),
        ({}, "", "big", "wait"),
    ],
)
def test_the_model_selects_the_ranks(models, away, model, expected):
    assert describe_targets(create_balancer("relay", models, away), {"model": model}) == expected


@pytest.mark.parametrize(
    ("kind", "models", "path", "fields", "expected"),
    [
        ("vllm-router", ONE, CHAT, BIG, "router"),
        ("vllm-router", ONE, CHAT, {}, "router"),
        ("vllm-router", ONE, CHAT, {"model": "alias"}, "router"),
        ("vllm-router", ONE, CHAT, {"model": "adapter"}, "a"),
        ("vllm-router", ONE, CHAT, {"model": "other"}, 404),
        ("vllm-router", ONE, CHAT, {"stream": None}, "ab"),
        ("vllm-router", ONE, CHAT, {"logprobs": None}, "ab"),
        ("vllm-router", ONE, CHAT, {"tools": [{"type": "function", "function": {"name": "now"}}]}, "ab"),
        ("vllm-router", ONE, CHAT, {"tools": [{"type": "function", "function": {"parameters": {}}}]}, "router"),
        ("vllm-router", ONE, "/v1/completions", {"logprobs": None}, "router"),
        ("vllm-router", ONE, "/v1/embeddings", BIG, "router"),
        ("vllm-router", ONE, "/v1/responses/1/cancel", {}, "ab"),
        ("vllm-router", TWO, "/v1/responses/1/cancel", {}, "abc"),
        ("vllm-router", ONE, "/v1/responses/input_tokens", BIG, "ab"),
        ("vllm-router", ONE, f"{CHAT}/batch", BIG, "ab"),
        ("vllm-router", TWO, "/add_worker", {}, "router"),
        ("vllm-router", TWO, "/v1/messages", BIG, "ab"),
        ("vllm-router", TWO, "/v1/messages/count_tokens", BIG, "ab"),
        ("vllm-router", TWO, "/v1/responses", BIG, "ab"),
        ("vllm-router", TWO, "/tokenize", {"model": "small"}, "c"),
        ("vllm-router", TWO, CHAT, BIG, "router"),
        ("vllm-router", TWO, CHAT, {"model": "alias"}, "ab"),
        ("vllm-router", TWO, CHAT, {}, "ab"),
        ("vllm-router", {}, "/v1/messages", BIG, "router"),
        ("ascend-proxy", ONE, CHAT, BIG, "router"),
        ("ascend-proxy", ONE, "/v1/messages", BIG, "ab"),
        ("command", ONE, "/v1/messages", {"model": "other"}, "router"),
    ],
)
def test_what_bypasses_a_router(kind, models, path, fields, expected):
    assert describe_targets(create_balancer(kind, models), fields, path) == expected


def test_prefill_and_decode_are_reached_only_through_the_router():
    balancer = create_balancer("vllm-router", ONE, has_stages=True)
    assert describe_targets(balancer, {**BIG, "stream": None}) == "router"


def test_any_rank_answers_a_get():
    assert describe_targets(create_balancer("relay", TWO, "a"), {}, "/version", method="GET") == "bc"


@pytest.mark.parametrize(
    ("kind", "model", "expected"),
    [
        ("relay", "small", "c"),
        ("relay", None, "c"),
        ("relay", "big", 401),
        ("vllm-router", "small", "router"),
        ("vllm-router", None, "c"),
        ("command", "small", "router"),
        ("command", "big", 401),
        ("command", None, 401),
    ],
)
def test_a_key_reaches_only_its_model(kind, model, expected):
    ring = KeyRing()
    ring.groups = {group: {"models": names, "keys": [group], "next_keys": []} for group, names in TWO.items()}
    access = Access(ring, ("c",), ring.find_groups(["c"]), is_restricted=True)
    assert describe_targets(create_balancer(kind, TWO), {"model": model}, access=access) == expected


@pytest.mark.parametrize(("offered", "expected"), [((), "router"), (("key",), "b")])
def test_a_request_without_the_ranks_key_stays_with_the_router_that_adds_it(offered, expected):
    ring = KeyRing()
    groups = {
        group: {"models": names, "keys": ["key"], "next_keys": [], "generation": ""} for group, names in ONE.items()
    }
    ring.update({"groups": groups, "prefill_groups": {}, "has_outdated_router": False, "shares_cache": False})
    balancer = create_balancer("ascend-proxy", ONE, avoided=["a"])
    assert describe_targets(balancer, BIG, access=Access(ring, offered, ring.find_groups(offered))) == expected


def test_a_state_without_ranks_keeps_the_last_ones():
    balancer = create_balancer("relay", ONE)
    balancer.update(create_state() | {"models": ONE})
    assert describe_targets(balancer, BIG) == "ab"
    balancer.update(create_state() | {"backends": []})
    assert describe_targets(balancer, BIG) == "wait"


def test_a_conversation_stays_with_its_prompt_when_the_load_has_ended():
    balancer = create_balancer("relay", ONE)
    demand = Demand("POST", CHAT, conversation=b"1")
    home = balancer.choose(demand, OPEN)
    balancer.record_prompt(demand, home)
    with ExitStack() as attempts:
        for _ in range(5):
            assert attempts.enter_context(balancer.assign(demand, OPEN)) == home
        balancer.record_prompt(demand, balancer.choose(demand, OPEN))
    assert balancer.choose(demand, OPEN) != home
    assert not any(balancer.loads.read(balancer.table.ranks).values())


def test_the_model_of_a_form_is_read():
    form = b'--x\r\nContent-Disposition: form-data; name="model"\r\nContent-Type: text/plain\r\n\r\nsmall\r\n--x--'
    assert read_demand("POST", "/v1/audio/transcriptions", {}, form).model == "small"


@pytest.mark.parametrize(
    ("args", "names"),
    [
        ({}, ["/m"]),
        ({"served-model-name": ["z", "a"]}, ["z", "a"]),
        ({"enable-lora": True, "lora-modules": ["x=/x", {"name": "y", "path": "/y"}]}, ["/m", "x", "y", "*"]),
        ({"lora-modules": {"name": "y", "path": "/y"}}, ["/m", "y"]),
        ({"config": "/vllm.yaml"}, ["/m", "*"]),
    ],
)
def test_the_names_of_a_group(args, names, tmp_path):
    group = {"ranks": {"n0": 1}, "model": "/m", "args": args}
    file = {"cluster": "c", "nodes": {"n0": {"address": "10.0.0.1"}}, "groups": {"serve": group}}
    cluster = parse_cluster_file(json.dumps(file).encode(), "cluster.yaml", tmp_path).cluster
    assert list_request_names(cluster, cluster.groups["serve"]) == names
