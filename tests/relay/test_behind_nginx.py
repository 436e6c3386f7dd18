"""Debian's nginx in front of the relay, with its defaults and with the settings of the manual."""

import asyncio
import os
import re
import signal

import aiohttp
import pytest
from aiohttp import web

from tests.support.etcd import PARTS
from tests.support.pages import ROOT, read_code_block
from tests.support.ports import allocate_ports
from tests.support.relay import relay_before
from tests.support.streams import TEXT
from tests.support.waiting import scale, until

NGINX = PARTS.parent / "sbin/nginx"
ENDPOINT = "http://10.0.0.10:8000"
SETTINGS = {
    "defaults": f"location / {{ proxy_pass {ENDPOINT}; }}",
    "manual": read_code_block(ROOT / "docs/guides/clients.md", "Behind a gateway", "nginx"),
}
EVENT = b'data: {"choices":[{"text":"a"}]}\n'

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not NGINX.exists(), reason="nginx is missing; run: make parts")]


@pytest.fixture
def start_nginx(tmp_path, spawn):
    """Returns the URL for completions. `inherited`: directives that replace the defaults of nginx."""

    async def start(relay, settings, inherited=""):
        directory = tmp_path / settings
        directory.mkdir()
        port = allocate_ports(1)
        paths = "".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        server = f"listen 127.0.0.1:{port}; {SETTINGS[settings].replace(ENDPOINT, relay.url)}"
        (directory / "nginx.conf").write_text(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
            f"http {{ access_log off; {paths} {inherited} server {{ {server} }} }}"
        )
        spawn([NGINX, "-e", "stderr", "-p", directory, "-c", "nginx.conf"])
        await until((directory / "nginx.pid").exists)
        return f"http://127.0.0.1:{port}{TEXT}"

    return start


async def send_endless_stream(request):
    """It has one event, or none for the prompt "wait"."""
    if (await request.json())["prompt"] != "wait":
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(EVENT + b"\n")
    await asyncio.Event().wait()


def open_stream(relay, url, prompt):
    return relay.http.post(url, json={"prompt": prompt, "stream": True}, timeout=aiohttp.ClientTimeout(scale(15)))


@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize(("prompt", "line"), [("go", EVENT), ("wait", b": waiting\n")], ids=["event", "comment"])
async def test_a_stream_is_not_buffered(start_nginx, settings, prompt, line):
    async with relay_before(send_endless_stream) as relay:
        url = await start_nginx(relay, settings)
        async with open_stream(relay, url, prompt) as response:
            assert await response.content.readline() == line


async def test_a_stream_that_breaks_off_looks_complete_only_with_the_defaults(start_nginx):
    async with relay_before(send_endless_stream) as relay:
        defaults, manual = [await open_stream(relay, await start_nginx(relay, name), "go") for name in SETTINGS]
        os.killpg(relay.process.pid, signal.SIGKILL)
        await defaults.read()
        with pytest.raises(aiohttp.ClientPayloadError):
            await manual.read()


async def test_the_manual_admits_a_large_body_and_passes_on_the_address(start_nginx):
    async def echo_addresses(request):
        await request.read()
        return web.Response(text=request.headers["X-Forwarded-For"])

    async with relay_before(echo_addresses) as relay:
        urls = [await start_nginx(relay, name) for name in SETTINGS]
        defaults, manual = [await relay.http.post(url, json={"prompt": "a" * (2 << 20)}) for url in urls]
        assert defaults.status == 413
        assert await manual.text() == "127.0.0.1, 127.0.0.1"


async def test_the_manual_lets_a_request_outlast_the_default_timeout(start_nginx):
    """A timeout of 1 s stands for the default of 60 s."""
    assert re.search(r"proxy_read_timeout [1-9]\d*h;", SETTINGS["manual"])
    arrived = asyncio.Event()
    may_respond = asyncio.Event()

    async def respond_late(request):
        arrived.set()
        await may_respond.wait()
        return web.json_response({})

    async with relay_before(respond_late) as relay:
        urls = {name: await start_nginx(relay, name, "proxy_read_timeout 1s;") for name in SETTINGS}
        manual = asyncio.ensure_future(relay.http.post(urls["manual"], json={"prompt": "a"}))
        await until(arrived.is_set)
        defaults = await relay.http.post(urls["defaults"], json={"prompt": "b"})
        may_respond.set()
        assert (defaults.status, (await manual).status) == (504, 200)
