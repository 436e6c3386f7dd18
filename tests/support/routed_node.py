"""A node with a router, a prefill rank and a decode rank of the fake vLLM."""

from __future__ import annotations

import json
import os
import urllib.request
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import psutil

from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode, manage, open_url
from tests.support.waiting import scale

FAKE_PROXY = Path(__file__).with_name("ascend_proxy.py")
PROXY = os.environ.get("YRNODE_ASCEND_PROXY", str(FAKE_PROXY))
"""May be the path of the real proxy. YRNODE_ASCEND_PYTHON then is an interpreter with its dependencies."""
PYTHON = os.environ.get("YRNODE_ASCEND_PYTHON", "python")
VLLM_ROUTER = os.environ.get("YRNODE_VLLM_ROUTER", "")
P, D = "rank/p/0", "rank/d/0"


def routed_file(
    groups: Mapping[str, Mapping[str, Any]], router: Mapping[str, Any], *, cache: bool = False
) -> ClusterFile:
    """One node with a router, and groups of one rank. `groups`: their further keys, by name.

    Unless `router` has a `kind`, it is the sample proxy behind the relay.
    """
    first = free_everywhere(1, 6 + len(groups))
    placed = {
        name: fake_group({"n0": 1}, first + 6 + at, cache=cache, devices={"n0": [at]}) | dict(keys)
        for at, (name, keys) in enumerate(groups.items())
    }
    file = cluster_file(
        1, cache=cache, first=first, groups=placed, router={"node": "n0", "port": first + 4, **router}
    )
    if router.get("kind") == "relay":
        return file
    if router.get("kind") == "vllm-router":
        return file.changed({"bin.vllm_router": VLLM_ROUTER, "router.args.prometheus-port": first + 5})
    return file.changed({"bin.python": PYTHON, "router.script": router.get("script", PROXY)})


def split(args: Mapping[str, Any] | None = None, *, cache: bool = False, **router: Any) -> ClusterFile:
    """The prefill group p and the decode group d, both with these `args`, behind a router with these keys."""
    group = {"args": {"served-model-name": "demo", **(args or {})}}
    return routed_file({"p": group, "d": group}, {"prefill": "p", "decode": "d", **router}, cache=cache)


def connect_stages(file: ClusterFile) -> ClusterFile:
    """Give the groups of `split` Mooncake's connector, which the relay's own handoff needs."""
    port = free_everywhere(1, 2)
    return file.changed(
        {
            "groups.p.role": "producer",
            "groups.p.kv_connector.mooncake.kv_port": port,
            "groups.d.role": "consumer",
            "groups.d.kv_connector.mooncake.kv_port": port + 1,
        }
    )


def two_replicas(**router: Any) -> ClusterFile:
    """The groups blue and green behind a router with these keys."""
    group = {"args": {"served-model-name": "demo", "fake-token-time": 0.05}}
    return routed_file({"blue": group, "green": group}, {"groups": ["blue", "green"], **router})


def find_proxy_url(node: RunningNode) -> str:
    """The proxy's own port, behind the relay."""
    argv = psutil.Process(node.pids()["router"]).cmdline()
    return f"http://{argv[argv.index('--host') + 1]}:{argv[argv.index('--port') + 1]}"


def list_proxy_servers(node: RunningNode) -> set[str]:
    """The servers that the node's proxy lists at its own port, because the relay refuses that request."""
    url = find_proxy_url(node)
    data = json.dumps({"type": "prefill", "instances": []}).encode()
    headers = {"Content-Type": "application/json"}
    with open_url(urllib.request.Request(f"{url}/instances/add", data, headers), timeout=scale(30)) as answer:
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
        return list_proxy_servers(self)

    def url(self, rank: str) -> str:
        members = self.status()["router"]["backends"]
        return next(m["url"].removeprefix("http://") for m in members if m["rank"] == rank)

    def marks(self, *what: str, since: int = 0) -> list[tuple[str, str]]:
        """(event, target) of these events, in order."""
        return [(e["type"], e["target"]) for e in self.events()[since:] if e["type"] in what]

    def wait_members(self, **expected: str) -> None:
        wanted = {f"rank/{group}/0": state for group, state in expected.items()}
        self.wait(f"members {expected}", lambda: self.members() == wanted, 30)


def running(file: ClusterFile) -> AbstractContextManager[Node]:
    return manage(Node(file, "n0"), ready=True)
