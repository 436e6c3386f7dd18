"""yrnode and its components bypass all proxies that are configured in their environments."""

from __future__ import annotations

import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import free_port
from tests.support.node import BIN, RunningNode, yrnode
from tests.support.rank_client import check
from tests.support.revisions import read_file
from tests.support.waiting import scale

NAMES = [f(n) for n in ("http_proxy", "https_proxy", "all_proxy", "grpc_proxy") for f in (str.lower, str.upper)]
PAGE = b"<html>Please log in to the proxy</html>"
ANSWERS = {
    "503": b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
    "html": b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d\r\n\r\n%s" % (len(PAGE), PAGE),
    "hangs": b"",
}
# A router that, like the sample proxy, uses the proxies of its environment.
ROUTER = """
import http.server, sys, urllib.request
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.forward(None)
    def do_POST(self):
        self.forward(self.rfile.read(int(self.headers["Content-Length"])))
    def forward(self, body):
        request = urllib.request.Request(sys.argv[2] + self.path, body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=5) as answer:
            data = answer.read()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(data)
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


class FakeProxy:
    """A proxy that records its requests, answers them all alike, and forwards none."""

    def __init__(self, answer: bytes) -> None:
        self.answer = answer
        self.seen: list[bytes] = []
        self._socket = socket.create_server(("127.0.0.1", free_port()))
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        held = []
        while True:
            try:
                peer, _ = self._socket.accept()
                peer.settimeout(2)
                self.seen.append(peer.recv(200))
                if self.answer:
                    peer.sendall(self.answer)
                    peer.close()
                else:
                    held.append(peer)
            except TimeoutError:
                continue
            except OSError:
                return

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


@pytest.fixture(scope="module")
def proxies() -> Iterator[dict[str, FakeProxy]]:
    found = {name: FakeProxy(answer) for name, answer in ANSWERS.items()}
    yield found
    for recorder in found.values():
        recorder.close()


def set_proxies(node: RunningNode, urls: list[str]) -> dict[str, str]:
    """Set all proxy variables in env_from, in env and for the router. Return those for yrnode itself."""
    own = {name: urls[i % len(urls)] for i, name in enumerate(NAMES)}
    script, router = node.dir / "set.sh", node.dir / "router.py"
    router.write_text(ROUTER)
    script.write_text("\n".join(f"export {name}={urls[(i + 1) % len(urls)]}" for i, name in enumerate(NAMES)) + "\n")
    third = {name: urls[(i + 2) % len(urls)] for i, name in enumerate(NAMES) if name.islower()}
    file, port = read_file(node), free_port()
    argv = ["python", router, str(port), f"http://127.0.0.1:{file['groups']['serve']['port']}"]
    changes = {
        "env_from": [script],
        "env": third,
        "router": {"node": "n0", "kind": "command", "argv": argv, "port": port, "health": "/health", "env": third},
        "checks": {name: {"period": "1s"} for name in ("rank.cache", "rank.canary", "router.completion")},
    }
    node.config.write_text(str(file.changed(changes)))
    return own


def assert_working(node: RunningNode, own: dict[str, str]) -> None:
    node.start(own)
    node.wait_ready()
    before = node.pids()
    for component, names in (
        ("worker", ["kv", "registration", "coordinator"]),
        ("etcd", ["read", "write"]),
        ("router", ["health"]),
    ):
        assert {check(node, name, component)[0] for name in names} == {"ok"}
    node.wait("a completion through the router", lambda: check(node, "completion", "router")[0] == "ok", 20)
    node.wait("a hit", lambda: " 0 tokens" not in (c := check(node, "cache"))[1] and c[0] == "ok", 20)
    commands = [
        subprocess.run(
            [str(BIN / "yrnode"), *arguments, "--config", str(node.config)],
            capture_output=True,
            text=True,
            timeout=scale(60),
            check=False,
            env={**os.environ, **own},
        )
        for arguments in (("status",), ("verify",), ("check",), ("events",))
    ]
    assert [done.returncode for done in commands] == [0, 0, 0, 0], [done.stderr for done in commands]
    dropped = "proxy variables of yrnode's own environment are dropped for etcd, worker: "
    assert dropped + ", ".join(sorted(NAMES)) in commands[2].stdout
    assert "rank/serve/0 has a proxy (" in commands[2].stdout
    assert node.pids() == before
    assert [e for e in node.events() if e["type"] in ("stopping", "group-restarting", "etcd-unavailable")] == []


def environ(pid: int) -> dict[str, str]:
    pairs = (x.partition("=") for x in Path(f"/proc/{pid}/environ").read_text().split("\0"))
    return {name: value for name, _, value in pairs}


@pytest.mark.long
def test_no_request_uses_a_proxy_and_ranks_keep_their_variables(proxies: dict[str, FakeProxy]) -> None:
    with yrnode(node_file(cache=True), start=False) as node:
        assert_working(node, set_proxies(node, [p.url for p in proxies.values()]))
        for name, pid in node.pids().items():
            env = environ(pid)
            assert {"127.0.0.1", "localhost", "::1"} <= set(env["no_proxy"].split(","))
            assert env["NO_PROXY"] == env["no_proxy"]
            assert bool([n for n in NAMES if n in env]) is (name.startswith("rank/") or name == "router")
    assert {name: p.seen for name, p in proxies.items()} == {name: [] for name in proxies}


def test_the_fake_proxy_records_requests(proxies: dict[str, FakeProxy]) -> None:
    done = subprocess.run(
        ["python3", "-c", "import urllib.request as u; print(u.urlopen('http://127.0.0.1:1/x', timeout=5).read())"],
        env={"PATH": os.environ["PATH"], "http_proxy": proxies["html"].url},
        capture_output=True,
        text=True,
        timeout=scale(20),
        check=False,
    )
    assert "log in" in done.stdout
    assert proxies["html"].seen.pop().startswith(b"GET http://127.0.0.1:1/x")
