"""When the membership of a ready etcd member is read, which token a single one gets, and how long one may start."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.support.cluster_file import node_file
from tests.support.node_state import create_node_state
from yrnode.api.status import describe_component_cause
from yrnode.config.load import load_cluster
from yrnode.model.cause import Reason
from yrnode.model.check_result import fail, ok, unknown
from yrnode.model.cluster import ClusterState
from yrnode.model.etcd_member import SavedMembership
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.policy.components import component
from yrnode.policy.ranks.stuck_starts import find_failing_gate
from yrnode.process import json_file
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.etcd.etcd_data_dir import MEMBERSHIP_FILE
from yrnode.programs.etcd.member_list import EtcdContext
from yrnode.programs.etcd.membership import EtcdMembership
from yrnode.store.credentials import NO_CREDENTIALS
from yrnode.store.etcd_member import EtcdVersions
from yrnode.telemetry.events import EventLog


def create_member(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(str(node_file(ranks=1)))
    spec = ComponentSpec("etcd", "etcd", Tier.ETCD, (), {}, Path(), Path())
    node_state = create_node_state([spec], 0.0)
    owner = InstanceOwner("c/n0", tmp_path / "state", tmp_path / "run")
    cluster = load_cluster(file)
    shared = {EtcdContext: EtcdContext(NO_CREDENTIALS, lambda: cluster, lambda: True, lambda: asyncio.sleep(0))}
    return EtcdMembership("etcd", HookContext(node_state, cluster, "n0", owner, EventLog(None), shared)), node_state


async def test_a_single_member_gets_a_new_token_unless_it_has_data(tmp_path):
    member, node_state = create_member(tmp_path)
    node_state.adopt_component(replace(node_state.components["etcd"], state=ComponentState.CLEANING))

    async def prepare():
        assert await asyncio.create_task(member._prepare_member()) is None
        return member.argument_values

    try:
        first, second = await prepare(), await prepare()
        assert list(first) == list(second) == [f"--initial-cluster-token={member._cluster}"]
        assert first != second
        (member._data_dir / "member/wal").mkdir(parents=True)
        (member._data_dir / "member/wal/0.wal").write_bytes(b"x" * 64)
        assert await prepare() == {}
    finally:
        await member.close()


async def test_the_membership_is_read_once_per_instance_and_data_id(tmp_path: Path) -> None:
    member, node_state = create_member(tmp_path)
    read = member._member_client.get_membership = AsyncMock(return_value=SavedMembership(1, 2, "s1"))
    member._member_client.read_versions = AsyncMock(return_value=EtcdVersions("3.5.16", "3.5.0"))
    (tmp_path / "state").mkdir()

    async def count_reads(**fields: Any) -> int:
        read.reset_mock()
        node_state.adopt_component(replace(node_state.components["etcd"], **fields))
        for _ in range(3):
            await member.save_state()
        return read.await_count

    try:
        assert await count_reads(instance="i1") == 0, "not ready"
        assert await count_reads(state=ComponentState.READY) == 3, "the data ID is not known yet"
        node_state.cluster = ClusterState(etcd_data_id="s1")
        assert await count_reads() == 1
        assert await count_reads(instance="i2") == 1, "a new instance"
        node_state.cluster, read.return_value = ClusterState(etcd_data_id="s2"), None
        assert await count_reads() == 3, "no response"
        read.return_value = SavedMembership(1, 2, "s2")
        assert await count_reads() == 1, "other data"
        saved = json_file.read_json(tmp_path / "state" / MEMBERSHIP_FILE)
        assert saved == {"cluster_id": 1, "member_id": 2, "etcd_data_id": "s2", "etcd_version": "3.5.16"}
    finally:
        await member.close()


def create_member_state(state=ComponentState.STARTING):
    quorum = CheckSpec("quorum", period_s=1.0, timeout_s=3.0, gate=True, triggers_restart=False)
    gates = (quorum, CheckSpec("write", period_s=10.0, timeout_s=2.0, gate=True))
    spec = ComponentSpec("etcd", "etcd", Tier.ETCD, (), {}, Path(), Path(), start_timeout_s=60.0, checks=gates)
    node_state = create_node_state([spec], 0.0)
    node_state.adopt_component(replace(node_state.components["etcd"], state=state, instance="i1", deadline=60.0))
    return node_state


def test_a_start_waits_for_the_quorum_although_that_check_has_passed_before():
    node_state = create_member_state()
    node_state.record_result("etcd", "i1", "quorum", ok("1 of 1 members available"), 1.0)
    node_state.record_result("etcd", "i1", "write", fail("no response within 2 s"), 2.0)
    node_state.record_result("etcd", "i1", "quorum", fail("waits for n1, n2: no quorum", waits=1.0), 50.0)
    member = node_state.components["etcd"]
    reason = describe_component_cause(member, node_state.create_snapshot(50.0))
    assert reason == "waits for check quorum (waits for n1, n2: no quorum)"
    assert find_failing_gate(member, 50.0) == ""

    node_state.record_result("etcd", "i1", "quorum", ok("2 of 3 members available"), 51.0)
    assert node_state.components["etcd"].missing_gates == ["write"]


@pytest.mark.parametrize("state", [ComponentState.READY, ComponentState.UNHEALTHY])
def test_a_quorum_that_is_lost_after_the_start_is_no_missing_gate(state):
    node_state = create_member_state(state)
    node_state.record_result("etcd", "i1", "quorum", ok("3 of 3 members available"), 1.0)
    node_state.record_result("etcd", "i1", "quorum", fail("waits for n1, n2: no quorum", waits=1.0), 2.0)
    assert "quorum" not in node_state.components["etcd"].missing_gates


def test_waiting_for_other_members_extends_the_start_timeout() -> None:
    node_state = create_member_state()
    for at, result, deadline in (
        (10.0, fail("no answer"), 60.0),
        (50.0, fail("waits for n1, n2", waits=1.0), 110.0),
        (55.0, unknown("its peer port does not answer"), 110.0),
        (90.0, fail("waits for n1, n2", waits=1.0), 150.0),
    ):
        node_state.record_result("etcd", "i1", "quorum", result, at)
        assert node_state.components["etcd"].deadline == deadline
    assert component.find_failure(node_state.components["etcd"], node_state.create_snapshot(149.0)) is None
    over = component.find_failure(node_state.components["etcd"], node_state.create_snapshot(151.0))
    assert over is not None
    assert over.reason is Reason.START_TIMEOUT
