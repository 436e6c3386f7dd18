"""Healthy replicas with uneven traffic are not blamed, and faulty ones are found soon."""

import os

import pytest

from tests.support.simulated_replicas import Replica, SimulatedReplicas
from yrnode.policy.routing.response_comparison import Difference, Flaw, compare_responses

HEALTHY_S = int(os.environ.get("YRNODE_TEST_HEALTHY_S", "400"))
SEED = int(os.environ.get("YRNODE_SIM_FIRST_SEED", "1"))


def list_clear(cluster):
    return {
        (name, difference.flaw)
        for name in cluster.replicas
        for difference in compare_responses(*cluster.split_records(name), is_concurrent=True)
        if difference.is_clear
    }


def add_mixed(cluster):
    cluster.add_arrivals(4, cluster.create_prompt)


def add_nearly_too_much(cluster):
    cluster.add_arrivals(4, lambda: cluster.create_prompt(9000))


def add_agents(cluster):
    cluster.add_loops(12, cluster.create_prompt, turns=30)


def add_uniform_loops(cluster):
    cluster.add_loops(9, lambda: cluster.create_prompt(size=3000, tokens=20, max_tokens=20, is_stream=True))


def add_long_prompts_at_one(cluster):
    add_mixed(cluster)
    cluster.add_loops(2, lambda: cluster.create_prompt(size=150_000, tokens=500, only_at="a"))


def add_odd_sticky_client(cluster):
    cluster.add_arrivals(0.5, cluster.create_prompt)
    cluster.add_loops(4, lambda: cluster.create_prompt(conversation=-1, tokens=0, max_tokens=None))


def add_short_limits_at_one(cluster):
    add_mixed(cluster)
    cluster.add_arrivals(4, lambda: cluster.create_prompt(300, tokens=2, max_tokens=2, only_at="a"))


def add_queue_at_small_replica(cluster):
    cluster.replicas["a"].capacity = 2
    add_mixed(cluster)
    cluster.add_loops(8, lambda: cluster.create_prompt(only_at="a"))


def add_flood(cluster):
    for replica in cluster.replicas.values():
        replica.capacity = 8
    cluster.add_loops(60, cluster.create_prompt)


@pytest.mark.parametrize(
    "add_traffic",
    [
        add_mixed,
        add_nearly_too_much,
        add_agents,
        add_long_prompts_at_one,
        add_odd_sticky_client,
        add_short_limits_at_one,
        add_queue_at_small_replica,
        add_flood,
    ],
)
def test_no_healthy_replica_is_blamed(add_traffic):
    cluster = SimulatedReplicas(SEED)
    add_traffic(cluster)
    for step in range(HEALTHY_S // 40):
        if step % 5 == 4:
            # A restart empties the cache.
            cluster.replicas["b"].generation += 1
        cluster.run(40)
        assert list_clear(cluster) == set(), cluster.now


def cut_to(tokens, finish_reason):
    def spoil(record):
        record.attempts[0].events = min(record.attempts[0].events, tokens + 3)
        record.completion_tokens = record.completion_tokens and min(record.completion_tokens, tokens)
        record.finish_reason = finish_reason

    return spoil


def add_plain_requests(cluster):
    cluster.add_arrivals(4, lambda: cluster.create_prompt(1000, tokens=40, is_stream=False))


@pytest.mark.parametrize(
    ("add_traffic", "fault", "flaw", "limit_s"),
    [
        (add_uniform_loops, {"path_s_per_byte": 1 / 700}, Flaw.TTFT, 45),
        (add_uniform_loops, {"path_s_per_byte": 1 / 3000}, Flaw.TTFT, 45),
        (add_uniform_loops, {"decode_slowdown": 5}, Flaw.TPOT, 45),
        (add_mixed, {"path_s_per_byte": 1 / 1000}, Flaw.TTFT, 90),
        (add_mixed, {"prefill_slowdown": 8}, Flaw.TTFT, 120),
        (add_mixed, {"decode_slowdown": 6}, Flaw.TPOT, 120),
        (add_plain_requests, {"decode_slowdown": 5}, Flaw.DURATION, 60),
        (add_mixed, {"spoil": cut_to(0, "stop")}, Flaw.EMPTY, 60),
        (add_mixed, {"spoil": cut_to(5, "length")}, Flaw.TRUNCATED, 60),
        (add_mixed, {"spoil": cut_to(5, "stop")}, Flaw.SHORTER, 60),
    ],
)
def test_a_faulty_replica_is_found_after_a_healthy_past(add_traffic, fault, flaw, limit_s):
    cluster = SimulatedReplicas(SEED)
    add_traffic(cluster)
    cluster.run(200)
    vars(cluster.replicas["b"]).update(fault)
    found = set()
    for _ in range(limit_s // 5):
        cluster.run(5)
        found |= list_clear(cluster)
        if ("b", flaw) in found:
            break
    assert ("b", flaw) in found
    assert {name for name, _ in found} == {"b"}


def test_a_replica_is_compared_with_its_own_past():
    cluster = SimulatedReplicas(SEED, Replica("a"))
    add_uniform_loops(cluster)
    cluster.run(60)
    before, cluster.records = cluster.records, []
    cluster.replicas["a"].decode_slowdown = 10
    cluster.run(12)
    assert [each.is_clear for each in compare_responses(cluster.records, before)] in ([], [False])
    cluster.run(60)
    assert [(each.flaw, each.is_clear) for each in compare_responses(cluster.records, before)] == [(Flaw.TPOT, True)]
    assert compare_responses([], before) == compare_responses(before, []) == []


def test_a_difference_has_its_figures():
    slow = Difference(Flaw.TTFT, own=4.52, reference=0.104, worse=20, pairs=21, odds=1e5)
    assert slow.describe("on a") == "TTFT 4.5 s, but 104 ms on a (20 of 21 comparable requests)"
