"""The probes of a replica's ports, with real sockets on loopback."""

from __future__ import annotations

import contextlib
import select
import socket

import pytest

from yrnode.model.facts import Connection
from yrnode.node.routing.replica_probes import ProbeTarget, begin_probe, end_probe

RESULTS = {"+": Connection.ACCEPTED, "x": Connection.REFUSED, ".": Connection.NO_ANSWER, "?": Connection.UNKNOWN}
WORKER_PORT = 18481


def probe(port: int, wait_s: float = 30.0) -> Connection:
    begun = begin_probe("127.0.0.1", port)
    if isinstance(begun, socket.socket):
        select.select([], [begun], [], wait_s)
    return end_probe(begun)


def test_the_kernel_answers_for_a_server_that_does_not_run() -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        assert probe(port) is Connection.REFUSED
        server.listen(0)
        assert probe(port) is Connection.ACCEPTED
        with contextlib.ExitStack() as clients:
            # With a full backlog, the kernel drops further requests for a connection.
            for _ in range(3):
                client = clients.enter_context(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
                client.connect_ex(("127.0.0.1", port))
            assert probe(port, 0.2) is Connection.NO_ANSWER


@pytest.mark.parametrize(
    ("port", "results", "failure"),
    [
        (6600, "+...", None),
        (6600, "+...+...", None),
        (6600, "+....", Connection.NO_ANSWER),
        (6600, "+..??", None),
        (6600, "+....?", Connection.NO_ANSWER),
        (6600, "+....+", None),
        (6600, "+x", Connection.REFUSED),
        (6600, "+x+", None),
        (WORKER_PORT, "+x", None),
    ],
)
def test_a_node_fails_after_four_lost_probes_or_one_refusal(
    port: int, results: str, failure: Connection | None
) -> None:
    target = ProbeTarget("blue", "a", "127.0.0.1", [port], WORKER_PORT)
    for result in results:
        target.add_result(RESULTS[result])
    found = target.find_failure()
    assert (found and found.connection) is failure


def test_the_ranks_of_a_node_take_turns_until_one_refuses() -> None:
    target = ProbeTarget("blue", "a", "127.0.0.1", [1, 2, 3], WORKER_PORT)
    ports = []
    for result in "++++xx+":
        ports.append(target.get_port())
        target.add_result(RESULTS[result])
    assert ports == [1, 2, 3, 1, 2, 2, 2]


@pytest.mark.parametrize(
    ("while_starting", "while_ready", "is_blocked"),
    [
        pytest.param("", "+xxxxxxxx", True, id="a firewall"),
        pytest.param("", "xxxx....xx..xx", True, id="a firewall with a rate limit"),
        pytest.param("", "+xxx", False, id="a crash that is not reported yet"),
        pytest.param("xxxxxxxxxx", "x", False, id="the end of a start"),
        pytest.param("", "xxxxxxxx+x", False, id="a port that was opened"),
    ],
)
def test_a_port_is_blocked_if_it_keeps_refusing_while_its_rank_is_ready(while_starting, while_ready, is_blocked):
    target = ProbeTarget("serve", "a", "127.0.0.1", [6600], WORKER_PORT)
    for result in while_starting:
        target.add_result(RESULTS[result])
    for result in while_ready:
        target.add_result(RESULTS[result], is_ready=True)
    assert target.find_failure().is_blocked is is_blocked
