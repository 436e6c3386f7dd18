"""Which prefill and decode ranks get a request, and which messages release its blocks."""

import sys
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.support.relay import create_settings, create_state
from yrnode.injected.middleware.connectors import list_release_messages, read_lease
from yrnode.injected.middleware.engine import BlockLease
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand

PAIRS = {"d1": ["p1", "p2"], "d2": ["p1", "p2"], "other-d": ["other-p"]}
MODELS = {"d1": ["m"], "d2": ["m"], "other-d": ["other"]}


def create_balancer(pairs=PAIRS):
    groups = (*MODELS, "p1", "p2", "other-p")
    backends = [{"url": f"http://{group}:{port}", "group": group} for group in groups for port in (1, 2)]
    balancer = Balancer(create_settings("", ""))
    balancer.update(create_state(backends=[], stage_backends=backends, prefill_groups=pairs, models=MODELS))
    return balancer


def choose(balancer, conversation=b"one", size=1000, model="m", path="/v1/messages", failed=()):
    demand = Demand("POST", path, model, conversation, size=size)
    with balancer.assign(demand, Access(), failed) as target:
        balancer.record_prompt(demand, target)
        return target


def test_a_conversation_keeps_its_prefill_rank_while_decode_follows_the_load():
    balancer = create_balancer()
    targets = []
    with ExitStack() as open_requests:
        for _ in range(12):
            targets.append(choose(balancer))
            open_requests.enter_context(balancer.count_load(targets[-1]))
    assert list(Counter(targets).values()) == [3, 3, 3, 3]
    assert len({target.prefill for target in targets}) == 1


@pytest.mark.parametrize(
    ("in_flight", "own", "stays"),
    [(20_000, 1000, True), (600_000, 1000, False), (600_000, 600_000, True), (1_200_000, 600_000, False)],
)
def test_it_leaves_when_the_prompts_in_flight_are_longer_than_its_own(in_flight, own, stays):
    balancer = create_balancer()
    home = choose(balancer).prefill
    with balancer.count_load(home, in_flight):
        assert (choose(balancer, size=own).prefill == home) == stays


@pytest.mark.parametrize("pairs", [PAIRS, {**PAIRS, "d1": ["p2"], "d2": []}])
@pytest.mark.parametrize("model", ["m", "other"])
def test_exactly_the_pairs_of_the_model_are_used(pairs, model):
    balancer = create_balancer(pairs)
    targets = [choose(balancer, bytes([number]), model=model) for number in range(50)]
    expected = {(prefill, decode) for decode in pairs for prefill in pairs[decode] if model in MODELS[decode]}
    assert {(target.prefill.group, target.group) for target in targets} == expected


def test_a_failure_moves_only_its_own_stage():
    balancer = create_balancer()
    first = choose(balancer)
    second = choose(balancer, failed=[first.prefill])
    assert second == first
    assert second.prefill.group != first.prefill.group
    third = choose(balancer, failed=[second])
    assert third.group != second.group
    assert third.prefill == second.prefill


def test_counting_tokens_needs_no_prefill():
    assert choose(create_balancer(), path="/v1/messages/count_tokens").prefill is None


DONE = (b"done_recving_msg", "r")


@pytest.mark.parametrize(
    ("own_params", "lease", "messages"),
    [
        (
            {"remote_multi_nodes_meta_mapping": {"0": {"host": "a", "handshake_port": 70}, "1": {"host": "b"}}},
            BlockLease(900),
            [("a", 70, (*DONE, {})), ("b", 11, (*DONE, {}))],
        ),
        ({"remote_kv_lease_duration": 120}, BlockLease(120, is_renewed=True), [("h", 10, DONE)]),
        ({"tp_size": 1, "remote_num_tokens": 5}, BlockLease(30, is_renewed=True), []),
    ],
    ids=["Mooncake V1", "Mooncake V2", "NIXL"],
)
def test_the_lease_and_the_release_of_each_connector(monkeypatch, own_params, lease, messages):
    monkeypatch.setitem(sys.modules, "vllm.envs", SimpleNamespace(VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT=900))
    params = {"remote_request_id": "r", "remote_host": "h", "remote_port": 10, **own_params}
    assert read_lease(params, {}) == lease
    assert list_release_messages(params) == messages
