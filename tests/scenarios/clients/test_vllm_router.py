"""vllm-router with fake vLLM ranks: it starts without backends, and gets the ready ranks, also after a restart."""

from __future__ import annotations

import json
import os
import re
import signal
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.support.pages import ROOT
from tests.support.rank_client import ask
from tests.support.routed_node import D, Node, P, routed_file, running, split
from tests.support.waiting import scale
from yrnode.config.layout import get_inner_router_url
from yrnode.config.load import load_cluster

ROUTER = os.environ.get("YRNODE_VLLM_ROUTER", "")
LATEST_ROUTER = ROOT / ".versions/vllm-router-0.2.0/bin/vllm-router"
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.skipif(not ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all"),
]


@pytest.fixture(params=["pinned", pytest.param("0.2.0", marks=pytest.mark.release)])
def program(request):
    return Path(ROUTER) if request.param == "pinned" else LATEST_ROUTER


def get_own_url(node: Node) -> str:
    """The URL of vllm-router itself, because the relay lets no client administer it."""
    return get_inner_router_url(load_cluster(node.config), node.name)


def get_roles(node: Node, key: str = "") -> dict[str, str]:
    """The roles of the router's backends, by URL."""
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    with _OPEN(urllib.request.Request(f"{get_own_url(node)}/workers", None, headers), timeout=scale(5)) as answer:
        return {w["url"]: w["worker_type"] for w in json.load(answer)["workers"]}


def count_tokens(node: Node) -> float:
    """Those that decode has generated."""
    with _OPEN(f"http://{node.url(D)}/metrics", timeout=scale(5)) as answer:
        return sum(map(float, re.findall(r"(?m)^vllm:generation_tokens_total\S* (\S+)", answer.read().decode())))


def restart_router(node: Node) -> None:
    """Kill the router, and wait until it runs again."""
    before = node.component("router")
    os.kill(before["pid"], signal.SIGKILL)
    node.wait("another", lambda: node.component("router").get("instance") not in ("", None, before["instance"]))
    node.wait_ready()


def test_the_router_gets_prefill_and_decode_ranks_with_their_roles(program) -> None:
    file = split({"fake-token-time": 0.05}, kind="vllm-router")
    with running(file.changed({"bin.vllm_router": program})) as node:
        node.wait_members(p="in", d="in")
        roles = {f"http://{node.url(P)}": "prefill", f"http://{node.url(D)}": "decode"}
        assert get_roles(node) == roles
        assert ask(node.router, 20)["usage"]["completion_tokens"] == 4
        node.wait("completion", lambda: node.component("router")["checks"]["completion"]["status"] == "ok", 60)
        before = len(node.events())
        answers: list[Any] = []
        generated = count_tokens(node)
        busy = threading.Thread(target=lambda: answers.append(ask(node.router, 60, max_tokens=60)))
        busy.start()
        # The daemon's test requests are shorter.
        node.wait("the request in decode", lambda: count_tokens(node) >= generated + 15, 20)
        assert node.cli("restart", "d", "--yes").returncode == 0
        node.wait("d out", lambda: node.members()[D] == "out")
        assert list(get_roles(node).values()) == ["prefill"]
        busy.join(scale(60))
        assert answers[0]["usage"]["completion_tokens"] == 60, "the pending request was cut off"
        node.wait_members(p="in", d="in")
        marks = [
            m for m in node.marks("rank-deregistered", "stopped", "ready", "backend-added", since=before) if m[1] == D
        ]
        assert marks == [("rank-deregistered", D), ("stopped", D), ("ready", D), ("backend-added", D)]
        restart_router(node)
        node.wait_members(p="in", d="in")
        assert get_roles(node) == roles
        assert ask(node.router, 20)["usage"]["completion_tokens"] == 4


def test_a_foreign_backend_is_refused_by_an_open_relay_and_removed_from_the_router(program) -> None:
    keyed = {"env": {"VLLM_API_KEY": "key-of-the-rank"}}
    file = routed_file({"a": keyed}, {"kind": "vllm-router", "groups": ["a"], "guard": False})
    with running(file.changed({"bin.vllm_router": program})) as node:
        node.wait_members(a="in")
        own = get_roles(node)
        # The router takes only a server that responds, so this is the rank under another name.
        alias = f"http://{node.url('rank/a/0').replace(':', ':0')}"
        with pytest.raises(urllib.error.HTTPError, match="403"):
            _OPEN(f"{node.router}/add_worker?url={alias}", b"", timeout=scale(20))
        _OPEN(f"{get_own_url(node)}/add_worker?url={alias}", b"", timeout=scale(20)).close()
        node.wait("the problem", lambda: "foreign-backend" in [each["kind"] for each in node.status()["problems"]])
        node.wait("its removal", lambda: get_roles(node) == own)
        assert node.status()["router"]["unknown_backends"] == [alias]
        assert ask(node.router, 20, key="key-of-the-rank")["usage"]["completion_tokens"] == 4


KEY = "key-of-the-router"
WITH_VALIDATION = """
import os
from vllm_router import router
from vllm_router.launch_router import main

create = router._Router
router._Router = lambda **options: create(**options, api_key_validation_urls=[os.environ["VALIDATION_URL"]])
main()
"""
"""The package's launcher lacks this option of the router."""


class KeyValidation(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Authorization"] == f"Bearer {KEY}" else 401)
        self.end_headers()


@pytest.fixture
def validation_url():
    with ThreadingHTTPServer(("127.0.0.1", 0), KeyValidation) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("models", [["a"], ["a", "b"]])
def test_a_router_with_a_key_and_a_worker_for_each_engine(tmp_path, validation_url, models, program):
    launcher = tmp_path / "launcher.py"
    launcher.write_text(WITH_VALIDATION)
    groups = {
        name: {
            "model": name,
            "args": {},
            "mode": ("hybrid", "headless")[at],
            "ranks": {"n0": 2},
            "devices": {"n0": [2 * at, 2 * at + 1]},
        }
        for at, name in enumerate(models)
    }
    router = {
        "kind": "vllm-router",
        "groups": models,
        "args": {"intra-node-data-parallel-size": 2},
        "env": {"OPENAI_API_KEY": KEY, "VALIDATION_URL": validation_url},
    }
    command = [program.with_name("python"), launcher]
    # With several models, 0.2.0 leaves the choice of the engine to the server.
    suffixes = [""] if program == LATEST_ROUTER and len(models) > 1 else ["@0", "@1"]
    with running(routed_file(groups, router).changed({"bin.vllm_router": command})) as node:

        def list_workers(key=KEY):
            request = urllib.request.Request(
                f"{get_own_url(node)}/list_workers", None, {"Authorization": f"Bearer {key}"}
            )
            with _OPEN(request, timeout=scale(5)) as answer:
                return sorted(json.load(answer)["urls"])

        node.wait_members(**dict.fromkeys(models, "in"))
        servers = [f"http://{node.url(f'rank/{name}/0')}" for name in models]
        assert list_workers() == [server + suffix for server in servers for suffix in suffixes]
        assert set(get_roles(node, KEY).values()) == {"regular"}
        with pytest.raises(urllib.error.HTTPError, match="401"):
            list_workers("another")
        node.wait("completion", lambda: node.component("router")["checks"]["completion"]["status"] == "ok", 60)
        verified = node.cli("verify", timeout=100)
        assert verified.returncode == 0, verified.stdout + verified.stderr
        assert node.cli("drain", "--yes", timeout=100).returncode == 0
        assert list_workers() == []
        shown = [node.cli(*words).stdout for words in (["render"], ["status", "-o", "json"], ["logs", "router"])]
        assert all(shown)
        assert KEY not in f"{shown} {node.events()} {verified.stdout}"
