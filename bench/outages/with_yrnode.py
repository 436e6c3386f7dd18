"""A deployment under yrnode, observed through its HTTP API."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import aiohttp

from bench.outages.deployment import Deployment
from bench.outages.processes import end_marked
from bench.outages.record import Restart
from tests.support.node import RunningNode

SERVING_STATES = ("serving", "reduced")
"""Both headlines say that requests are served."""
SINGLE_COMPONENTS = ("router", "relay", "worker", "etcd")


class Yrnode:
    def __init__(self, deployment: Deployment, http: aiohttp.ClientSession) -> None:
        self._deployment, self._http = deployment, http
        self._nodes = [RunningNode(deployment.file, name, deployment.dir) for name in deployment.nodes]
        self._statuses: list[dict[str, Any]] = []
        self._last_event = 0
        self._problems: dict[str, None] = {}
        self.restarts: list[Restart] = []
        self.is_ready = False
        self.claims_to_serve: bool | None = False

    async def start(self) -> None:
        for node in self._nodes:
            node.start()

    async def refresh(self) -> None:
        """Keep the last view if a daemon does not answer."""
        for node in self._nodes:
            if node.process is not None and node.process.poll() is not None:
                raise RuntimeError(f"yrnode has ended on {node.name}: {node.tail()}")
        with contextlib.suppress(aiohttp.ClientError, asyncio.TimeoutError):
            self._statuses = [await self._get(node, "/status") for node in self._nodes]
            self.is_ready = all(s["ready"] and s["service"]["state"] == "serving" for s in self._statuses)
            self.claims_to_serve = any(s["service"]["state"] in SERVING_STATES for s in self._statuses)
            self._problems |= dict.fromkeys(problem["component"] for problem in self._statuses[0]["problems"])
            # The first node has a rank of each group, and all single components.
            for event in await self._get(self._nodes[0], f"/events?since={self._last_event}"):
                self._last_event, target = event["seq"], event["target"]
                is_group = event["type"] == "group-restarting" and target in self._deployment.layout.groups
                if is_group or (event["type"] == "starting" and target in SINGLE_COMPONENTS):
                    self.restarts.append(Restart(event["at"], target))

    def get_pid(self, component: str) -> int:
        return next(s["components"][component]["pid"] for s in self._statuses if component in s["components"])

    async def list_culprits(self) -> list[str]:
        """Those of the incidents, or without any, the components that have had problems."""
        incidents = await self._get(self._nodes[0], "/incidents")
        culprits = {culprit["component"] for incident in incidents for culprit in incident["culprits"]}
        return sorted(culprits or self._problems)

    async def stop(self) -> None:
        """Kill everything, because a regular stop would wait for the faults."""
        for node in self._nodes:
            if node.process is not None:
                await asyncio.to_thread(node.kill)
        await asyncio.to_thread(end_marked, {str(node.home) for node in self._nodes})

    async def _get(self, node: RunningNode, path: str) -> Any:
        timeout = aiohttp.ClientTimeout(30)
        async with self._http.get(f"http://{node.api}{path}", timeout=timeout, raise_for_status=True) as response:
            return await response.json()
