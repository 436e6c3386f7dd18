"""A node with a router, a prefill rank and a decode rank of the fake vLLM."""

from __future__ import annotations

import json
import os
import re
import urllib.request
from contextlib import AbstractContextManager
from pathlib import Path

from tests.support.cluster import cluster_of, free_everywhere
from tests.support.node import RunningNode, manage, open_url

FAKE_PROXY = Path(__file__).with_name("ascend_proxy.py")
PROXY = os.environ.get("YRNODE_ASCEND_PROXY", str(FAKE_PROXY))
"""May be the path of the real proxy. YRNODE_ASCEND_PYTHON then is an interpreter with its dependencies."""
PYTHON = os.environ.get("YRNODE_ASCEND_PYTHON", "python")
P, D = "rank/p/0", "rank/d/0"


def two_groups(kind: str, router_args: str, args: str = "") -> str:
    """One node with a prefill rank, a decode rank and a router; `{metrics}` in its args is a free port."""
    first = free_everywhere(1, 9)
    rank = "kv_connector: {ascend_store: {}}, model: demo, ranks: {n0: 1}, args: {served-model-name: demo" + args
    groups = f"\n  p: {{{rank}}}, port: {first + 5}}}\n  d: {{{rank}}}, port: {first + 6}, devices: {{n0: [1]}}}}"
    router = f"router: {{node: n0, {kind}, port: {first + 7}, prefill: p, decode: d"
    router += f", args: {{{router_args.replace('{metrics}', str(first + 8))}}}}}"
    return cluster_of(1, groups=groups, more=router, first=first).replace("bin: {", f"bin: {{python: {PYTHON}, ")


def split(args: str = "", router_args: str = "") -> str:
    """One node with a prefill rank, a decode rank and the proxy."""
    return two_groups(f"script: {PROXY}", router_args, args)


def list_proxy_servers(url: str) -> set[str]:
    """The servers that the proxy itself lists."""
    data = json.dumps({"type": "prefill", "instances": []}).encode()
    headers = {"Content-Type": "application/json"}
    with open_url(urllib.request.Request(f"{url}/instances/add", data, headers), timeout=30) as answer:
        found = json.load(answer)
    return {*found["current_prefill_instances"], *found["current_decode_instances"]}


class Node(RunningNode):
    @property
    def router(self) -> str:
        return str((self.status().get("router") or {}).get("url", ""))

    def members(self) -> dict[str, str]:
        """The state of each backend, as the daemon reports it."""
        return {m["rank"]: m["state"] for m in (self.status().get("router") or {}).get("backends", ())}

    def listed(self) -> set[str]:
        return list_proxy_servers(self.router)

    def url(self, rank: str) -> str:
        members = self.status()["router"]["backends"]
        return next(m["url"].removeprefix("http://") for m in members if m["rank"] == rank)

    def marks(self, *what: str, since: int = 0) -> list[tuple[str, str]]:
        """(event, target) of these events, in order."""
        return [(e["type"], e["target"]) for e in self.events()[since:] if e["type"] in what]

    def wait_members(self, **expected: str) -> None:
        wanted = {f"rank/{group}/0": state for group, state in expected.items()}
        self.wait(f"members {expected}", lambda: self.members() == wanted, 30)


def running(text: str) -> AbstractContextManager[Node]:
    return manage(Node(text), ready=True)


def two_replicas(kind: str, router_args: str = "") -> str:
    """One node with the groups blue and green behind a router; `{metrics}` in its args is a free port."""
    first = free_everywhere(1, 9)
    rank = "model: demo, ranks: {n0: 1}, args: {served-model-name: demo, fake-token-time: 0.05}"
    groups = f"\n  blue: {{{rank}, port: {first + 5}}}\n  green: {{{rank}, port: {first + 6}, devices: {{n0: [1]}}}}"
    router = f"router: {{node: n0, {kind}, port: {first + 7}, groups: [blue, green]"
    router += f", args: {{{router_args.replace('{metrics}', str(first + 8))}}}}}"
    text = cluster_of(1, groups=groups, more=router, first=first).replace("bin: {", f"bin: {{python: {PYTHON}, ")
    return re.sub(r"datasystem: .*", "datasystem: false", text)
