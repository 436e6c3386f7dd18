"""etcd servers and clients for the tests of this directory."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.support.certs import Certs, make_certs
from tests.support.etcd import ETCD_34, ETCD_35, PASSWORD, Etcd, start_etcd, start_etcds
from tests.support.waiting import until
from yrnode.store.credentials import Credentials
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.etcd3_client import GrpcTransport
from yrnode.store.http_transport import HttpTransport
from yrnode.store.lease import PersistentLease
from yrnode.store.operations import Delete, KeyEvent, Listing, StartTask
from yrnode.store.watch import Watch

StoreFactory = Callable[..., Store]

ETCDS = {"3.5": ETCD_35, "3.4": ETCD_34}
CLIENTS = {"gateway": HttpTransport, "etcd3": GrpcTransport}
FAST = {"timeout_s": 1.5}
DEADLINE_S = 30.0
"""An election of three members may take 10 s on a busy machine."""
NODE_USER = Credentials(user="node", password=PASSWORD)
NO_LESSOR = '{"error":"lease: not a primary lessor","message":"lease: not a primary lessor","code":2}'
TEMPORARY_ERRORS = {
    "500 text": (500, "text/plain", "Internal Server Error"),
    "503 html": (503, "text/html", "<html><body>Service\nUnavailable</body></html>"),
    "503 json": (
        503,
        "application/json",
        '{"error":"no leader","message":"etcdserver: no leader","code":14}',
    ),
    "504 json": (504, "application/json", '{"error":"etcdserver: request timed out","code":14}'),
    "500 unknown code": (500, "application/json", NO_LESSOR),
    "400 unknown code": (400, "application/json", NO_LESSOR),
    "400 text": (400, "text/plain", "CommonName of client sending a request against gateway will be ignored"),
    "404 text": (404, "text/plain", "404 page not found"),
    "403 html": (403, "text/html", "<html>blocked by your company</html>"),
    "500 with a refusal's code": (500, "application/json", '{"message":"permission denied","code":7}'),
    "500 other loss of data": (500, "application/json", '{"message":"unrecoverable data loss","code":15}'),
    "429 too many": (429, "application/json", '{"message":"etcdserver: too many requests","code":8}'),
    "302": (302, "text/html", "moved"),
    "200 html": (200, "text/html", "<html>log in to the network</html>"),
    "200 nothing": (200, "application/json", ""),
    "200 empty object": (200, "application/json", "{}"),
    "200 other json": (200, "application/json", '{"status": "ok"}'),
    "200 list": (200, "application/json", "[1]"),
    "200 odd header": (200, "application/json", '{"header": {}, "kvs": 3}'),
    "200 error in a stream": (200, "application/json", '{"error":{"grpc_code":14,"message":"not now"}}'),
    "200 half": (200, "application/json", '{"header": {"revision": "5"'),
}
"""Status, type and body of responses that are not a rejection by etcd, so that a retry may succeed."""
_number = count()


@pytest.fixture(scope="session", params=ETCDS)
def etcd_binary(request: pytest.FixtureRequest) -> Path:
    binary: Path = ETCDS[request.param]
    if not binary.exists():
        reason = f"etcd {request.param} is not installed: no {binary}"
        pytest.skip(reason)
    return binary


@pytest.fixture(scope="module")
def etcd(etcd_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    """Shared by the tests of a file: they may compact it, but must not stop it. An idle etcd needs CPU time too."""
    with start_etcd(tmp_path_factory.mktemp("etcd"), etcd_binary) as running:
        yield running


@pytest.fixture
def own_etcd(etcd_binary: Path, tmp_path: Path) -> Iterator[Etcd]:
    """An etcd for one test, which may kill, freeze or fill it."""
    with start_etcd(tmp_path / "etcd", etcd_binary) as running:
        yield running


@pytest.fixture
def own_etcds(etcd_binary: Path, tmp_path: Path) -> Iterator[list[Etcd]]:
    """Three members of one etcd cluster, for one test."""
    with start_etcds(tmp_path / "etcd", etcd_binary) as running:
        yield running


@pytest.fixture(scope="session")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Certs:
    return make_certs(tmp_path_factory.mktemp("certs"))


@pytest.fixture
def tls_etcd(etcd_binary: Path, tmp_path: Path, certs: Certs) -> Iterator[Etcd]:
    """An etcd for one test, which requires client certificates."""
    with start_etcd(tmp_path / "etcd", etcd_binary, certs=certs) as running:
        yield running


@pytest_asyncio.fixture(params=CLIENTS)
async def connect(request: pytest.FixtureRequest) -> AsyncIterator[StoreFactory]:
    """Creates clients of the tested kind, with short timeouts by default, and closes them after the test."""
    stores: list[Store] = []

    def create(*endpoints: str, **options: object) -> Store:
        stores.append(Store(CLIENTS[request.param](endpoints, **{**FAST, **options})))
        return stores[-1]

    yield create
    for store in stores:
        await store.close()


@pytest.fixture
def prefix() -> str:
    return f"/test/{next(_number)}/"


def start_plain_task(name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
    """Start a task that nothing supervises."""
    return asyncio.create_task(work(), name=name)


class OpenWatch(Watch):
    """A watch that starts with its first use, and begins after `since`."""

    def __init__(self, store: Store, prefix: str, since: Listing | None = None, *, idle_s: float) -> None:
        super().__init__(store, prefix, idle_s=idle_s)
        if since is not None:
            self._store_version, self._known = since.store_version, {kv.key: kv for kv in since.items}

    def start(self, start_task: StartTask = start_plain_task) -> None:
        if self._task is None and not self._closed:
            super().start(start_task)

    async def __anext__(self) -> tuple[KeyEvent, ...]:
        self.start()
        return await super().__anext__()

    async def __aenter__(self) -> OpenWatch:
        self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class OpenLease(PersistentLease):
    """A lease that exists in a `with` block."""

    async def __aenter__(self) -> OpenLease:
        self.start(start_plain_task)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def open_watch(store: Store, prefix: str, since: Listing | None = None) -> OpenWatch:
    """A watch that detects a broken connection quickly."""
    return OpenWatch(store, prefix, since, idle_s=0.3)


async def delete(store: Store, key: str, *, prefix: bool = False) -> None:
    """Delete a key, or all keys under a prefix."""
    await store.txn([], [Delete(key, prefix)])


async def read_events_until(watch: Watch, key: str, timeout_s: float = DEADLINE_S) -> list[KeyEvent]:
    """Read all events up to the first one of `key`."""
    got: list[KeyEvent] = []
    deadline = time.monotonic() + timeout_s
    while not any(event.key == key for event in got):
        try:
            got += await asyncio.wait_for(anext(watch), deadline - time.monotonic())
        except asyncio.TimeoutError:
            state = f"unbroken since {watch.unbroken_since}, now {time.monotonic()}, error {watch.error}"
            raise AssertionError(f"no event of {key} in {timeout_s} s; {len(got)} others; {state}") from None
    return got


async def put_when_available(store: Store, key: str, value: bytes) -> int:
    """Put a key once, as soon as etcd answers. A put without a response must not be repeated: it may have been
    done."""

    async def is_available() -> bool:
        try:
            await store.get(key)
        except StoreUnavailable:
            return False
        return True

    await until(is_available, 20)
    return await store.put(key, value)
