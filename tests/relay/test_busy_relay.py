"""A busy or full relay is the problem `overload`, and a hung one still fails its check."""

import asyncio
import contextlib
import os
import signal
import socket
import ssl
import sys
from pathlib import Path

import psutil
import pytest
from aiohttp import web

from tests.node.revisions.two_revisions import TwoRevisions
from tests.programs.checks.conftest import create_context
from tests.support import relay as relay_support
from tests.support.certs import make_certs
from tests.support.relay import relay_before
from tests.support.waiting import scale, until
from yrnode.config.certificates import read_relay_certificate
from yrnode.model.spec import CheckSpec
from yrnode.node.routing.relay_link import RelayLink
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.relay.program import build_command
from yrnode.programs.router.relay_health import RelayHealthCheck, RelayOwner, read_progress
from yrnode.relay.protocol.saturation import RelaySaturation

SUBJECT = CheckSubject("router", "1", 1)
TIMEOUT_S = 0.5
WITH_FAULTS = """
import runpy, signal, ssl, sys, time

def spin(*_):
    while True:
        pass

def shake_slowly(self, shake=ssl.SSLObject.do_handshake):
    time.sleep(0.05)
    shake(self)

signal.signal(signal.SIGUSR1, spin)
ssl.SSLObject.do_handshake = shake_slowly
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def create_link():
    return RelayLink(TwoRevisions({}, {"router.kind": "relay"}).state, None, None)


def describe_overload(link):
    return " ".join(problem.cause.describe() for problem in link.state.problems.get("overload", {}).values())


@contextlib.asynccontextmanager
async def checking(relay):
    link = create_link()
    link.build_relay_state = relay.state.copy
    context = create_context()
    context.shared[RelayOwner] = link
    params = {"instances_dir": relay.settings.run_dir, "tls_files": []}
    check = RelayHealthCheck(CheckSpec("relay", period_s=1, timeout_s=TIMEOUT_S, params=params), context)
    try:
        yield check, link
    finally:
        await check.close()
    assert not describe_overload(link)


def create_client_hello():
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, "a").do_handshake()
    return outgoing.read()


async def answer_never(_):
    await asyncio.Event().wait()


@pytest.mark.long
@pytest.mark.asyncio
@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGUSR1, None], ids=["frozen", "spinning", "no counters"])
async def test_handshakes_excuse_a_late_report_only_of_their_own_process(fault, tmp_path, monkeypatch):
    command = [sys.executable, "-c", WITH_FAULTS]
    monkeypatch.setattr(relay_support, "build_command", lambda settings: [*command, *build_command(settings)[-2:]])
    certs = make_certs(tmp_path)
    hello = create_client_hello()
    async with contextlib.AsyncExitStack() as stack:
        relay = await stack.enter_async_context(relay_before(answer_never, processes=4, has_tls=True))
        check, link = await stack.enter_async_context(checking(relay))
        for _ in range(400):
            stack.enter_context(socket.create_connection(("127.0.0.1", relay.settings.port))).sendall(hello)
        await relay.publish(certificate=read_relay_certificate(certs.cert("server"), certs.key("server")))

        async def all_accept():
            return all(await read_progress(relay.settings.progress_socket))

        await until(all_accept)
        result = await asyncio.wait_for(check.probe(SUBJECT), scale(30))
        assert (result.status, "it is busy" in result.detail) == ("ok", True)
        assert "router.relay.processes" in describe_overload(link)
        assert link.state.is_relay_busy
        if fault:
            pid = relay.process.pid
            os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[2]), fault)
        else:
            os.unlink(relay.settings.progress_socket)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(check.probe(SUBJECT), 3 * TIMEOUT_S if fault else TIMEOUT_S)
        if not fault:
            # The late reports still arrive.
            await until(lambda: link.state.relay_usage)


@pytest.mark.long
async def test_a_stopping_relay_kills_its_frozen_process(monkeypatch):
    script = "import sys, yrnode.relay.__main__ as m; m.HUNG_S = 2; sys.exit(m.main(m._read_settings()))"
    command = [sys.executable, "-c", script]
    monkeypatch.setattr(relay_support, "build_command", lambda settings: [*command, build_command(settings)[-1]])
    async with relay_before(answer_never) as relay:
        await relay.publish()
        [frozen] = psutil.Process(relay.process.pid).children()
        frozen.suspend()
        relay.process.terminate()
        await until(lambda: relay.process.poll() == 0)
        assert not frozen.is_running()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("setting", "value", "code"), [("max_bytes", 100, "too_many_bytes"), ("max_waiting", 1, "too_many_waiting")]
)
async def test_a_refusal_at_a_limit_names_the_setting(setting, value, code):
    async def answer_only_tests(request):
        return web.json_response({}, status=200 if request.query else 429)

    async def post(size, query=""):
        async with relay.http.post(f"{relay.url}/v1/completions{query}", data=b"{}".ljust(size)) as response:
            return response.status

    async def has_waiting():
        return (await relay.read_counts()).waiting

    async with relay_before(answer_only_tests, max_body=100, **{setting: value}) as relay:
        link = create_link()
        assert await post(101) == 413
        link.record_reports(await relay.publish())
        assert not describe_overload(link)
        held = asyncio.create_task(post(100))
        await until(has_waiting)
        assert (await post(50), await post(50, "?probe=yrnode")) == (503, 200)
        link.record_reports(await relay.publish())
        held.cancel()
    assert f"router.relay.{setting}" in describe_overload(link)
    assert not link.state.is_relay_busy
    [usage] = link.state.relay_usage
    assert (usage.buffered_bytes, usage.refusals[code], usage.refusals["body_too_large"]) == (100, 1, 1)
    assert usage.cpu_s > 0


@pytest.mark.parametrize(
    ("lags_s", "has_backlog", "transfers", "limits"),
    [
        pytest.param([0, 0, 0], False, True, [], id="it keeps up"),
        pytest.param([0.5, 0.5, 0.5], False, True, ["processes"], id="a slow loop"),
        pytest.param([0, 0, 0], True, True, ["processes"], id="connections wait"),
        pytest.param([0.5, 0, 9], False, True, [], id="single pauses"),
        pytest.param([0.5, 0.5, 0.5], True, False, [], id="no progress"),
    ],
)
def test_a_process_is_saturated_while_it_works_and_stays_behind(lags_s, has_backlog, transfers, limits):
    saturation = RelaySaturation()
    for second, lag_s in enumerate(lags_s, 1):
        saturation.record_sample(second, lag_s, second if transfers else 0, has_backlog=has_backlog)
    assert saturation.list_reached_limits(12) == limits
    assert saturation.list_reached_limits(13) == []
