"""The HTTP client: responses of other servers, several endpoints, login and proxies."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web

from tests.store.conftest import (
    DEADLINE_S,
    FAST,
    TEMPORARY_ERRORS,
    delete,
    open_watch,
    put_when_available,
    read_events_until,
)
from tests.support.etcd import Etcd, free_port, start_etcd
from tests.support.proxy import proxy_to
from tests.support.waiting import scale, until
from yrnode.store import etcd3_client, http_transport, transport, wire
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.errors import HistoryCompacted, LeaseExpired, StoreError, StoreRejected, StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.operations import Put, absent, mod_is


@pytest.fixture
def stranger(serve):
    """Starts a web server that sends the same response to all requests."""

    async def start(status: int, kind: str, body: str) -> SimpleNamespace:
        async def answer(request: web.Request) -> web.Response:
            peer.requested_paths.append(request.path)
            headers = {"Location": peer.url} if 300 <= status < 400 else {}
            return web.Response(status=status, content_type=kind, text=body, headers=headers)

        peer = SimpleNamespace(url=await serve(web.route("*", "/{any:.*}", answer)), requested_paths=[])
        return peer

    return start


@asynccontextmanager
async def gateway(*endpoints: str, **options: object) -> AsyncIterator[Store]:
    store = Store(HttpTransport(endpoints, **{**FAST, **options}))  # type: ignore[arg-type]
    try:
        yield store
    finally:
        await store.close()


CALLS: dict[str, Callable[[Store], Awaitable[object]]] = {
    "get": lambda store: store.get("k"),
    "list": lambda store: store.list("k"),
    "put": lambda store: store.put("k", b"v"),
    "txn": lambda store: store.txn([absent("k")], [Put("k", b"v")]),
    "grant": lambda store: store.lease_grant(5),
    "keepalive": lambda store: store.lease_keepalive(7),
    "revoke": lambda store: store.lease_revoke(7),
    "status": lambda store: store.status(),
    "stream": lambda store: store.stream("k", 1),
}


@pytest.mark.parametrize("answer", TEMPORARY_ERRORS)
async def test_errors_that_are_not_a_rejection_by_etcd_are_temporary(stranger, answer: str) -> None:
    peer = await stranger(*TEMPORARY_ERRORS[answer])
    async with gateway(peer.url) as store:
        for name, call in CALLS.items():
            peer.requested_paths.clear()
            if name == "keepalive" and answer == "200 odd header":
                continue  # in this response of etcd, the absent TTL means zero
            with pytest.raises(StoreUnavailable) as caught:
                await call(store)
            assert len(peer.requested_paths) == 1, f"{name} was repeated"
            assert peer.url in str(caught.value)
            assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("status", "code", "text", "kind"),
    [
        (403, 7, "etcdserver: permission denied", StoreRejected),
        (429, 8, "etcdserver: mvcc: database space exceeded", StoreRejected),
        (400, 3, "etcdserver: key is not provided", StoreRejected),
        (500, 15, "etcdserver: corrupt cluster", StoreRejected),
        (401, 16, "etcdserver: invalid auth token", StoreRejected),
        (400, 11, "etcdserver: mvcc: required revision has been compacted", HistoryCompacted),
        (404, 5, "etcdserver: requested lease not found", LeaseExpired),
    ],
)
async def test_rejections_by_etcd_are_permanent(
    stranger, status: int, code: int, text: str, kind: type[StoreError]
) -> None:
    body = f'{{"error": "{text}", "message": "{text}", "code": {code}}}'
    peer = await stranger(status, "application/json", body)
    async with gateway(peer.url, peer.url) as store:
        with pytest.raises(kind) as caught:
            await store.txn([absent("k")])
        assert str(caught.value) == f"etcd {peer.url} kv/txn: {text}"
        assert caught.value.code == code
        assert peer.requested_paths == ["/v3/kv/txn"]


async def test_a_write_without_a_response_is_never_repeated(etcd: Etcd, prefix: str) -> None:
    async with (
        proxy_to(etcd.url) as proxy,
        gateway(proxy.url, etcd.url) as store,
        gateway(etcd.url) as direct,
    ):
        await store.get(prefix)
        proxy.delay_s = 30
        for write in (store.put(prefix, b"2"), store.txn([absent(prefix + "n")], [Put(prefix + "n", b"1")])):
            await delete(direct, prefix + "n")
            with pytest.raises(StoreUnavailable, match="no response in time") as caught:
                await write
            assert not caught.value.was_not_sent
            store._transport._avoid_endpoint(etcd.url)
        for key in (prefix, prefix + "n"):
            kv = await direct.get(key)
            assert kv is not None
            assert kv.version == 1


# Endpoints


async def test_reads_and_renewals_are_repeated_at_the_next_endpoint(etcd: Etcd, prefix: str) -> None:
    async with proxy_to(etcd.url) as silent:
        silent.hold()
        dead = f"http://127.0.0.1:{free_port()}"
        async with gateway(dead, silent.url, etcd.url) as store:
            assert await store.get(prefix) is None
            assert silent.connections == 1
            lease, _ = await store.lease_grant(5)
            assert await store.lease_keepalive(lease) > 0
            assert silent.connections == 1, "the endpoint that answered is preferred"
            await store.lease_revoke(lease)


async def test_a_write_is_repeated_only_if_it_was_not_sent(stranger, etcd: Etcd, prefix: str) -> None:
    dead = f"http://127.0.0.1:{free_port()}"
    async with gateway(dead, etcd.url, timeout_s=DEADLINE_S) as store:
        assert (await store.txn([absent(prefix)], [Put(prefix, b"1")])).succeeded
    busy = await stranger(503, "text/html", "busy")
    async with gateway(busy.url, etcd.url, timeout_s=DEADLINE_S) as store:
        with pytest.raises(StoreUnavailable, match="busy"):
            await store.put(prefix, b"2")
        kv = await store.get(prefix)
        assert kv is not None
        assert (kv.value, kv.version) == (b"1", 1)


async def test_all_endpoints_together_stay_within_the_timeout(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    async with proxy_to(etcd.url) as one, proxy_to(etcd.url) as two:
        one.hold()
        two.hold()
        async with gateway(one.url, two.url) as store:
            limit_time = Mock(wraps=store._transport._limit_time)
            monkeypatch.setattr(store._transport, "_limit_time", limit_time)
            clock = Mock(monotonic=Mock(return_value=100.0))
            monkeypatch.setattr(transport, "time", clock)
            with pytest.raises(StoreUnavailable):
                await store.get("k")
            assert [call.args[-1] for call in limit_time.call_args_list] == [101.5, 101.5]
            assert one.connections == two.connections == 1


async def test_a_watch_reconnects_to_the_next_endpoint(etcd: Etcd, prefix: str) -> None:
    async with (
        proxy_to(etcd.url) as first,
        proxy_to(etcd.url) as second,
        gateway(first.url, second.url) as store,
        gateway(etcd.url) as direct,
    ):
        watch = open_watch(store, prefix, await store.list(prefix))
        watch.start()
        await until(lambda: watch.unbroken_since)
        assert second.connections == 0
        first.hold()
        await direct.put(prefix, b"1")
        await read_events_until(watch, prefix, 30)
        assert second.connections > 0


@pytest.mark.parametrize("endpoints", [(), ("127.0.0.1:2379",), ("unix:///run/etcd",)])
def test_invalid_endpoints_are_rejected(endpoints: tuple[str, ...]) -> None:
    with pytest.raises(ValueError, match="etcd endpoint"):
        Store(HttpTransport(endpoints))


# Users


async def test_user_and_password(own_etcd: Etcd, prefix: str) -> None:
    for path, body in (
        ("auth/user/add", {"name": "root", "password": "secret"}),
        ("auth/user/add", {"name": "node", "password": "secret"}),
        ("auth/role/add", {"name": "root"}),
        ("auth/role/add", {"name": "nodes"}),
        ("auth/user/grant", {"user": "root", "role": "root"}),
        ("auth/user/grant", {"user": "node", "role": "nodes"}),
        ("auth/enable", {}),
    ):
        own_etcd.call(path, body)
    async with (
        gateway(own_etcd.url, credentials=Credentials(user="root", password="secret")) as store,
        gateway(own_etcd.url, credentials=Credentials(user="node", password="secret")) as user_without_role,
        gateway(own_etcd.url, credentials=Credentials(user="root", password="wrong")) as wrong,
        gateway(own_etcd.url) as without_user,
    ):
        watch = open_watch(store, prefix, await store.list(prefix))
        await store.put(prefix + "a", b"1")
        await read_events_until(watch, prefix + "a")
        with pytest.raises(StoreRejected, match="permission denied"):
            await user_without_role.get(prefix)
        with pytest.raises(StoreRejected, match="invalid user ID or password"):
            await wrong.get(prefix)
        with pytest.raises(StoreRejected, match="user name is empty"):
            await without_user.get(prefix)

        own_etcd.restart(wait=False)  # invalidates all tokens
        revision = await put_when_available(store, prefix + "b", b"2")
        store._transport._token = "stale.1"
        assert (await store.txn([mod_is(prefix + "b", revision)], [Put(prefix + "c", b"3")])).succeeded
        await read_events_until(watch, prefix + "c")


# The environment


@pytest.mark.parametrize("answer", [(503, "text/plain", "no route"), (200, "text/html", "<html>hello</html>")])
async def test_proxies_of_the_environment_are_ignored(
    stranger, monkeypatch: pytest.MonkeyPatch, etcd: Etcd, prefix: str, answer: tuple[int, str, str]
) -> None:
    proxy = await stranger(*answer)
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, proxy.url)
        monkeypatch.setenv(name.upper(), proxy.url)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    async with gateway(etcd.url) as store, open_watch(store, prefix, await store.list(prefix)) as watch:
        await store.put(prefix, b"1")
        await read_events_until(watch, prefix)
    assert proxy.requested_paths == []


def test_the_interface_does_not_import_an_http_client() -> None:
    code = "import sys, yrnode.store.operations, yrnode.store.watch; sys.exit('aiohttp' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=scale(30), check=False).returncode == 0


def test_the_etcd_of_a_failed_test_is_killed(etcd_binary: Path, tmp_path: Path) -> None:
    with pytest.raises(KeyError), start_etcd(tmp_path, etcd_binary) as etcd:  # noqa: PT012
        process = etcd.process
        etcd.freeze()
        raise KeyError
    assert process is not None
    assert process.returncode == -9
    assert list(tmp_path.iterdir()) == [etcd.log]
    with pytest.raises(OSError, match="refused"):
        etcd.call("kv/range", {"key": "AA=="})


async def test_a_watch_skips_events_that_are_too_large(
    etcd: Etcd, connect: Callable[..., Store], prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One message may have hundreds of revisions of a large value. The present value alone is small enough."""
    monkeypatch.setattr(http_transport, "MAX_MESSAGE_BYTES", 4 * 1024**2)
    options = tuple((k, 4 * 1024**2 if "receive" in k else v) for k, v in etcd3_client._OPTIONS)
    monkeypatch.setattr(etcd3_client, "_OPTIONS", options)
    store = connect(etcd.url, timeout_s=10.0)
    since = await store.list(prefix)
    for n in range(5):
        await store.put(f"{prefix}large", b"%d" % n + bytes(1_400_000))
    async with open_watch(store, prefix, since) as watch:
        (event,) = await read_events_until(watch, f"{prefix}large", 20)
        assert event.kv is not None
        assert event.kv.value.startswith(b"4")
        await store.put(f"{prefix}next", b"")
        assert [e.key for e in await read_events_until(watch, f"{prefix}next")] == [f"{prefix}next"]


# A request while one member of etcd is dead and the others are slow.


class SlowMembers(HttpTransport):
    """The first member answers only when the request has gone to the last one too. The others never answer."""

    def __init__(self) -> None:
        super().__init__(["http://slow", "http://dead", "http://last"], 3.0, NO_CREDENTIALS)
        self.asked: list[str] = []
        self.may_answer = asyncio.Event()

    async def _send(self, endpoint: str, request: Any, token: str, connect_s: float | None) -> Any:
        self.asked.append(endpoint.removeprefix("http://"))
        if endpoint == "http://last":
            self.may_answer.set()
        await (self.may_answer if endpoint == "http://slow" else asyncio.Event()).wait()
        return {"header": {"revision": "1"}}


async def test_a_slow_member_is_not_given_up_for_a_dead_one() -> None:
    transport = SlowMembers()
    for _ in range(2):
        assert await transport.call(wire.get("key"), idempotent=True) is None
    assert transport.asked == ["slow", "dead", "last", "slow"]
