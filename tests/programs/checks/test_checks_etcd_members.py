"""The checks of one etcd member among three: a lost quorum is not its own failure."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from tests.programs.checks.conftest import SUBJECT, create_context
from tests.support.etcd import ETCD_35, Etcd, free_ports, start_etcds
from tests.support.waiting import until
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.etcd_member import MembershipNotice, SavedMembership
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.etcd.member_checks import EtcdQuorumCheck, EtcdReadCheck, EtcdWriteCheck
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.etcd_member import EtcdMemberClient, MembershipAnnouncer
from yrnode.store.http_transport import HttpTransport

KEY = "/yrnode/c/store"


def get_peer_url(member: Etcd) -> str:
    return next(arg for arg in member.argv if arg.startswith("--listen-peer-urls=")).partition("=")[2]


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Etcd]]:
    with start_etcds(tmp_path_factory.mktemp("trio"), ETCD_35, 3) as members:
        yield members


@pytest_asyncio.fixture
async def client() -> AsyncIterator[EtcdMemberClient]:
    client = EtcdMemberClient()
    yield client
    await client.close()


@pytest_asyncio.fixture
async def context(trio: list[Etcd], client: EtcdMemberClient) -> AsyncIterator[CheckContext]:
    """The context on the node of the first member."""
    store = Store(HttpTransport([trio[0].url], timeout_s=2.0))
    yield replace(create_context(), store=store, member_client=client)
    await store.close()


async def check_quorum(trio: list[Etcd], context: CheckContext) -> CheckResult:
    """As on the first member's node. The others are n1 and n2."""
    own_url, *others = map(get_peer_url, trio)
    params = {"peer": own_url, "others": {f"n{i}": url for i, url in enumerate(others, 1)}, "log": os.devnull}
    return await EtcdQuorumCheck(CheckSpec("quorum", period_s=1.0, timeout_s=3.0, params=params), context).probe(
        SUBJECT
    )


async def read(trio: list[Etcd], context: CheckContext) -> CheckResult:
    spec = CheckSpec("read", period_s=1.0, timeout_s=2.0, params={"key": KEY, "url": trio[0].url})
    return await EtcdReadCheck(spec, context).probe(SUBJECT)


async def test_a_lost_quorum_is_not_a_failure_of_the_member(trio: list[Etcd], context: CheckContext) -> None:
    assert (await check_quorum(trio, context)).status is CheckStatus.OK
    assert (await read(trio, context)).status is CheckStatus.OK

    trio[1].kill()
    two = await check_quorum(trio, context)
    assert (two.status, "n1" in two.detail, "n2" in two.detail) == (CheckStatus.OK, True, False)

    trio[2].freeze()
    try:
        one = await check_quorum(trio, context)
        assert (one.status, one.measurements) == (CheckStatus.FAIL, {"waits": 1.0})
        assert "n1, n2" in one.detail
        assert "1 of 3" in one.detail
        own = await read(trio, context)
        assert (own.status, "this member responds" in own.detail) == (CheckStatus.UNKNOWN, True)

        # A frozen member fails, with or without a quorum.
        trio[0].freeze()
        try:
            assert (await read(trio, context)).status is CheckStatus.FAIL
            assert (await check_quorum(trio, context)).status is CheckStatus.UNKNOWN
        finally:
            trio[0].thaw()

        # After a restart without a quorum, only its peer port responds.
        trio[0].restart(wait=False)

        async def find_failure():
            result = await check_quorum(trio, context)
            return result.status is CheckStatus.FAIL and result

        alone = await until(find_failure)
        assert alone.measurements == {"waits": 1.0}
        write = CheckSpec("write", period_s=1.0, timeout_s=2.0, params={"key": "/yrnode/c/probe/n0"})
        assert (await EtcdWriteCheck(write, context).probe(SUBJECT)).status is CheckStatus.FAIL
    finally:
        trio[2].thaw()
        trio[1].start(wait=False)
    for member in trio:
        member.wait_ready(40)
    assert (await check_quorum(trio, context)).status is CheckStatus.OK


async def test_a_member_of_another_cluster_than_the_majority_fails(
    trio: list[Etcd], context: CheckContext, tmp_path: Path
) -> None:
    client_port, peer_port = free_ports(2)
    foreign = Etcd(tmp_path, ETCD_35, (), client_port, (peer_port,))
    foreign.start()
    try:
        result = await check_quorum([foreign, trio[1], trio[2]], context)
        assert (result.status, result.measurements) == (CheckStatus.FAIL, {"foreign_members": 2.0})
        assert "n1, n2" in result.detail
        assert (await check_quorum([trio[0], trio[1], foreign], context)).status is CheckStatus.OK, "one of two"
    finally:
        foreign.kill()


async def test_members_can_be_listed_added_and_removed(
    trio: list[Etcd], context: CheckContext, client: EtcdMemberClient
) -> None:
    await context.store.put(KEY, b"uuid")
    cluster = await client.get_active_cluster("n1", trio[1].url, KEY)
    assert cluster is not None
    assert (cluster.node, cluster.etcd_data_id) == ("n1", "uuid")
    assert {m.name: m.peer_urls for m in cluster.members} == {f"m{i}": (get_peer_url(m),) for i, m in enumerate(trio)}
    ids = {m.name: m.id for m in cluster.members}
    assert await client.get_membership(trio[0].url, KEY) == SavedMembership(cluster.cluster_id, ids["m0"], "uuid")
    port = await client.query_peer_port(get_peer_url(trio[2]))
    assert port is not None
    assert (port.cluster_id, port.is_established) == (cluster.cluster_id, True)
    assert set(port.members) == set(cluster.members)

    async def add_member() -> int:
        try:
            return await client.add_learner(trio[0].url, "http://127.0.0.1:9")
        except StoreUnavailable as e:
            # For 5 s after a member has come back.
            if "unhealthy cluster" in str(e):
                return 0
            raise

    added = await until(add_member)
    larger = await client.get_active_cluster("n0", trio[0].url, KEY)
    assert larger is not None
    (new,) = (m for m in larger.members if m.id == added)
    assert (new.started, new.is_learner, new.peer_urls) == (False, True, ("http://127.0.0.1:9",))
    await client.remove_member(trio[0].url, added)
    restored = await client.get_active_cluster("n0", trio[0].url, KEY)
    assert restored is not None
    assert set(restored.members) == set(cluster.members)


async def test_a_node_announces_its_membership_until_its_etcd_uses_the_port(client: EtcdMemberClient) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    assert await client.query_peer_port(url) is None
    announcer = MembershipAnnouncer("c", "127.0.0.1", port)
    try:
        for notice in (MembershipNotice.NEW, MembershipNotice.ESTABLISHED):
            await announcer.announce(notice)
            found = await client.query_peer_port(url)
            assert found is not None
            assert (found.notice, found.yrnode_cluster, found.members, found.is_established) == (
                notice,
                "c",
                (),
                False,
            )
        await announcer.announce(None)
        assert await client.query_peer_port(url) is None
        await announcer.announce(MembershipNotice.NEW)
        assert await client.query_peer_port(url) is not None
    finally:
        await announcer.stop_announcing()
    assert await client.query_peer_port(url) is None


async def test_a_starting_member_ignores_the_announcement(client: EtcdMemberClient, tmp_path: Path) -> None:
    """It requests a list of members from every peer before it creates a cluster."""
    client_port, own_port, other_port = free_ports(3)
    announcer = MembershipAnnouncer("c", "127.0.0.1", other_port)
    await announcer.announce(MembershipNotice.NEW)
    member = Etcd(tmp_path, ETCD_35, (), client_port, (own_port, other_port))
    try:
        member.start(wait=False)
        url = f"http://127.0.0.1:{own_port}"
        port = await until(lambda: client.query_peer_port(url))
        assert (len(port.members), port.is_established) == (2, False)
        assert member.running
    finally:
        member.kill()
        await announcer.stop_announcing()
