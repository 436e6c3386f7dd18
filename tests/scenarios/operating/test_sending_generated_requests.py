"""schemathesis sends generated requests to a real daemon, and compares the answers with the served document."""

import contextlib
import json
import socket
import socketserver
import subprocess
import threading

import pytest

from tests.interface.real_answers import SocketConnection, fetch_document
from tests.support.cluster_file import node_file
from tests.support.node import BIN, yrnode
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SETTINGS = """
seed = 1
request-timeout = 120
suppress-health-check = ["all"]

[generation]
max-examples = 10
database = "none"

# It never ends. test_scripting_with_json.py validates its messages.
[[operations]]
include-path = "/stream"
enabled = false

[[operations]]
include-path = "/events"
parameters = { wait = 0 }

# The node has no router, which this probe reports with status 503.
[[operations]]
include-path = "/routerz"
checks.not_a_server_error.expected-statuses = ["2xx", "4xx", "503"]

# A schema cannot say which names exist. An unknown one gets 400.
[[operations]]
include-path-regex = "^/(incidents|logs|control/)"
checks.positive_data_acceptance.expected-statuses = ["200", "400", "409"]
"""
DRY_RUNS = """
[parameters]
"body.target" = "serve"
"body.dry_run" = true
"""
"""Generated targets are almost always unknown."""


@pytest.fixture(scope="module")
def node():
    with yrnode(node_file(1)) as found:
        found.wait_ready(300)
        found.wait_for_etcd()
        fetch_document(SocketConnection(found.dir / "run/yrnode.sock"))
        yield found


@contextlib.contextmanager
def forward_to_socket(path):
    """Yield an address on loopback, because schemathesis cannot use a Unix socket."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.socket(socket.AF_UNIX) as daemon:
                daemon.connect(str(path))
                threading.Thread(target=copy, args=(self.request, daemon), daemon=True).start()
                copy(daemon, self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def run_schemathesis(address, directory, *options, settings=SETTINGS):
    (directory / "schemathesis.toml").write_text(settings)
    argv = [BIN / "schemathesis", "run", f"http://{address}/openapi.json", "--checks", "all", *options]
    # Without the environment, it uses no proxy.
    result = subprocess.run(
        argv, cwd=directory, env={}, capture_output=True, text=True, timeout=scale(800), check=False
    )
    print(result.stdout, result.stderr)
    assert result.returncode == 0


def test_the_port_is_as_described(node, tmp_path):
    run_schemathesis(node.api, tmp_path)
    assert "Traceback" not in node.output.read_text()


def test_the_control_socket_is_as_described(node, tmp_path):
    with forward_to_socket(node.dir / "run/yrnode.sock") as address:
        run_schemathesis(address, tmp_path, "--include-path-regex", "^/(control/|location)")
        options = (
            "--include-path-regex",
            "^/control/(start|stop|restart|pause|resume|rollout)",
            "--phases",
            "fuzzing",
        )
        run_schemathesis(address, tmp_path, *options, "--mode", "positive", settings=SETTINGS + DRY_RUNS)
    assert "Traceback" not in node.output.read_text()


@pytest.mark.parametrize(("name", "target"), [("drain", "n0"), ("restart", "serve")])
def test_a_timeout_that_is_too_large_for_a_float_is_rejected(node, name, target):
    with contextlib.closing(SocketConnection(node.dir / "run/yrnode.sock")) as connection:
        connection.request("POST", f"/control/{name}", json.dumps({"target": target, "timeout_s": 10**400}))
        assert connection.getresponse().status == 400
