"""On a real node: a request that crashes a rank after every start, and a process that leaks descriptors."""

from __future__ import annotations

import http.client
import json
import re
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import read_file
from tests.support.waiting import scale

WINDOWS = {f"yrnode.node.reporting.resource_monitor.{name}": 1.0 for name in ("MIN_PERIOD_S", "MAX_PERIOD_S")}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
RANK = "rank/serve/1"


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(2, restarts={"group_max_delay": "1s"})) as found:
        found.wait_ready(180)
        yield found


def get_rank_port(node: RunningNode) -> int:
    return read_file(node)["groups"]["serve"]["port"] + 1


def list_warnings(node: RunningNode) -> list[dict]:
    """Those about the host depend on what else runs there."""
    return [p for p in node.status().get("problems", ()) if p["kind"] == "resource-low" and p["component"]]


def test_a_rank_that_leaks_descriptors_is_named_while_it_still_works(node: RunningNode) -> None:
    node.wait("a sample", lambda: f'yrnode_resource_low{{component="{RANK}"' in node.get("/metrics")[1], 180)
    assert not list_warnings(node)
    pid = node.pids()[RANK]
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (600, before[1]))
    server = "127.0.0.1", get_rank_port(node)
    with ExitStack() as connections:
        # The API server keeps a descriptor for each connection on which no request arrives.
        for _ in range(510 - len(list(Path(f"/proc/{pid}/fd").iterdir()))):
            connections.enter_context(socket.create_connection(server, 60))
        (warning,) = node.wait("the warning", lambda: list_warnings(node), 180)
        assert warning["component"] == RANK
        assert re.match(rf"pid {pid} .* uses \d+ of 600 open files; most are sockets; raise", warning["detail"])
        assert "runbook: YrnodeResourceLow" in node.cli("status").stdout
    node.wait("the end of the warning", lambda: not list_warnings(node), 180)
    assert node.pids()[RANK] == pid


def send_poison(node: RunningNode) -> None:
    body = json.dumps({"model": "demo", "prompt": "write a poem [fake:crash]", "max_tokens": 4})
    connection = http.client.HTTPConnection("127.0.0.1", get_rank_port(node), timeout=scale(60))
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        connection.getresponse()


def test_a_request_is_suspected_after_repeated_crashes_also_by_a_new_daemon(node: RunningNode) -> None:
    def list_closed() -> list[dict]:
        incidents = json.loads(node.get("/incidents")[1] or "[]")
        return [i for i in incidents if i["state"] == "closed" and i["name"].startswith("serve/")]

    def find_exception() -> str:
        patterns = (p for repetition in node.status().get("repetitions", ()) for p in repetition["patterns"])
        return next((p["value"] for p in patterns if p["kind"] == "exception"), "")

    # On a busy host, an incident may get another culprit. The pure tests show that three are enough.
    for _ in range(6):
        node.wait_ready(180)
        count = len(list_closed())
        send_poison(node)
        node.wait("the end of the incident", lambda count=count: len(list_closed()) > count, 180)
        if find_exception():
            break
    assert len(list_closed()) >= 3
    node.kill()
    node.start()
    assert "as the prompt requested" in node.wait("the repetition", find_exception, 180)
    for text in (node.cli("status").stdout, node.cli("incidents").stdout, node.get("/")[1]):
        assert "the same exception, each time after a successful start" in text
        assert "action needed: a request is the likely cause" in text
