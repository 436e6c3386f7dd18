"""The relay serves TLS from the operator's files, also while they are renewed."""

import asyncio
import ssl
import subprocess
import time

import pytest
from aiohttp import web

from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.certs import make_certs
from tests.support.relay import relay_before
from tests.support.waiting import until
from yrnode.config.certificates import read_relay_certificate
from yrnode.programs.known_secrets import find_secret_key, list_file_secrets
from yrnode.programs.router.relay_certificate import RelayCertificate


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    certs = make_certs(tmp_path_factory.mktemp("certs"))
    leaf = certs.cert("server").read_text()
    certs.cert("cut").write_text(leaf + certs.ca.read_text()[:200])
    certs.cert("damaged").write_text(leaf[:100] + leaf[200:])
    certs.cert("reversed").write_text(certs.ca.read_text() + leaf)
    certs.cert("both").write_text(leaf + certs.key("server").read_text())
    locking = ["-in", certs.key("server"), "-out", certs.key("locked"), "-aes128", "-passout", "pass:word"]
    subprocess.run(["openssl", "pkey", *locking], check=True)
    return certs


def read_pair(certs, name):
    return read_relay_certificate(certs.cert(name), certs.key(name))


def fetch_certificate(url):
    host, port = url.partition("://")[2].split(":")
    return ssl.get_server_certificate((host, int(port)), timeout=60)


@pytest.mark.parametrize(
    ("cert", "key", "text"),
    [
        ("none.pem", "server.key", "cannot read .*none.pem: No such file"),
        ("server.pem", ".", "cannot read .*: Is a directory"),
        ("server.key", "server.pem", "no complete certificate chain"),
        ("cut.pem", "server.key", "no complete certificate chain"),
        ("server.pem", "server.pem", "no usable key"),
        ("server.pem", "locked.key", "without a passphrase"),
        ("server.pem", "half.key", "its matching key"),
        ("reversed.pem", "server.key", "the server's certificate first"),
        ("damaged.pem", "server.key", "cannot be used"),
    ],
)
def test_bad_files_get_one_line(certs, cert, key, text):
    with pytest.raises(ValueError, match=rf"^router\.relay\.tls.*{text}.*\Z"):
        read_relay_certificate(certs.dir / cert, certs.dir / key)


def test_the_path_of_the_key_is_no_secret():
    router = {"relay": {"tls": {"cert": "/etc/yrnode/entry.crt", "key": "/etc/yrnode/entry.key"}}}
    assert (find_secret_key({"router": router}), list_file_secrets({"router": router}, "cluster.yaml")) == ("", [])
    assert find_secret_key({"router": {**router, "env": {"API_KEY": "open-sesame"}}}) == "router.env.API_KEY"


def test_other_file_names_keep_the_relay():
    new, old = ({"router.relay": {"tls": {"cert": f"/{name}.crt", "key": f"/{name}.key"}}} for name in "ab")
    two = TwoRevisions(new, old)
    assert two.state.revisions.keeps_relay(two.old, two.new)


def test_one_file_may_have_both(certs):
    assert read_relay_certificate(certs.cert("both"), certs.cert("both")) == read_pair(certs, "server")


def test_only_settled_and_usable_files_replace_a_certificate(certs, monkeypatch):
    certificate = RelayCertificate()
    for cert, key, served, has_problem in [
        ("server", "server", "server", False),
        ("cut", "server", "server", True),
        ("half", "server", "server", True),
        ("half", "half", "server", False),
        ("half", "half", "half", False),
        ("server", "server", "half", False),
    ]:
        certificate.read_files(certs.cert(cert), certs.key(key))
        assert (certificate.pem, bool(certificate.problem)) == (read_pair(certs, served), has_problem)
    next_week = time.time() + 7 * 86400
    monkeypatch.setattr(time, "time", lambda: next_week)
    certificate.read_files(certs.cert("server"), certs.key("server"))
    assert certificate.pem == read_pair(certs, "half")
    assert "has expired" in certificate.problem


async def test_an_open_request_outlasts_a_renewal(certs):
    body = {"input": "word " * 100_000}
    arrived, renewed = asyncio.Event(), asyncio.Event()

    async def answer(request):
        assert await request.json() == body
        arrived.set()
        await renewed.wait()
        return web.Response(text=request.headers["X-Forwarded-Proto"])

    async with relay_before(answer, has_tls=True, processes=2) as relay:
        url = relay.url.replace("http", "https")
        request = asyncio.ensure_future(relay.http.post(f"{url}/v1/embeddings", json=body, ssl=certs.context))
        assert [report["has_certificate"] for report in await relay.publish()] == [False, False]
        await relay.publish(certificate=read_pair(certs, "server"))
        await until(arrived.is_set)
        await relay.publish(certificate=read_pair(certs, "half"))
        await relay.publish(certificate="")
        assert {fetch_certificate(url) for _ in range(8)} == {certs.cert("half").read_text()}
        renewed.set()
        assert await (await request).text() == "https"


async def test_large_bodies_of_several_connections_stay_apart(certs):
    async def echo(request):
        return web.json_response(await request.json())

    async with relay_before(echo, has_tls=True) as relay:
        await relay.publish(certificate=read_pair(certs, "server"))
        url = relay.url.replace("http", "https") + "/v1/embeddings"
        bodies = [{"input": letter * 600_000} for letter in "abcdefgh"]
        responses = await asyncio.gather(*(relay.http.post(url, json=body, ssl=certs.context) for body in bodies))
        assert [await response.json() for response in responses] == bodies
