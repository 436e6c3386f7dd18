"""A replica that has lost its prefix cache hits is named. A cold cache, and clients without hits, are not."""

from dataclasses import replace
from functools import partial

import pytest

from tests.policy.test_poor_responses import WatchedReplicas
from tests.policy.test_traffic_evidence import describe_update, find_evidence
from yrnode.explain.incidents.advice import find_variant
from yrnode.explain.status.uneven_replicas import _find_slow
from yrnode.model.traffic import Flow
from yrnode.policy.routing.recent_requests import RecentRequests, SampledRequest

REQUEST = {"size": 16_000, "tokens": 20, "max_tokens": 20, "is_stream": True}


def add_documents(replicas, count=3, per_s=1.5, **fields):
    """Each question is about one of so many documents, which the first generation of each replica has cached."""

    def create_prompt():
        return replicas.create_prompt(document=replicas.random.randint(1, count), **REQUEST | fields)

    for replica in replicas.replicas.values():
        for document in range(1, count + 1):
            replica.documents.add((document, 1))
            replicas._work.record_opening(document, "", replica.name, 1)
    replicas.add_arrivals(per_s, create_prompt)


def add_agents(replicas):
    replicas.add_loops(10, lambda: replicas.create_prompt(**REQUEST | {"size": 1000}), turns=12)


def add_many_clients(replicas):
    """No client has requests at both replicas."""
    for number in range(20):
        place = {"address": f"127.0.1.{number}", "only_at": ("blue", "green")[number % 2]}
        add_documents(replicas, per_s=0.08, **place)


def add_unique_prompts_at_blue(replicas):
    add_documents(replicas, only_at="green")
    replicas.add_arrivals(1, lambda: replicas.create_prompt(only_at="blue", **REQUEST))


def add_salted_client_at_blue(replicas):
    add_documents(replicas, only_at="green")
    add_documents(replicas, per_s=1, only_at="blue", misses_cache=True, address="127.0.0.2")


def restart_blue(add_traffic, *, has_prefix_cache):
    replicas = WatchedReplicas("blue", "green")
    add_traffic(replicas)
    replicas.run(100)
    vars(replicas.replicas["blue"]).update(generation=2, has_prefix_cache=has_prefix_cache)
    return replicas


def list_changes(replicas, update):
    replicas.run(60)
    recent = RecentRequests()
    recent.add((SampledRequest(record, record.time) for record in replicas.records), replicas.now)
    return [change.text for change in find_evidence(update, recent.list_since(0)).changes]


UPDATES = pytest.mark.parametrize(
    "update", [describe_update(), replace(describe_update(), old_replicas={})], ids=["old replica", "last replica"]
)
HEALTHY = pytest.mark.parametrize(
    "add_traffic",
    [
        add_documents,
        partial(add_documents, count=40),
        partial(add_documents, count=2000),
        partial(add_documents, misses_cache=True),
        add_agents,
        add_many_clients,
        add_unique_prompts_at_blue,
        add_salted_client_at_blue,
    ],
)


@UPDATES
@pytest.mark.parametrize("add_traffic", [add_documents, add_agents, add_many_clients])
def test_a_rollout_names_the_lost_hits_first(add_traffic, update):
    changes = list_changes(restart_blue(add_traffic, has_prefix_cache=False), update)
    assert changes[0].startswith("has lost its prefix cache hits: hit rate 0%, but ")


@UPDATES
@HEALTHY
def test_a_rollout_accepts_a_cold_cache_and_clients_without_hits(add_traffic, update):
    changes = list_changes(restart_blue(add_traffic, has_prefix_cache=True), update)
    assert changes == []


@HEALTHY
def test_a_cold_cache_and_clients_without_hits_make_no_slow_replica(add_traffic):
    assert restart_blue(add_traffic, has_prefix_cache=True).watch(160) == set()


@pytest.mark.parametrize(
    ("fault", "variant"), [({"has_prefix_cache": False}, "lost_hits"), ({"path_s_per_byte": 1e-4}, "")]
)
def test_a_slow_replica_has_the_advice_for_its_cause(fault, variant):
    replicas = restart_blue(add_documents, has_prefix_cache=True)
    vars(replicas.replicas["blue"]).update(fault)
    assert replicas.watch(160, until=bool) == {("slow-replica", "blue")}
    cause = replicas.findings[0].cause
    assert find_variant(cause) == variant
    assert cause.detail.startswith("hit rate 0%, but 90% on green") == bool(variant)


@pytest.mark.parametrize(
    ("queries", "hits", "detail"),
    [(4000, 0, "hit rate 0%, but 90% on green; TPOT"), (4000, 800, None), (4000, 3600, "TPOT"), (0, 0, "TPOT")],
    ids=["lost", "warming up", "equal", "unknown"],
)
def test_the_metrics_of_a_slow_replica_show_its_hits(queries, hits, detail):
    green = Flow(1, 20, token_gaps=20, token_gaps_s=0.4, prompt_tokens=4000, cache_queries=4000, cache_hits=3600)
    cause = _find_slow(
        "blue", replace(green, token_gaps_s=2, cache_queries=queries, cache_hits=hits), {"green": green}
    )
    assert (cause and cause.detail.partition(" 100 ms")[0]) == detail
