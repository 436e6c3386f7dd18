"""Nodes publish facts that should be equal everywhere, and derive the offsets of each other's clocks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.agent import CoordinationAgent
from tests.support.etcd import ETCD_35, start_etcd
from tests.support.waiting import scale, until
from yrnode.model.cluster import NodeRegistration
from yrnode.node.coordination import node_registrar
from yrnode.node.coordination.cluster_sync import CLOCK_SAMPLES, ClockOffsets
from yrnode.node.coordination.node_registrar import collect_facts


def test_a_delayed_key_does_not_change_a_clock_offset() -> None:
    offsets = ClockOffsets()
    offsets.add_sample("n1", 100.0, 104.0)
    assert offsets.get_offsets() == {"n1": -4.0}
    offsets.add_sample("n1", 200.0, 200.1)
    offsets.add_sample("n2", 300.0, 290.0)
    assert offsets.get_offsets() == {"n1": pytest.approx(-0.1), "n2": 10.0}
    # a changed clock counts when no older key is left
    for _ in range(CLOCK_SAMPLES):
        offsets.add_sample("n2", 300.0, 300.0)
    assert offsets.get_offsets()["n2"] == 0.0


async def test_facts_are_collected_in_a_thread() -> None:
    may_continue, published = threading.Event(), asyncio.Event()
    found: list[object] = []

    def collect() -> dict[str, str]:
        assert may_continue.wait(scale(30))
        return {"CANN": "8.5.0"}

    def publish(facts: object) -> None:
        found.append(facts)
        published.set()

    collect_facts(collect, publish)
    await asyncio.sleep(0)
    assert found == []
    may_continue.set()
    await asyncio.wait_for(published.wait(), scale(30))
    assert found == [{"CANN": "8.5.0"}]


@contextlib.asynccontextmanager
async def pair(where: Path) -> AsyncIterator[tuple[CoordinationAgent, CoordinationAgent]]:
    with start_etcd(where / "etcd", ETCD_35) as etcd:
        agents = [CoordinationAgent(name, ("n0", "n1"), etcd.url, where) for name in ("n0", "n1")]
        for agent in agents:
            await agent.start()
        try:
            yield agents[0], agents[1]
        finally:
            for agent in agents:
                await agent.close()


async def test_nodes_read_each_others_facts_and_clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MIN_REPUBLISH_PERIOD_S", "MAX_REPUBLISH_PERIOD_S", "REPUBLISH_PERIOD_PER_NODE_S"):
        monkeypatch.setattr(node_registrar, name, 0.1)
    async with pair(tmp_path) as (one, two):
        two.registrar.publish_facts({"CANN": "8.5.0"})
        unknown = NodeRegistration("")
        await until(lambda: one.state.cluster.nodes.get("n1", unknown).facts == {"CANN": "8.5.0"})
        await until(lambda: "n1" in one.state.clock_offsets and "n0" in two.state.clock_offsets)
        now = time.time()
        await until(lambda: one.state.cluster.nodes["n0"].published_at > now)
        assert abs(one.state.clock_offsets["n1"]) < 1.0
        assert set(one.state.clock_offsets) == {"n1"}
