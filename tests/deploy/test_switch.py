"""`yrnode deploy --switch` waits for the old deployment, which real sockets on loopback stand for."""

import socket
from unittest.mock import Mock

import pytest

from yrnode.deploy import phases, steps, switch
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.model.errors import SeveralFailures
from yrnode.model.spec import RequiredPort

FREE = "the ports are free; starting yrnode"


def listen():
    return socket.create_server(("127.0.0.1", 0))


def create_node(name, server, address="127.0.0.1", is_running=False):
    _, port = server.getsockname()
    node = Mock(is_running=is_running, inspection=Mock(ports=[RequiredPort(address, port, "router.port")]))
    node.name = name
    node.machine.connection.call = lambda function: function()
    return node


def wait(nodes, timeout_s=0.0, is_switch=True):
    lines = []
    site = Mock(nodes=nodes, report=lines.append)
    switch.wait_for_old_deployment(DeployRun(site, Mock(), timeout_s, None, is_switch=is_switch))
    return lines


def test_the_files_are_copied_before_the_outage():
    order = [phase.run for phase in phases.CHANGES]
    position = order.index(switch.wait_for_old_deployment)
    assert order.index(steps.install_on_hosts) < position < order.index(steps.start_members)


def test_it_waits_for_the_last_host(monkeypatch):
    with listen() as first, listen() as second:
        running = [first, second]
        ports = [server.getsockname()[1] for server in running]
        monkeypatch.setattr(switch, "time", Mock(monotonic=lambda: 0, sleep=lambda _: running.pop().close()))
        request, *lines = wait([create_node("a", first), create_node("b", second)], timeout_s=60)
    assert not running
    assert "stop the old deployment now" in request
    assert lines == [f"  a: in use: {ports[0]}", f"  b: in use: {ports[1]}", FREE]


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "localhost"])
def test_the_timeout_names_the_host_and_the_port(address):
    with listen() as server:
        with pytest.raises(SeveralFailures) as raised:
            wait([create_node("a", server, address)])
        assert raised.value.lines[0] == f"a: in use: {server.getsockname()[1]}"


def test_listeners_that_delay_nothing():
    with listen() as server:
        assert wait([create_node("a", server, "127.0.0.2")]) == [FREE]
        assert wait([create_node("a", server, is_running=True)]) == []
        assert wait([create_node("a", server)], is_switch=False) == []
