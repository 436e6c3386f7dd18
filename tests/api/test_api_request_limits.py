"""Clients cannot keep others out, block the event loop, fill the memory, or flood the events and the log."""

import asyncio
import contextlib
import os
import resource
import threading
import time
from pathlib import Path

import psutil
import pytest

from tests.api.api_thread import answer, ask, code, connect, count_objects, get
from tests.support.waiting import scale, wait_until
from yrnode.api import rejected_requests, request_limits
from yrnode.api.request_limits import MAX_CONNECTIONS, RequestLimits
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event, EventType

STREAM = b"GET /stream HTTP/1.1\r\nHost: localhost\r\n\r\n"
POST = b"POST /control/stop HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20\r\n\r\n" + b'{"target": "worker"}'


@pytest.fixture
def api(api_thread):
    return api_thread


@pytest.fixture
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 8192), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def list_rejections(api):
    return [e for e in api.node.events.list_events_after(0) if e.type is EventType.REQUEST_REJECTED]


def test_many_rejected_changes_emit_few_events(api):
    for _ in range(200):
        assert code(ask(api.port, POST)) == 405
    found = list_rejections(api)
    assert len(found) == rejected_requests.MAX_SINGLE_EVENTS
    assert "POST /control/stop by 127.0.0.1:" in found[0].message
    assert found[0].reason == "operator"
    api.close()
    assert str(200 - rejected_requests.MAX_SINGLE_EVENTS) in list_rejections(api)[-1].message
    assert api.node.asked == []


def test_rejections_on_the_port_do_not_hide_those_on_the_socket(api, monkeypatch):
    for _ in range(20):
        ask(api.port, POST)
    monkeypatch.setattr("yrnode.api.control.os.geteuid", lambda: 4711)
    monkeypatch.setattr("yrnode.api.socket_peer.struct.unpack", lambda *_: (os.getpid(), 65534, 65534))
    assert code(ask(api.path, POST)) == 403
    assert "uid 65534" in list_rejections(api)[-1].message
    assert "uid 4711" in list_rejections(api)[-1].detail


def test_a_path_cannot_add_a_line_to_the_log(api):
    ask(api.port, b"DELETE /x%0Aetcd:%20failed%1b[2J HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert "DELETE /x\\netcd: failed\\x1b[2J by" in list_rejections(api)[0].message


def test_invalid_requests_are_logged_once(api):
    for _ in range(50):
        assert code(ask(api.port, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 hello\r\n\r\n")) == 400
    assert len([r for r in api.records if "could not be served" in r]) <= 1


def test_idle_connections_are_closed_for_new_ones(api, many_files):
    slow = b"GET /status HTTP/1.1\r\nHost: localhost\r\nX-Slow: "
    with contextlib.ExitStack() as stack:
        for i in range(3 * MAX_CONNECTIONS):
            s = stack.enter_context(connect(api.port))
            with contextlib.suppress(OSError):
                s.sendall(slow[: i % len(slow)])
        assert get(api.port, "/livez") == 200
        assert get(api.path, "/status") == 200
    wait_until(lambda: get(api.port, "/livez") == 200)


def test_requests_beyond_the_limit_get_503(api, monkeypatch):
    monkeypatch.setattr(request_limits, "MAX_CONNECTIONS", 4)
    with contextlib.ExitStack() as stack:
        for _ in range(4):
            assert code(answer(stack.enter_context(connect(api.port)), STREAM)) == 200
        found = ask(api.port, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert code(found) == 503
        assert b"Retry-After: 1" in found
        assert b"\r\nYrnode-Node: lab/n0\r\n" in found
        # The control socket has a limit of its own.
        assert get(api.path, "/status") == 200
    wait_until(lambda: get(api.port, "/livez") == 200)


def test_endless_headers_are_rejected(api):
    def endless(s):
        s.sendall(b"GET /status HTTP/1.1\r\nHost: localhost\r\n")
        for i in range(100_000):
            s.sendall(f"X-{i}: {'y' * 4000}\r\n".encode())

    with connect(api.port) as s, pytest.raises(ConnectionError):
        endless(s)


def test_a_connection_serves_one_request_only(api):
    one = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with connect(api.port) as s:
        s.sendall(one * 100)
        found = b""
        with contextlib.suppress(ConnectionResetError):
            while more := s.recv(65536):
                found += more
    assert found.count(b"HTTP/1.1 200 OK") == 1
    assert b"Connection: close" in found


@pytest.fixture
def large(api, monkeypatch):
    """A request with a response that does not fit into the buffers of a connection."""
    monkeypatch.setattr(request_limits, "WAIT_S", 60.0)
    monkeypatch.setattr(request_limits, "PAUSE_FACTOR", 0.0)
    api.node.events._events.extend(event(i) for i in range(1500))
    api.node.events._last = 1500
    return b"GET /events?since=0 HTTP/1.1\r\nHost: localhost\r\n\r\n"


def test_the_number_of_unread_responses_is_limited(api, large, monkeypatch, many_files):
    monkeypatch.setattr(request_limits, "SEND_S", 60.0)
    with contextlib.ExitStack() as stack:
        for _ in range(request_limits.MAX_PENDING_RESPONSES):
            s = stack.enter_context(connect(api.port, 30))
            assert code(answer(s, large)) == 200
        found = ask(api.port, large, seconds=30)
        assert (code(found), b"Retry-After: 1" in found) == (503, True)
        assert get(api.port, "/livez", 30) == 200
    wait_until(lambda: get(api.port, "/events?since=0", 30) == 200, 30)


def test_a_client_that_does_not_read_its_response_is_disconnected(api, large, monkeypatch):
    monkeypatch.setattr(request_limits, "SEND_S", 1.0)
    with connect(api.port, 30) as s:
        assert code(answer(s, large)) == 200
        held = psutil.Process().num_fds()
        wait_until(lambda: psutil.Process().num_fds() < held, 30)
        # what the kernel had taken still comes, the rest does not
        read = 0
        with contextlib.suppress(ConnectionError):
            while more := s.recv(65536):
                read += len(more)
    assert read < 1500 * 4000


def event(seq):
    return Event(seq + 1, 0.0, "worker", EventType.STOPPING, "exited", "x" * 2000, "y" * 2000)


async def test_the_event_loop_is_free_between_two_responses(virtual_clock):
    turns, late = RequestLimits(), []

    async def other():
        while True:
            due = time.monotonic() + 0.001
            await asyncio.sleep(0.001)
            late.append(time.monotonic() - due)

    watching = asyncio.create_task(other())
    began = time.monotonic()
    done = await asyncio.gather(*(turns.run_in_turn(lambda: virtual_clock.work_for(0.01) or 1) for _ in range(20)))
    took = time.monotonic() - began
    watching.cancel()
    assert done == [1] * 20
    # 10 ms each, and twice that between two of them
    assert took > 0.5
    assert sorted(late)[len(late) // 2] < 0.01


async def test_requests_that_wait_too_long_get_429(virtual_clock, monkeypatch):
    monkeypatch.setattr(request_limits, "WAIT_S", 0.05)
    turns = RequestLimits()
    count = request_limits.MAX_WAITING_REQUESTS + 5
    asked = [turns.run_in_turn(lambda: virtual_clock.work_for(0.03)) for _ in range(count)]
    found = await asyncio.gather(*asked, return_exceptions=True)
    refusals_ = [getattr(e, "status", None) for e in found if e is not None]
    assert set(refusals_) == {429}
    assert 1 <= len([e for e in found if e is None]) <= 4
    monkeypatch.setattr(request_limits, "WAIT_S", 10.0)
    assert await turns.run_in_turn(lambda: "again") == "again"


async def test_an_error_does_not_block_the_queue():
    turns = RequestLimits()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            await turns.run_in_turn(lambda: 1 // 0)


def test_the_client_gets_no_traceback_of_an_internal_error(api, monkeypatch):
    monkeypatch.setattr(api.node.metrics, "render", lambda: 1 // 0)
    with connect(api.port) as s:
        s.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        found = b""
        while more := s.recv(65536):
            found += more
    assert code(found) == 500
    assert b"see its log" in found
    assert b"ZeroDivision" not in found
    assert any("/metrics" in r for r in api.records)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/stream", "/events"])
def test_a_thousand_streams(api, many_files, path):
    """Those beyond the limit are rejected, other requests are not affected, and all resources are released."""
    ask_for = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n".encode()
    get(api.port, "/metrics")
    tasks = api.count_tasks()
    fds = psutil.Process().num_fds()
    objects = count_objects()
    codes = []
    opened = 0
    with contextlib.ExitStack() as stack:
        for _ in range(1000):
            with contextlib.suppress(OSError):
                s = stack.enter_context(connect(api.port))
                s.sendall(ask_for)
                opened += 1
        assert opened > 900
        for i in range(100):
            emit(api, i)
            codes += [get(api.port, "/livez", 20), get(api.path, "/status", 20)]
    assert set(codes) == {200}
    wait_until(lambda: api.count_tasks() <= tasks)
    wait_until(lambda: psutil.Process().num_fds() <= fds)
    assert count_objects() - objects < 10 * opened, "a connection has dozens of objects"


def emit(api, i):
    done = threading.Event()

    def now():
        api.node.events.emit(f"e{i}", EventType.READY, Cause(Reason.START, "first start"))
        done.set()

    api.loop.call_soon_threadsafe(now)
    assert done.wait(scale(5))


def test_the_operator_is_served_while_the_port_is_flooded(api, many_files):
    end = threading.Event()

    def flood(path: str):
        while not end.is_set():
            with contextlib.suppress(OSError):
                ask(api.port, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())

    threads = [threading.Thread(target=flood, args=(p,)) for p in ("/metrics", "/status", "/", "/events") * 4]
    for t in threads:
        t.start()
    try:
        for _ in range(20):
            assert get(Path(api.path), "/status", 30) == 200
            assert get(api.port, "/livez", 30) == 200
    finally:
        end.set()
        for t in threads:
            t.join(scale(30))
