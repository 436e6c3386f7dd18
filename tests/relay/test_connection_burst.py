"""A burst of new TLS connections restarts nothing and loses no stream. With `-s`, the test prints its figures.

It repeats the slow handshakes of test_busy_relay.py with thousands of connections.
"""

import asyncio
import contextlib
import os
import resource
import signal
import ssl
import threading
import time
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support.certs import make_certs
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import relayed
from tests.support.waiting import scale, until

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.release, pytest.mark.asyncio]
CONNECTIONS = 3000
STREAMS = 100
QUOTA_PERIOD_S = 0.1
CPU_SHARE = 0.35
GROUP = {"model": "tiny", "args": {"fake-token-time": 0.2, "num-gpu-blocks-override": 200_000}}
STREAM = {"prompt": "a", "max_tokens": 20_000, "ignore_eos": True}
"""It outlasts the test. The fake vLLM takes one new request in each step, so short streams would never all run."""
REQUEST = b"GET /health HTTP/1.0\r\n\r\n"
"""The relay answers it itself, so the burst does not overload the rank."""


@pytest.fixture(autouse=True)
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture(autouse=True)
def small_tls_buffers(monkeypatch):
    """With 256 kB for each connection, the clients themselves may stall beyond the timeout of a handshake."""
    monkeypatch.setattr("asyncio.sslproto.SSLProtocol.max_size", 1 << 14)


@contextlib.contextmanager
def limiting_cpu(pid, share):
    """Stop and continue the process, as a CPU quota does."""

    def throttle():
        with contextlib.suppress(ProcessLookupError):
            while not done.wait(QUOTA_PERIOD_S * share):
                os.kill(pid, signal.SIGSTOP)
                time.sleep(QUOTA_PERIOD_S * (1 - share))
                os.kill(pid, signal.SIGCONT)

    done = threading.Event()
    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


async def connect_and_request(url, tls):
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(
        address.hostname, address.port, ssl=tls, ssl_handshake_timeout=scale(300)
    )
    with contextlib.closing(writer):
        writer.write(REQUEST)
        return (await reader.read()).partition(b"\r\n")[0].decode()


async def test_streams_of_a_starved_relay_outlast_a_burst_of_connections(tmp_path):
    certs = make_certs(tmp_path)
    files = {"cert": str(certs.cert("server")), "key": str(certs.key("server"))}
    tls = ssl.create_default_context(cafile=certs.ca)
    tls.check_hostname = False
    arrivals = [[] for _ in range(STREAMS)]
    states = set()
    done = asyncio.Event()

    def start_stream(times):
        return asyncio.create_task(read_stream(http, url, STREAM, lambda _: times.append(time.monotonic()), ssl=tls))

    def list_ended():
        return [stream.exception() or stream.result().error for stream in streams if stream.done()]

    async def watch_status():
        while not done.is_set():
            states.add((await asyncio.to_thread(node.status))["service"]["state"])
            await asyncio.sleep(0.5)

    with relayed({"serve": GROUP}, relay={"processes": 1, "tls": files}) as node:
        node.wait_for_state(seconds=60)
        url, before = node.url, node.pids()
        worker = int(Path(f"/proc/{before['router']}/task/{before['router']}/children").read_text())
        async with open_client() as http:
            watch = asyncio.create_task(watch_status())
            streams = [start_stream(times) for times in arrivals]
            await until(lambda: all(arrivals), 120)
            began_at = time.monotonic()
            with limiting_cpu(worker, CPU_SHARE):
                burst = (connect_and_request(url, tls) for _ in range(CONNECTIONS))
                responses = await asyncio.wait_for(asyncio.gather(*burst, return_exceptions=True), scale(600))
            burst_s = time.monotonic() - began_at
            settled_at = time.monotonic() + 2
            await until(lambda: list_ended() or all(times[-1] > settled_at for times in arrivals))
            errors = list_ended()
            for stream in streams:
                stream.cancel()
            done.set()
            await watch
        pause_s = max(later - earlier for times in arrivals for earlier, later in pairwise(times))
        print(f"burst: {burst_s:.1f} s, longest pause of a stream: {pause_s:.1f} s, lost: {len(errors)}")
        assert node.pids() == before
        assert (errors, states) == ([], {"serving"})
        assert set(map(str, responses)) == {"HTTP/1.0 200 OK"}
        assert not node.find_events("incident-opened")
        assert "router.relay.processes" in str(node.find_events("check-failed"))
        node.wait("the end of the problem", lambda: "router.relay.processes" not in str(node.status()["problems"]))
