"""Eight nodes restart a group together: the real coordination over a real etcd, without processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest_asyncio

from tests.support.agent import CoordinationAgent
from tests.support.etcd import ETCD_35, start_etcd
from tests.support.waiting import until
from yrnode.model.lifecycle import ComponentOperation

NAMES = tuple(f"n{i}" for i in range(8))


@pytest_asyncio.fixture
async def agents(tmp_path: Path) -> AsyncIterator[list[CoordinationAgent]]:
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        found = [CoordinationAgent(name, NAMES, etcd.url, tmp_path) for name in NAMES]
        for agent in found:
            await agent.start()
        await until(lambda: all(a.ready for a in found))
        yield found
        for agent in found:
            await agent.close()


async def test_a_restart_on_any_node_stops_and_starts_all_nodes(agents: list[CoordinationAgent]) -> None:
    for requester in agents:
        restarted = (requester.generation[0] + 1, "running")
        requester.restart()
        await until(lambda g=restarted: all(a.ready and a.generation == g for a in agents))
        last_stop = max(agent.at[ComponentOperation.STOP] for agent in agents)
        assert all(agent.at[ComponentOperation.START] > last_stop for agent in agents)


async def test_a_dead_node_becomes_absent_which_restarts_nothing(agents: list[CoordinationAgent]) -> None:
    *others, dead = agents
    before = dead.generation
    await dead.close(crash=True)
    await until(lambda: all(dead.name in a.state.absent_nodes for a in others))
    assert {a.generation for a in others} == {before}
