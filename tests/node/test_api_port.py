"""Another user occupies the API's port: the node is supervised nevertheless."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode

LISTEN = """import socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print(flush=True)
sys.stdin.read()
"""
NOBODY = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", "--no-new-privs")


@pytest.mark.long
@pytest.mark.usefixtures("quick_commands")
def test_the_daemon_starts_without_its_port_and_uses_it_when_it_is_free() -> None:
    other = NOBODY if os.geteuid() == 0 else ()
    with yrnode(node_file(ranks=1), start=False) as node:
        port = node.api.rpartition(":")[2]
        # the system's Python: another user may not be able to read this environment
        argv = [*other, "/usr/bin/python3" if other else sys.executable, "-I", "-c", LISTEN, port]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None
            if not holder.stdout.readline():
                pytest.skip("no Python that another user can run")
            node.start()

            def ready() -> bool:
                done = node.cli("status", "-o", "json")
                return bool(done.stdout) and json.loads(done.stdout).get("ready") is True

            node.wait("ready", ready)
            node.wait("the holder in the log", lambda: f"pid {holder.pid}" in node.tail())
            holder.terminate()
        node.wait("the port", lambda: node.get("/livez")[0] == 200, 20)
        assert [e["type"] for e in node.events() if e["type"].startswith("api-")] == [
            "api-port-in-use",
            "api-listening",
        ]
