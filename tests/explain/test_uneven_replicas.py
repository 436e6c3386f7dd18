"""Which differences between replicas are a problem."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from tests.policy.incident_snapshots import add_health, cluster, get_status
from tests.policy.replica_snapshots import add_replica
from yrnode.config.load import parse_cluster_file
from yrnode.explain.status.uneven_replicas import find_uneven_replicas
from yrnode.model.traffic import MAX_GAP_S, Flow, NodeTraffic, Traffic
from yrnode.node.reporting import traffic_watch
from yrnode.node.state import NodeState

UNEQUAL = add_replica(cluster())
EQUAL = replace(UNEQUAL, group_layouts=dict.fromkeys(("serve", "green"), UNEQUAL.group_layouts["green"]))


def traffic(token_s=0.02, requests=2.0, prompt=100, answer=50, waiting=0):
    tokens = requests * answer
    rates = Flow(requests, tokens, 0, tokens, tokens * token_s, prompt_tokens=requests * prompt)
    return Traffic(rates, round(tokens * token_s), waiting, 0.1)


CASES = {
    "equal": (traffic(), traffic(), EQUAL, []),
    "slow": (traffic(0.08), traffic(), EQUAL, ["slow-replica"]),
    "slow, and so with fewer requests": (traffic(0.08, requests=0.5), traffic(), EQUAL, ["slow-replica"]),
    "twice as slow": (traffic(0.04), traffic(), EQUAL, []),
    "both fast": (traffic(0.008), traffic(0.002), EQUAL, []),
    "longer prompts": (traffic(0.2, requests=0.1, prompt=900), traffic(), EQUAL, []),
    "longer answers": (traffic(0.2, requests=0.1, answer=900), traffic(), EQUAL, []),
    "more requests": (traffic(0.2, requests=9), traffic(), EQUAL, []),
    "few tokens": (traffic(0.2, requests=0.02), traffic(), EQUAL, []),
    "fewer ranks": (traffic(0.2), traffic(), UNEQUAL, []),
    "idle beside a queue": (traffic(requests=0), traffic(waiting=5), UNEQUAL, ["idle-replica"]),
    "idle without a queue": (traffic(requests=0), traffic(), EQUAL, []),
    "short answers beside a queue": (traffic(answer=1), traffic(waiting=5), EQUAL, []),
    "not in the router": (
        traffic(requests=0),
        traffic(waiting=5),
        add_health(EQUAL, "r", routed_groups=("serve",)),
        [],
    ),
}


@pytest.mark.parametrize(("green", "other", "s", "kinds"), CASES.values(), ids=CASES)
def test_the_comparison(green, other, s, kinds):
    found = find_uneven_replicas({"green": green, "serve": other}, s)
    assert [(cause.reason.value, cause.component) for cause in found] == [(kind, "green") for kind in kinds]


def test_the_speed_of_a_replica_has_one_source():
    slow = {"green": traffic(0.08), "serve": traffic()}
    [cause] = find_uneven_replicas(slow, EQUAL)
    assert cause.detail == "TPOT 80 ms, but 20 ms on serve"
    assert list(find_uneven_replicas(slow, EQUAL, recorded=["green"])) == []
    idle = {"green": traffic(requests=0), "serve": traffic(waiting=5)}
    assert [each.reason.value for each in find_uneven_replicas(idle, EQUAL, recorded=["green"])] == ["idle-replica"]


REPLICAS = b"""
cluster: c
nodes: {g: {address: 192.0.2.1}, n0: {address: 192.0.2.2}}
groups: {green: {ranks: {g: 1}, model: m}, serve: {ranks: {n0: 1}, model: m}}
"""


async def test_the_node_with_the_queue_reports_an_idle_replica_while_that_lasts(monkeypatch):
    clock = Mock()
    monkeypatch.setattr(traffic_watch, "time", clock)
    monkeypatch.setattr(NodeState, "create_snapshot", lambda *_: EQUAL)
    state, history = NodeState({}, node_name="n0"), Mock()
    peers = SimpleNamespace(
        read_reports=AsyncMock(return_value={"g": NodeTraffic({"green": traffic(requests=0)}, {})})
    )
    file = parse_cluster_file(REPLICAS, "c.yaml", Path("/"))
    watch = traffic_watch.TrafficWatch(state, None, lambda: file.cluster, history, peers)

    async def observe(now, waiting):
        clock.monotonic.return_value = now
        history.sum_groups.return_value = {"serve": traffic(waiting=waiting)}
        await watch.observe()
        problems = get_status(replace(EQUAL, problems=state.problems))["problems"]
        return [(p["kind"], p["component"], p["advice"]["action_needed"]) for p in problems]

    lasted_s = traffic_watch.UNEVEN_S
    assert await observe(0, waiting=5) == await observe(lasted_s - 1, waiting=5) == []
    assert await observe(lasted_s, waiting=5) == [("idle-replica", "green", False)]
    assert await observe(lasted_s + MAX_GAP_S - 1, waiting=0) == [("idle-replica", "green", False)]
    assert await observe(lasted_s + MAX_GAP_S, waiting=0) == []
