"""Requests to single etcd members: member list, health and membership changes.

The client port of a member answers only after the first quorum. Its peer port answers from the start, with the member
list that this member knows. While a node's etcd waits to start, yrnode itself answers on the peer port and reports
whether the node is new.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import ssl
from dataclasses import dataclass, replace
from typing import TypeVar

import aiohttp

from yrnode.model.etcd_member import ActiveEtcdCluster, EtcdMemberEntry, MembershipNotice, SavedMembership
from yrnode.model.json_text import parse_json
from yrnode.store import codec, wire
from yrnode.store.credentials import NO_CREDENTIALS, Credentials, ReloadingContext
from yrnode.store.errors import StoreError, StoreRejected
from yrnode.store.http_responses import open_session, read_at_most
from yrnode.store.http_transport import HttpTransport
from yrnode.store.wire import Json, Request
from yrnode.util.timing import run_with_timeout

T = TypeVar("T")

NOTICE_KEY = "yrnode-member"
"""The key of the MembershipNotice that yrnode sends on the peer port."""
CLUSTER_KEY = "yrnode-cluster"
"""The key of the yrnode cluster's name in the same message."""
TIMEOUT_S = 1.0
CHANGE_TIMEOUT_S = 5.0
_MAX_REPLY_BYTES = 256 * 1024
_MAX_VERSIONS_BYTES = 512
_OPENSSL_CODES = re.compile(r"\[SSL[^]]*\] | \(_ssl\.c:\d+\)")


@dataclass(frozen=True)
class PeerPortReply:
    """The reply of a peer port: from etcd its cluster ID and members, from yrnode a notice and the cluster's name."""

    cluster_id: int = 0
    members: tuple[EtcdMemberEntry, ...] = ()
    notice: MembershipNotice | None = None
    yrnode_cluster: str = ""

    @property
    def is_established(self) -> bool:
        """Whether this cluster has ever had a quorum, which members need to publish their client URLs."""
        return any(member.started for member in self.members)


@dataclass(frozen=True)
class EtcdVersions:
    """The versions of a member and of its cluster. Both are empty if the member has not answered."""

    member: str = ""
    cluster: str = ""


class EtcdMemberClient:
    """Sends each request once, and only to the given member. Raises only StoreErrors."""

    def __init__(self, credentials: Credentials = NO_CREDENTIALS) -> None:
        self._credentials = credentials
        # Each request names its endpoint, so this one is never used.
        unused = ("http://127.0.0.1",)
        self._transport = HttpTransport(unused, TIMEOUT_S, credentials)
        # A login needs a quorum, but `is_responding` must work without one.
        self._transport_without_user = HttpTransport(unused, TIMEOUT_S, replace(credentials, user="", password=""))
        self._session: aiohttp.ClientSession | None = None
        self.refusals: dict[str, str] = {}
        """By the URL of a peer port: why its last query has failed, if it is open but a side has refused TLS."""

    async def query_peer_port(self, url: str) -> PeerPortReply | None:
        """Read what answers on a peer port. Needs no quorum. Return None if neither etcd nor yrnode answers."""
        try:
            reply = await run_with_timeout(self._read_peer_port(url), TIMEOUT_S)
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError, *wire.MALFORMED) as e:
            self.refusals[url] = _describe_refusal(e) if url.startswith("https:") else ""
            return None
        self.refusals.pop(url, None)
        return reply

    async def get_active_cluster(self, node: str, url: str, key: str) -> ActiveEtcdCluster | None:
        """Read the cluster of the member at this client URL. Return None without a quorum.

        `key` holds the ID of etcd's data. Reading it first makes sure that the member list is up to date: etcd 3.4
        has no linearizable read of the list.
        """
        found = await self._read_after_data_id(url, key, Request("cluster/member/list", {}, _parse_members))
        return ActiveEtcdCluster(node, found[1][0], found[0], found[1][1]) if found else None

    async def get_membership(self, url: str, key: str) -> SavedMembership | None:
        """Read the IDs of the member at this client URL. Return None without a quorum."""
        # From the header of a read, because some versions of etcd give their status only to the role root.
        found = await self._read_after_data_id(url, key, Request("kv/range", wire.get(key).body, _parse_ids))
        return SavedMembership(*found[1], found[0]) if found else None

    async def is_responding(self, url: str) -> bool:
        """Return whether the member at this client URL answers, with or without a quorum."""
        try:
            await self._transport_without_user.call_endpoint(url, _GET_IDS)
        except StoreError as e:
            # With users, etcd 3.5.28 and later reject this request, which is an answer too.
            return isinstance(e, StoreRejected)
        return True

    async def read_record(self, url: str, key: str, kind: type[T]) -> T | None:
        """Read a key at this client URL. None without a valid value, and without a quorum."""
        try:
            kv = await self._transport.call_endpoint(url, wire.get(key), timeout_s=CHANGE_TIMEOUT_S)
        except StoreError:
            return None
        return codec.decode_if_valid(kind, kv)

    async def read_versions(self, url: str) -> EtcdVersions:
        """Read those of the member at this client URL. Needs no user and no quorum."""
        try:
            return await run_with_timeout(self._read_versions(url), TIMEOUT_S)
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError, *wire.MALFORMED):
            return EtcdVersions()

    async def add_learner(self, url: str, peer_url: str) -> int:
        """Add a member without a vote through the member at `url`. Return the new member's ID."""
        body = {"peerURLs": [peer_url], "isLearner": True}
        request = Request("cluster/member/add", body, lambda r: int(r["member"]["ID"]))
        return await self._transport.call_endpoint(url, request, timeout_s=CHANGE_TIMEOUT_S)

    async def promote_member(self, url: str, member: int) -> None:
        """Give a learner a vote. etcd rejects that until the learner has its data."""
        request = Request("cluster/member/promote", {"ID": str(member)}, lambda _: None)
        await self._transport.call_endpoint(url, request, timeout_s=CHANGE_TIMEOUT_S)

    async def update_member(self, url: str, member: int, peer_url: str) -> None:
        """Replace the peer URL of a member."""
        request = Request("cluster/member/update", {"ID": str(member), "peerURLs": [peer_url]}, lambda _: None)
        await self._transport.call_endpoint(url, request, timeout_s=CHANGE_TIMEOUT_S)

    async def remove_member(self, url: str, member: int) -> None:
        """Remove a member through the member at `url`."""
        request = Request("cluster/member/remove", {"ID": str(member)}, lambda _: None)
        await self._transport.call_endpoint(url, request, timeout_s=CHANGE_TIMEOUT_S)

    async def close(self) -> None:
        for closable in (self._transport, self._transport_without_user, self._session):
            if closable is not None:
                await closable.close()

    async def _read_after_data_id(self, url: str, key: str, request: Request[T]) -> tuple[str, T] | None:
        try:
            kv = await self._transport.call_endpoint(url, wire.get(key))
            result = await self._transport.call_endpoint(url, request)
        except StoreError:
            return None
        return kv.value.decode("utf-8", "replace") if kv else "", result

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            tls = self._credentials.client_context()
            self._session = open_session(aiohttp.TCPConnector(limit=0, ssl=tls or True, force_close=True), tls=tls)
        return self._session

    async def _read_versions(self, url: str) -> EtcdVersions:
        async with self._get_session().get(f"{url}/version", allow_redirects=False) as response:
            reply = parse_json(await read_at_most(response, _MAX_VERSIONS_BYTES))
            return EtcdVersions(str(reply["etcdserver"]), str(reply["etcdcluster"]))

    async def _read_peer_port(self, url: str) -> PeerPortReply | None:
        async with self._get_session().get(f"{url}/members", allow_redirects=False) as response:
            reply = parse_json(await read_at_most(response, _MAX_REPLY_BYTES))
            if isinstance(reply, dict):
                notice = MembershipNotice(reply[NOTICE_KEY])
                return PeerPortReply(notice=notice, yrnode_cluster=str(reply[CLUSTER_KEY]))
            cluster_id = int(response.headers["X-Etcd-Cluster-Id"], 16)
            return PeerPortReply(cluster_id, tuple(_parse_member(member, "id") for member in reply))


class MembershipAnnouncer:
    """Reports on this node's peer port whether the node is new to `cluster`, while its etcd does not run.

    The response has an error status, so that an etcd member that asks for the member list does not read it as one.
    """

    def __init__(self, cluster: str, host: str, port: int, ssl_context: ReloadingContext | None = None) -> None:
        self._cluster = cluster
        self._address = (host, port, ssl_context)
        self._response = b""
        self._server: asyncio.AbstractServer | None = None

    async def announce(self, notice: MembershipNotice | None) -> None:
        """Send this notice from now on, or stop if it is None. Raises OSError if the port is in use."""
        if notice is None:
            await self.stop_announcing()
            return
        body = json.dumps({NOTICE_KEY: notice.value, CLUSTER_KEY: self._cluster})
        head = f"HTTP/1.1 503 Not yet\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        self._response = f"{head}Connection: close\r\n\r\n{body}".encode()
        host, port, context = self._address
        if context is not None:
            await context.reload()
        if self._server is None:
            self._server = await asyncio.start_server(self._respond, host, port, ssl=context, limit=8192)

    async def stop_announcing(self) -> None:
        """Release the port, so that etcd can use it."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        errors = OSError, EOFError, asyncio.TimeoutError, asyncio.LimitOverrunError
        with contextlib.closing(writer), contextlib.suppress(*errors):
            await run_with_timeout(reader.readuntil(b"\r\n\r\n"), TIMEOUT_S)
            writer.write(self._response)
            await run_with_timeout(writer.drain(), TIMEOUT_S)


def _describe_refusal(error: BaseException) -> str:
    """Return how TLS has failed, or an empty string for any other error."""
    causes = [error]
    while causes[-1].__cause__ is not None:
        causes.append(causes[-1].__cause__)
    if tls_error := next((each for each in reversed(causes) if isinstance(each, ssl.SSLError)), None):
        return _OPENSSL_CODES.sub("", str(tls_error))
    # etcd tests the source address after the handshake, and so cannot send an alert.
    if any(isinstance(each, aiohttp.ServerDisconnectedError | ConnectionResetError) for each in causes):
        return "closed without a response; the log of that etcd may have the reason"
    return ""


def _parse_members(response: Json) -> tuple[int, tuple[EtcdMemberEntry, ...]]:
    """Return the cluster's ID and its members."""
    return int(response["header"]["cluster_id"]), tuple(_parse_member(m, "ID") for m in response["members"])


def _parse_ids(response: Json) -> tuple[int, int]:
    """Return the cluster's ID and the member's."""
    return int(response["header"]["cluster_id"]), int(response["header"]["member_id"])


def _parse_member(entry: Json, id_key: str) -> EtcdMemberEntry:
    urls = tuple(str(url) for url in entry.get("peerURLs", ()))
    name = str(entry.get("name", ""))
    return EtcdMemberEntry(
        int(entry[id_key]), name, urls, bool(entry.get("clientURLs")), bool(entry.get("isLearner"))
    )


_GET_IDS = Request("maintenance/status", {}, _parse_ids)
