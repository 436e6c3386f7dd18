"""A node with groups of one rank, a router and its relay."""

import asyncio
import itertools
import json
import os
import sys
from functools import partial

from tests.support import plain_router
from tests.support.cluster_file import address, cluster_file, free_everywhere
from tests.support.node import RunningNode, manage
from tests.support.relay import open_client, read_stream
from tests.support.waiting import until

FAKE = {"model": "tiny", "args": {"fake-token-time": 0.05}}
COMMAND = {"kind": "command"}
"""As `router` of `relayed`: a program of the tests behind the relay."""
STAGES = {"kind": "relay", "prefill": "prefill", "decode": "decode"}


class RelayedNode(RunningNode):
    @property
    def url(self):
        return self.status()["router"]["url"]

    def get_rank_url(self, group):
        return self.component(f"rank/{group}/0")["checks"]["health"]["detail"].partition("/health")[0]

    def get_proof(self, group):
        return self.component(f"rank/{group}/0")["checks"]["resume"]["detail"]

    def read_counts(self):
        return json.loads(self.get("/traffic")[1])["relays"].get("n0", {})

    def wait_for_state(self, state="serving", seconds=600):
        self.wait(state, lambda: self.status().get("service", {}).get("state") == state, seconds)


def build_fake_stage(role, args, **keys):
    """A prefill or decode group. Decode dies of a prompt that has skipped prefill."""
    args = {"max-num-seqs": 64, "fake-decode-only": True, **args}
    connectors = {"mooncake": {"kv_port": free_everywhere(1)}}
    return {"model": "tiny", "role": role, "args": args, "kv_connector": connectors, **keys}


def relayed(groups, router=None, programs=None, relay=None, kind=RelayedNode, **keys):
    """Without `router`, the relay chooses the ranks itself. `keys`: as for `cluster_file`.

    `router` may be a function, which gets the router's port and those of the groups.
    """
    first = free_everywhere(1, 7 + len(groups))
    ports = range(first + 7, first + 7 + len(groups))
    free_devices = itertools.count()
    placed = {}
    for port, (name, group) in zip(ports, groups.items(), strict=True):
        devices = list(itertools.islice(free_devices, group.get("tensor_parallel", 1)))
        placed[name] = {**group, "ranks": {"n0": 1}, "devices": {"n0": devices}, "port": port}
    router = router(first + 4, *ports) if callable(router) else router or {"kind": "relay"}
    if router == COMMAND:
        argv = [
            sys.executable,
            plain_router.__file__,
            str(first + 5),
            *(f"http://{address(0)}:{port}" for port in ports),
        ]
        router = {"kind": "command", "argv": argv}
        relay = {**(relay or {}), "router_port": first + 5}
    elif router.get("kind") == "vllm-router":
        router = {**router, "args": {"prometheus-port": first + 6, "policy": "round_robin"}}
        programs = {**(programs or {}), "vllm_router": os.environ["YRNODE_VLLM_ROUTER"]}
    routed = {} if "prefill" in router else {"groups": list(groups)}
    router = {"node": "n0", "port": first + 4, "relay": relay or True, **routed, **router}
    programs = {"vllm": ["python", "-m", "yrnode.fake_vllm"], "python": sys.executable, **(programs or {})}
    return manage(kind(cluster_file(1, first=first, groups=placed, router=router, bin=programs, **keys), "n0"))


async def send_poison_among_streams(node, poison, ordinary):
    """Assert that it crashes two engines and is then refused, and that 60 other streams get their answers."""
    url = node.url
    async with open_client() as http:
        whole = await read_stream(http, url, ordinary)
        counts = {}
        streams = [
            asyncio.create_task(read_stream(http, url, {**ordinary, "user": str(n)}, partial(counts.__setitem__, n)))
            for n in range(60)
        ]
        await until(lambda: len(counts) == 60 and min(counts.values()) > 10)
        sent = []
        for _ in range(5):
            sent.append(asyncio.create_task(read_stream(http, url, poison, headers={"X-Request-Id": "job-7"})))
            await asyncio.sleep(2)
        assert [answer.error["code"] for answer in await asyncio.gather(*sent)] == ["deadly_request"] * 5
        unequal = [answer for answer in await asyncio.gather(*streams) if answer != whole]
        assert not unequal, unequal[:2]
        assert (await read_stream(http, url, poison)).status == 422
    node.wait_for_state()
    print(node.cli("status").stdout, node.cli("incidents").stdout)
    assert sum(group["generation"] - 1 for group in node.status()["groups"].values()) == 2
    incidents = json.loads(node.get("/incidents")[1])
    assert incidents[0]["deadly_request"] == "job-7 of client 127.0.0.1"
