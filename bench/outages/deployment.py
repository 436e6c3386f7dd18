"""What all supervisors of a run have in common: layouts, scaled timeouts, and the cluster file."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from bench.about import ROOT
from bench.outages.judge import MODEL
from bench.outages.record import Restart
from tests.support.cluster_file import ClusterFile, cluster_file, free_everywhere
from tests.support.releases import use_datasystem
from yrnode.config.load import read_file_to_run
from yrnode.model.spec import ComponentSpec
from yrnode.programs import specs

STEP_S = 0.1
"""Slow steps leave the CPU to many stacks at once."""
SEATS_IN_OVERLOAD = 2


@dataclass(frozen=True)
class Timeouts:
    """All timeouts of minutes, as their defaults times `scale`. Periods and shorter timeouts are not scaled."""

    scale: float = 0.25

    @property
    def stall_s(self) -> float:
        return 180 * self.scale

    @property
    def held_blocks_s(self) -> float:
        return 480 * self.scale

    @property
    def guides_s(self) -> float:
        return 1200 * self.scale

    @property
    def start_s(self) -> float:
        return 1800 * self.scale

    @property
    def step_s(self) -> float:
        """vllm-ascend's limit for one step."""
        return 3000 * self.scale

    @property
    def trial_s(self) -> float:
        """A trial ends then at the latest. The guides' probe has had time to restart."""
        return self.guides_s + 30


@dataclass(frozen=True)
class Layout:
    """`groups`: each has one rank on each node. `victim`: the rank that gets the faults. `routing`: the keys of the
    router that name its groups, if there is one."""

    nodes: int
    groups: Mapping[str, Mapping[str, str]]
    victim: str
    routing: Mapping[str, Any] = field(default_factory=dict)


LAYOUTS = {
    "single": Layout(1, {"serve": {}}, "rank/serve/0"),
    "lockstep": Layout(2, {"serve": {}}, "rank/serve/1"),
    "replicas": Layout(1, {"blue": {}, "green": {}}, "rank/blue/0", {"groups": ["blue", "green"]}),
    "split": Layout(
        1,
        {"prefill": {"role": "producer", "peer": "decode"}, "decode": {"role": "consumer", "peer": "prefill"}},
        "rank/decode/0",
        {"prefill": "prefill", "decode": "decode"},
    ),
}


@dataclass(frozen=True)
class Settings:
    """What a fault needs in the cluster file. `args` and `env` are for all groups."""

    args: Mapping[str, Any] = field(default_factory=dict)
    env: Mapping[str, str] = field(default_factory=dict)
    checks: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    has_cache: bool = False


class Supervisor(Protocol):
    """`restarts` have the times of the wall clock. `claims_to_serve`: None if it has no headline."""

    restarts: list[Restart]
    is_ready: bool
    claims_to_serve: bool | None

    async def start(self) -> None: ...

    async def refresh(self) -> None: ...

    def get_pid(self, component: str) -> int: ...

    async def list_culprits(self) -> list[str]: ...

    async def stop(self) -> None: ...


class Deployment:
    """The directory and the cluster file of one trial, with ports of its own."""

    def __init__(
        self,
        layout: Layout,
        settings: Settings,
        timeouts: Timeouts,
        load: str,
        has_relay: bool = False,
        kind: str = "",
        has_daemon: bool = True,
    ) -> None:
        self.layout, self.settings, self.timeouts = layout, settings, timeouts
        # The path is short, because sockets are created in it.
        self.dir = Path(tempfile.mkdtemp(prefix="yro-", dir="/tmp"))
        self.nodes = [f"n{i}" for i in range(layout.nodes)]
        self.file = self._build_cluster_file(load, has_relay, kind)
        (self.dir / "cluster.yaml").write_text(str(self.file))
        cluster = read_file_to_run(self.dir / "cluster.yaml").cluster
        hosts = [specs.create_host(cluster, node, os.environ) for node in self.nodes]
        self.specs: dict[str, ComponentSpec] = {s.name: s for host in hosts for s in specs.build_specs(host)}
        if not has_daemon and self.specs.pop("relay", None):
            self._restore_proxy_retries()
        self.ranks = [name for name, spec in self.specs.items() if spec.kind == "rank"]
        entrances = next(([name] for name in ("relay", "router") if name in self.specs), self.ranks)
        self.urls = [self.specs[name].url for name in entrances]
        """Where clients send their requests."""

    def get_faults_dir(self, target: str) -> Path:
        directory = self.dir / "faults" / target
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def remove(self) -> None:
        shutil.rmtree(self.dir, ignore_errors=True)

    def _restore_proxy_retries(self) -> None:
        """Let the proxy repeat requests as in the guides, because only yrnode has a relay that does."""
        spec = self.specs["router"]
        at = spec.argv.index("--max-retries")
        self.specs["router"] = replace(spec, argv=spec.argv[:at] + spec.argv[at + 2 :])

    def _build_cluster_file(self, load: str, has_relay: bool, kind: str) -> ClusterFile:
        first = free_everywhere(self.layout.nodes, 11)
        groups = {
            name: self._build_group(name, number, first + 5 + 3 * number, load)
            for number, name in enumerate(self.layout.groups)
        }
        checks: dict[str, Mapping[str, str]] = {"rank.progress": {"stall_timeout": f"{self.timeouts.stall_s:g}s"}}
        # The calibration of a new model sends requests for minutes, so no rank would be idle.
        checks |= {"rank.answers": {"mode": "off"}} if load == "idle" else {}
        checks |= self.settings.checks
        keys: dict[str, Any] = {"bin.python": sys.executable, "checks": checks, "network.check_addresses": False}
        if kind == "relay" or (has_relay and not self.layout.routing):
            keys["router"] = {"node": "n0", "port": first + 4, "kind": "relay", **self.layout.routing}
        elif self.layout.routing:
            router = {"node": "n0", "port": first + 4, "script": str(Path(__file__).with_name("router.py"))}
            router |= {"args": {"fake-faults": str(self.get_faults_dir("router"))}, "env": {"PYTHONPATH": str(ROOT)}}
            keys["router"] = {**router, **self.layout.routing}
        file = cluster_file(self.layout.nodes, cache=self.settings.has_cache, first=first, groups=groups)
        # The probers that yrnode is compared with know only the guides' datasystem, which uses etcd.
        return file.changed(use_datasystem() if self.settings.has_cache else {}).changed(keys)

    def _build_group(self, name: str, number: int, port: int, load: str) -> dict[str, Any]:
        keys, timeouts = self.layout.groups[name], self.timeouts
        args = {"served-model-name": MODEL, "fake-token-time": STEP_S, "fake-faults": str(self.get_faults_dir(name))}
        args |= {"max-num-seqs": SEATS_IN_OVERLOAD} if load == "overload" else {}
        # The fake has no config.json that would show its experts.
        args |= {"enable-expert-parallel": True} if self.layout.nodes > 1 else {}
        env = {
            "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": f"{timeouts.held_blocks_s:.0f}",
            "VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS": f"{timeouts.step_s:.0f}",
        }
        connectors: dict[str, Any] = {"mooncake": {"kv_port": port + 2}} if "peer" in keys else {}
        return {
            **keys,
            "model": MODEL,
            "ranks": dict.fromkeys(self.nodes, 1),
            "devices": {node: [number] for node in self.nodes},
            "port": port,
            "rpc_port": port + 1,
            "start_timeout": f"{timeouts.start_s:g}s",
            "args": {**args, **self.settings.args},
            "env": {**env, **self.settings.env},
            "kv_connector": connectors | ({"ascend_store": {}} if self.settings.has_cache else {}),
        }
