"""Both clients with certificates, with users, and with both."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from tests.store.conftest import (
    NODE_USER,
    OpenLease,
    StoreFactory,
    delete,
    open_watch,
    put_when_available,
    read_events_until,
)
from tests.support.certs import Certs
from tests.support.etcd import PASSWORD, Etcd, enable_auth, read_version, start_etcd
from tests.support.waiting import scale
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.errors import StoreRejected, StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.operations import Put, mod_is

OTHER = "/other/"
HIDING_STATUS = ("3.5.28", "3.5.29", "3.5.30", "3.5.31")
"""These versions show their status only to the role root, as the reference of `etcd.auth` states."""


def build_credentials(certs: Certs, name: str = "client", user: Credentials = NO_CREDENTIALS) -> Credentials:
    return Credentials(certs.ca, certs.cert(name), certs.key(name), user.user, user.password)


async def use_all_calls(connect: StoreFactory, etcd: Etcd, credentials: Credentials, prefix: str) -> None:
    """Send requests of each kind, with a watch and a lease."""
    store = connect(etcd.url, credentials=credentials)

    async def put(lease: int) -> None:
        await store.put(prefix + "leased", b"1", lease=lease)

    async with open_watch(store, prefix, await store.list(prefix)) as watch, OpenLease(store, 5, put):
        await read_events_until(watch, prefix + "leased")
        revision = await store.put(prefix + "a", b"1")
        assert (await store.txn([mod_is(prefix + "a", revision)], [Put(prefix + "b", b"2")])).succeeded
        await read_events_until(watch, prefix + "b")
        if credentials.user and read_version(etcd.argv[0]) in HIDING_STATUS:
            with pytest.raises(StoreRejected, match="permission denied"):
                await store.status()
        else:
            assert (await store.status()).store_version > revision
        await delete(store, prefix, prefix=True)
        assert (await store.list(prefix)).items == ()


# Certificates


async def test_client_and_server_verify_certificates(
    connect: StoreFactory, tls_etcd: Etcd, certs: Certs, prefix: str
) -> None:
    await use_all_calls(connect, tls_etcd, build_credentials(certs), prefix)


@pytest.mark.parametrize("whose", ["no certificate", "a certificate of another CA", "another CA", "plain"])
async def test_a_client_without_a_valid_certificate_is_rejected(
    connect: StoreFactory, tls_etcd: Etcd, certs: Certs, whose: str
) -> None:
    credentials = {
        "no certificate": Credentials(certs.ca),
        "a certificate of another CA": build_credentials(certs, "stranger"),
        "another CA": Credentials(certs.cert("other"), certs.cert("client"), certs.key("client")),
        "plain": NO_CREDENTIALS,
    }[whose]
    url = tls_etcd.url.replace("https", "http") if whose == "plain" else tls_etcd.url
    with pytest.raises(StoreUnavailable) as caught:
        await connect(url, credentials=credentials).put("k", b"1")
    assert url in str(caught.value)
    assert "\n" not in str(caught.value)


async def test_the_certificate_must_have_the_name_of_the_endpoint(
    connect: StoreFactory, tls_etcd: Etcd, certs: Certs
) -> None:
    # This name of the same etcd is not in its certificate.
    with pytest.raises(StoreUnavailable):
        await connect(tls_etcd.url.replace("127.0.0.1", "localhost"), credentials=build_credentials(certs)).get("k")


async def test_renewed_files_are_used_for_the_next_connection(tls_etcd: Etcd, certs: Certs, tmp_path: Path) -> None:
    files = Credentials(tmp_path / "ca", tmp_path / "cert", tmp_path / "key")

    def put(name: str) -> None:
        for source, target in ((certs.ca, "ca"), (certs.cert(name), "cert"), (certs.key(name), "key")):
            (tmp_path / target).write_bytes(source.read_bytes())

    put("stranger")
    store = Store(HttpTransport([tls_etcd.url], credentials=files))
    try:
        with pytest.raises(StoreUnavailable):
            await store.get("k")
        put("client")
        await store.get("k")
    finally:
        await store.close()


# Users


async def test_a_user_needs_only_the_documented_permissions(
    connect: StoreFactory, own_etcd: Etcd, prefix: str
) -> None:
    enable_auth(own_etcd.call, prefix, more=["guest"])
    await use_all_calls(connect, own_etcd, NODE_USER, prefix)
    for credentials, text in (
        (Credentials(user="guest", password=PASSWORD), "permission denied"),
        (Credentials(user="node", password="wrong"), "invalid user ID or password"),
        (NO_CREDENTIALS, "user name is empty"),
    ):
        with pytest.raises(StoreRejected, match=text) as caught:
            await connect(own_etcd.url, credentials=credentials).put(prefix, b"1")
        assert PASSWORD not in str(caught.value)
    with pytest.raises(StoreRejected, match="permission denied"):
        await connect(own_etcd.url, credentials=NODE_USER).get(OTHER)


async def test_auth_can_be_enabled_while_clients_run(
    connect: StoreFactory, own_etcd: Etcd, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = connect(own_etcd.url, credentials=NODE_USER)
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        await store.put(prefix + "a", b"1")
        await store.put(prefix + "a", b"2")
        (message,) = (r.message for r in caplog.records if "not enabled" in r.message)
        assert own_etcd.url in message
        enable_auth(own_etcd.call, prefix)
        await store.put(prefix + "b", b"1")
        await read_events_until(watch, prefix + "b")


async def test_an_expired_token_is_replaced(connect: StoreFactory, own_etcd: Etcd, prefix: str) -> None:
    own_etcd.argv += ["--auth-token-ttl=1"]
    own_etcd.restart()
    enable_auth(own_etcd.call, prefix)
    store = connect(own_etcd.url, credentials=NODE_USER)
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        await store.put(prefix + "a", b"1")
        await read_events_until(watch, prefix + "a")
        # A restart invalidates all tokens. The watch needs a new one.
        own_etcd.restart(wait=False)
        revision = await put_when_available(store, prefix + "b", b"2")
        await read_events_until(watch, prefix + "b")
    # Each use of a token extends its validity, so there are pauses between the requests.
    token, deadline = store._transport._token, time.monotonic() + scale(30)  # type: ignore[attr-defined]
    while store._transport._token == token:  # type: ignore[attr-defined]
        assert time.monotonic() < deadline
        await asyncio.sleep(2.5)
        assert (await store.txn([mod_is(prefix + "b", revision)], [Put(prefix + "c", b"3")])).succeeded


# Both


async def test_certificate_and_user_work_together(
    connect: StoreFactory, etcd_binary: Path, tmp_path: Path, certs: Certs, prefix: str
) -> None:
    with start_etcd(tmp_path, etcd_binary, extra=["--client-cert-auth"], certs=certs) as etcd:
        enable_auth(etcd.call, prefix)
        await use_all_calls(connect, etcd, build_credentials(certs, user=NODE_USER), prefix)
