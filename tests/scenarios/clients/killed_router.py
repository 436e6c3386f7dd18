"""A story that the tests of each foreign router share."""

import os
import signal

from tests.support.rank_client import ask
from tests.support.revisions import run_command
from tests.support.waiting import scale


def kill_router_while_blue_is_stopped(node):
    """Assert that the next router serves with green alone, and gets blue after its start."""

    def is_reduced():
        status = node.status()
        return status["service"]["state"] == "reduced" and not status["router"]["error"]

    node.wait_members(blue="in", green="in")
    router = node.pids()["router"]
    run_command(node, "stop", "blue")
    node.wait("blue stopped", lambda: node.component("rank/blue/0")["state"] == "stopped")
    assert node.pids()["router"] == router
    os.kill(router, signal.SIGKILL)
    node.wait("another router", lambda: node.pids().get("router") not in (None, router))
    node.wait("reduced", is_reduced)
    node.wait_members(blue="out", green="in")
    node.wait("readiness", lambda: node.get("/readyz")[0] == 200)
    assert ask(node.router, scale(20))["usage"]["completion_tokens"] == 4
    run_command(node, "start", "blue")
    node.wait_members(blue="in", green="in")
