"""Four machines and a spare in their own networks, and one more host for the client and the chat services."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from tests.incidents.machines import Machine
from tests.support import netns
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import NO_KEY, ClusterFile, fake_group
from tests.support.several_routers import find_programs
from tests.support.webhook_receiver import WebhookReceiver

NODES = ("n1", "n2", "n3", "n4", "n5")
SERVICE_ADDRESS = "10.77.0.100"
OUTSIDE_ADDRESS = "10.77.0.200"
PORT = 8000
URL = f"http://{SERVICE_ADDRESS}:{PORT}"
MODEL = "demo"
LOAD_S = 10
SPARE_AFTER_S = 60
POLL_PERIOD_S = 0.5
"""More frequent polls would take CPU time from the cluster."""
COMMAND_TIMEOUT_S = 600


def get_address(node: str) -> str:
    return netns.address(NODES.index(node))


def list_client_ports(host: netns.Namespace) -> set[int]:
    """The client's open connections to the service that this host has one end of, each by the client's port."""
    argv = [*host.prefix, "ss", "-Htn", "state", "established", f"( sport = :{PORT} or dport = :{PORT} )"]
    sockets = subprocess.check_output(argv, text=True, timeout=30)
    return {int(port) for port in re.findall(rf"{re.escape(OUTSIDE_ADDRESS)}:(\d+)", sockets)}


def _build_settings(notify: dict[str, Any], kind: str) -> ClusterFile:
    """All timeouts have their defaults, except those of the spare and the one that `yrnode check` advises."""

    def build_group(*nodes: str) -> dict[str, Any]:
        args = {"served-model-name": MODEL, "max-num-seqs": 32, "fake-load-time": LOAD_S, "fake-token-time": 0.03}
        return fake_group(dict.fromkeys(nodes, 1), 6600, cache=True, args=args, model="first-weights")

    programs = {"vllm": [sys.executable, "-m", "yrnode.fake_vllm"], **find_programs()}
    if kind == "vllm-router":
        programs["vllm_router"] = os.environ["YRNODE_VLLM_ROUTER"]
    directories = {node: {f"{key}_dir": f"./{node}/{key}" for key in ("state", "run", "log")} for node in NODES}
    keys = {
        "cluster": "week",
        "nodes": {node: {"address": get_address(node), **directories[node]} for node in NODES},
        "bin": programs,
        "etcd": {"nodes": ["n1"], "tls": "./ca/all/certs"},
        "datasystem": {"shared_memory": "256MB", "node_timeout": "55s"},
        "groups": {"blue": build_group("n1", "n2"), "green": build_group("n3", "n4")},
        "router": {
            "nodes": ["n1", "n3"],
            "address": SERVICE_ADDRESS,
            "kind": kind,
            "groups": ["blue", "green"],
        },
        "spares": {"nodes": ["n5"], "after": f"{SPARE_AFTER_S}s", "at_most_every": "1m"},
        "notify": notify,
        **NO_KEY,
    }
    return ClusterFile(keys)


class Site(RunningCluster):
    """`settings`: the operator's copy of the cluster file. The nodes keep the file of the first day."""

    def __init__(self, kind: str = "vllm-router") -> None:
        self.relay_component = "router" if kind == "relay" else "relay"
        self.switch = netns.Switch(NODES)
        self.outside = self.switch.add_host("outside", OUTSIDE_ADDRESS)
        with self.outside.entered():
            self.receiver = WebhookReceiver(OUTSIDE_ADDRESS)
        self.settings = _build_settings(self.receiver.build_settings(), kind)
        super().__init__(self.settings, NODES, Machine)
        self["n1"].config.chmod(0o600)

    def __getitem__(self, name: str) -> Machine:
        machine = self.nodes[name]
        assert isinstance(machine, Machine)
        return machine

    @property
    def powered(self) -> list[str]:
        return [node for node in NODES if self[node].process is not None]

    def start(self) -> None:
        argv = [str(Machine.program), "certs", "--shared", "--config", str(self["n1"].config)]
        subprocess.run(argv, check=True, capture_output=True, timeout=COMMAND_TIMEOUT_S)
        for node in NODES:
            self._boot(node)

    def _boot(self, node: str) -> None:
        self[node].namespace = self.switch.nodes[node]
        self[node].boot()

    def power_off(self, node: str) -> None:
        self.switch.cut(node)
        self[node].kill_everything()

    def power_on(self, node: str) -> None:
        self.switch.reset_host(node, get_address(node))
        self._boot(node)

    def run(self, node: str, *words: str, exit_code: int = 0) -> str:
        """Run a command of yrnode on a machine, and return its output."""
        with self.switch.nodes[node].entered():
            done = self[node].cli(*words, timeout=COMMAND_TIMEOUT_S)
        output = done.stdout + done.stderr
        with open(self.dir / "commands.log", "a") as log:
            log.write(f"{time.strftime('%T')} {node}$ yrnode {' '.join(words)}\n{output}\n")
        if done.returncode != exit_code:
            raise AssertionError(f"yrnode {' '.join(words)} on {node} exited with {done.returncode}:\n{output}")
        return output

    def read_json(self, node: str, *words: str) -> Any:
        return json.loads(self.run(node, *words, "-o", "json"))

    def apply(self, node: str, exit_code: int = 0) -> str:
        """Apply and roll out `settings`."""
        file = self.dir / "edited.yaml"
        file.touch(0o600)
        file.write_text(str(self.settings))
        return self.run(node, "apply", str(file), "--rollout", "--yes", exit_code=exit_code)

    def wait(self, what: str, condition: Callable[[], Any], seconds: float = 240.0) -> Any:
        def poll() -> Any:
            return condition() or time.sleep(POLL_PERIOD_S)

        return super().wait(what, poll, seconds)

    def wait_for_full_strength(self) -> None:
        """Until every machine that is on reports that the cluster serves, and is ready or a spare itself."""

        def is_complete(node: str) -> bool:
            status = self[node].status()
            is_ready = status["ready"] or status.get("reasons") == ["this node is a spare"]
            return is_ready and status["service"]["state"] == "serving"

        self.wait("full strength", lambda: all(is_complete(node) for node in self.powered))

    def list_nodes(self, component: str) -> list[str]:
        """The machines that run a component whose name begins with this text."""
        pids = {node: self[node].pids() for node in self.powered}
        return [node for node in pids if any(name.startswith(component) and pids[node][name] for name in pids[node])]

    def list_address_holders(self) -> list[str]:
        def has_address(node: str) -> bool:
            argv = [*self.switch.nodes[node].prefix, "ip", "-4", "address", "show", "dev", "eth0"]
            return f" {SERVICE_ADDRESS}/" in subprocess.check_output(argv, text=True, timeout=30)

        return list(filter(has_address, self.powered))

    def find_address_holder(self) -> str:
        holders = self.list_address_holders()
        assert len(holders) == 1, f"the address is on {holders}"
        return holders[0]

    def stop(self) -> None:
        """End all processes. The files remain until `close`."""
        for node in self.powered:
            self[node].kill_everything()
        self.receiver.close()
        self.switch.close()
