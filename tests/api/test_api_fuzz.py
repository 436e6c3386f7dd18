"""Random requests cause no internal error, change nothing over TCP, and leak nothing."""

import contextlib
import itertools
import socket
import threading
import time

import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.api.api_thread import ask, code, count_objects, get, served
from tests.support.waiting import scale, wait_until
from yrnode.api.rejected_requests import MAX_SINGLE_EVENTS, WINDOW_S

PATHS = (
    "/",
    "/livez",
    "/readyz",
    "/health",
    "/status",
    "/incidents",
    "/starts",
    "/cache",
    "/metrics",
    "/events",
    "/stream",
    "/logs",
)
CONTROL = ("/control/stop", "/control/drain", "/control/drill-kill", "/control/fence", "/control/x", "/control/")
ODD = ("*", "", "//", "/../status", "/%00", "/%ff", "http://x/status", "http://[/", "x:443", "/a?b#c", "/status;x=1")
NAMES = ("Accept", "Last-Event-ID", "Connection", "Upgrade", "Expect", "Content-Encoding", "Cookie", "Yrnode-Node")
VALUES = (
    *("text/event-stream", "close", "keep-alive", "websocket", "h2c", "100-continue", "gzip", "deflate", "br", "-1"),
    *("chunked", "0", "5", "70000", "99999999999999999999", "identity", "bytes=0-", "7", "x/y", ""),
)
QUERIES = (
    "",
    "?since=0",
    "?since=-1",
    "?since=1e9",
    "?wait=0",
    "?window=60",
    "?window=nan",
    "?name=etcd",
    "?%ff=%00",
)

methods = st.sampled_from(
    ("GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT", "get", "G@T")
)
paths = st.one_of(
    st.builds(str.__add__, st.sampled_from(PATHS), st.sampled_from(QUERIES)),
    st.sampled_from(CONTROL + ODD),
    st.text(max_size=20).map("/".__add__),
)
printable = st.text(st.characters(min_codepoint=1, max_codepoint=255), max_size=30)
headers = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(NAMES), st.one_of(st.sampled_from(VALUES), printable)),
        st.tuples(st.sampled_from(("Content-Length", "Transfer-Encoding")), st.sampled_from(VALUES)),
        st.tuples(printable, printable),
    ),
    max_size=4,
)
bodies = st.one_of(
    st.just(b""),
    st.sampled_from(
        (b'{"target": "worker"}', b'{"target": "n0", "timeout_s": 1e999}', b"[" * 5000, b"5\r\nhello\r\n0\r\n\r\n")
    ),
    st.binary(max_size=200),
)


@st.composite
def requests(draw):
    lines = [f"{draw(methods)} {draw(paths)} HTTP/{draw(st.sampled_from(('1.1', '1.1', '1.0', '2.0', '')))}"]
    lines += ["Host: localhost"] if draw(st.booleans()) else []
    lines += [f"{name}: {value}" for name, value in draw(headers)]
    body = draw(bodies)
    if draw(st.booleans()):
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode("utf-8", "replace") + body


garbage = st.one_of(st.binary(max_size=300), st.lists(requests(), min_size=2, max_size=4).map(b"".join))
fuzz = settings(
    max_examples=120, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
long_fuzz = settings(
    max_examples=1000, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with served(tmp_path_factory.mktemp("fuzz")) as found:
        yield found


def must_hold(api, found):
    assert code(found) < 500 or code(found) == 503
    assert get(api.port, "/livez", seconds=20) == 200
    assert not [r for r in api.records if "failed" in r]


@fuzz
@given(requests())
def test_any_request_over_tcp(api, data):
    changes = len(api.node.asked)
    must_hold(api, ask(api.port, data, seconds=0.1))
    assert len(api.node.asked) == changes


@fuzz
@given(requests())
def test_any_request_on_the_socket(api, data):
    must_hold(api, ask(api.path, data, seconds=0.1))
    assert get(api.path, "/status") == 200


@fuzz
@given(garbage, st.lists(st.integers(0, 300), max_size=3), st.booleans())
def test_any_bytes_in_any_parts(api, data, cuts, half):
    edges = [0, *sorted(cuts), len(data)]
    parts = [data[a:b] for a, b in itertools.pairwise(edges)]
    for to in (api.port, api.path):
        must_hold(api, ask(to, *parts, seconds=0.05, half=half))


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(900)
def test_thousands_of_random_requests_leak_nothing(tmp_path):
    """Beside slow and half-closed clients."""
    with served(tmp_path) as api:
        process, began = psutil.Process(), time.monotonic()
        for path in PATHS[:-3]:
            get(api.port, path)
        end = threading.Event()
        slow = [threading.Thread(target=_drip, args=(api, end)) for _ in range(4)]
        for t in slow:
            t.start()

        examples = []

        def send(data, half, unix):
            must_hold(api, ask(api.path if unix else api.port, data, seconds=0.05, half=half))

        @long_fuzz
        @given(st.one_of(requests(), garbage), st.booleans(), st.booleans())
        def any_bytes(data, half, unix):
            examples.append((data, half, unix))
            send(data, half, unix)

        try:
            any_bytes()
            fds = process.num_fds()
            objects = count_objects()
            # Repeating the examples saves the time to generate them again.
            for example in examples:
                send(*example)
        finally:
            end.set()
            for t in slow:
                t.join(scale(30))
        wait_until(lambda: api.count_tasks() <= 6, 20.0)
        assert process.num_fds() <= fds
        assert count_objects() - objects < 10 * long_fuzz.max_examples, "a request has dozens of objects"
        assert len(api.node.events.list_events_after(0)) <= 2 * (MAX_SINGLE_EVENTS + 1) * (
            2 + (time.monotonic() - began) / WINDOW_S
        )


def _drip(api, end):
    """Send requests slowly, and only parts of requests."""
    while not end.is_set():
        with contextlib.suppress(OSError):
            for i, part in enumerate((b"GET /status HT", b"TP/1.1\r\n", b"Host: localhost\r\nX: ")):
                ask(api.port, part, seconds=0.2, half=i == 2)
            with socket.create_connection(("127.0.0.1", api.port)) as s:
                for byte in b"POST /x HTTP/1.1\r\nContent-Length: 9\r\n\r\nabc":
                    s.sendall(bytes([byte]))
                    time.sleep(0.002)
