"""Port conflicts name the listener, and free ports stay free."""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import psutil
import pytest

from tests.support.etcd import free_port as unused_port
from tests.support.waiting import scale
from yrnode.process.cleanup import ports
from yrnode.process.cleanup.ports import find_free_port, find_holder, find_port_conflict, read_ephemeral_range

Listen = Callable[..., int]


@pytest.fixture
def listen() -> Iterator[Listen]:
    """Listen on this port or on a free one, and return it."""
    with ExitStack() as stack:

        def start(host: str = "127.0.0.1", port: int = 0, family: int = socket.AF_INET) -> int:
            sock = stack.enter_context(socket.socket(family))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((host, port or unused_port()))
            sock.listen()
            return int(sock.getsockname()[1])

        yield start


def test_checking_a_free_port_leaves_it_free() -> None:
    port = unused_port()
    assert [find_port_conflict("127.0.0.1", port), find_port_conflict("127.0.0.1", port)] == [None, None]
    assert find_holder("127.0.0.1", port).pid is None


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_a_port_conflict_names_the_listener(listen: Listen, host: str) -> None:
    port = listen(host)
    # A server for all addresses is in conflict with any listener.
    for address in ("127.0.0.1", "0.0.0.0"):
        conflict = find_port_conflict(address, port)
        assert conflict is not None
        assert (conflict.in_use, conflict.pid) == (True, os.getpid())
        assert f"pid {os.getpid()} (" in str(conflict)
        assert "python" in str(conflict) or "pytest" in str(conflict)


def test_the_same_port_on_another_address_is_free(listen: Listen) -> None:
    port = listen("127.0.0.2")
    assert find_port_conflict("127.0.0.1", port) is None
    assert find_holder("127.0.0.1", port).pid is None
    assert find_holder("127.0.0.2", port).pid == os.getpid()


def test_a_listener_on_another_address_is_not_named(listen: Listen, monkeypatch: pytest.MonkeyPatch) -> None:
    port = listen("127.0.0.2")
    listen("127.0.0.1", port)
    monkeypatch.setattr(
        psutil, "net_connections", _with_pids(psutil.net_connections, {"127.0.0.1": 11, "127.0.0.2": 22})
    )
    assert (find_holder("127.0.0.1", port).pid, find_holder("127.0.0.2", port).pid) == (11, 22)


def _with_pids(real: Callable[[str], list[object]], pids: dict[str, int]) -> Callable[[str], list[object]]:
    def net_connections(kind: str) -> list[object]:
        return [c._replace(pid=pids.get(c.laddr.ip, c.pid)) if c.laddr else c for c in real(kind)]  # type: ignore[attr-defined]

    return net_connections


def test_the_listener_may_be_unknown(listen: Listen, monkeypatch: pytest.MonkeyPatch) -> None:
    port = listen()

    def denied(kind: str) -> object:
        raise psutil.AccessDenied

    monkeypatch.setattr(psutil, "net_connections", denied)
    conflict = find_port_conflict("127.0.0.1", port)
    assert conflict is not None
    assert (conflict.in_use, conflict.pid) == (True, None)


def test_an_address_that_the_host_does_not_have() -> None:
    conflict = find_port_conflict("192.0.2.1", unused_port())
    assert conflict is not None
    assert (conflict.in_use, conflict.error.errno) == (False, errno.EADDRNOTAVAIL)


def test_ipv6(listen: Listen) -> None:
    try:
        port = listen("::1", family=socket.AF_INET6)
    except OSError as e:
        pytest.skip(f"no IPv6 here: {e}")
    conflict = find_port_conflict("::1", port)
    assert conflict is not None
    assert conflict.pid == os.getpid()
    assert find_port_conflict("127.0.0.1", port) is None


def test_a_closed_connection_does_not_use_the_port(listen: Listen) -> None:
    port = unused_port()
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", port))
        server.listen()
        with socket.create_connection(("127.0.0.1", port)):
            # The side that closes first keeps the connection in TIME_WAIT.
            server.accept()[0].close()
    assert find_port_conflict("127.0.0.1", port) is None


def test_free_ports_are_outside_of_the_ephemeral_range() -> None:
    low, high = read_ephemeral_range()
    chosen = {find_free_port("127.0.0.1") for _ in range(30)}
    assert len(chosen) > 20
    assert all(15000 <= p < 65000 and not low <= p <= high for p in chosen)


def test_a_port_in_use_is_not_chosen(listen: Listen, monkeypatch: pytest.MonkeyPatch) -> None:
    taken = listen()
    free = unused_port()
    monkeypatch.setattr(ports.random, "sample", lambda candidates, count: [taken, free])
    assert find_free_port("127.0.0.1") == free
    monkeypatch.setattr(ports.random, "sample", lambda candidates, count: [taken])
    with pytest.raises(OSError, match=r"no free port on 127\.0\.0\.1"):
        find_free_port("127.0.0.1")


def test_a_port_inside_the_ephemeral_range_is_the_last_resort(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "read_ephemeral_range", lambda: (1024, 65535))
    assert find_free_port("127.0.0.1", range(15000, 64000)) >= 64000


def test_a_client_is_named_with_its_peer_also_after_it_has_closed(listen: Listen) -> None:
    peer = listen()
    with socket.create_connection(("127.0.0.1", peer), source_address=("127.0.0.1", 0)) as client:
        port = client.getsockname()[1]
        conflict = find_port_conflict("127.0.0.1", port)
    assert conflict is not None
    assert conflict.holder == ports.PortHolder(os.getpid(), f"127.0.0.1:{peer}")
    assert "ip_local_reserved_ports" in conflict.format_advice("port")
    deadline = time.monotonic() + scale(30)
    while find_holder("127.0.0.1", port) != ports.PortHolder(None, f"127.0.0.1:{peer}", is_closed=True):
        assert time.monotonic() < deadline
