"""Three machines, each with its own network, boot ID and memory, and the ways to break them.

    n0: etcd, router, rank/prefill/0
    n1: rank/decode/0
    n2: rank/decode/1

So each group has a node that is not its member. With `Settings.cache`, each node also has a worker.
With `Settings.one_machine`, n0 has all components, and the ranks have consecutive ports.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sys
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path

from tests.support import netns
from tests.support.cluster_file import (
    DEFAULT_WORKER_TIMES,
    NO_PROBES,
    REMOVED,
    Changes,
    ClusterFile,
    cluster_file,
    fake_group,
)
from tests.support.etcd import ETCD
from tests.support.freezable_mount import FreezableMount
from tests.support.node import BIN
from tests.support.releases import build_checkout
from tests.support.routed_node import FAKE_PROXY
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.key_space import IDENTITY_FILE
from yrnode.injected.cache_plugin.shared_state import FILE_PREFIX, Slot
from yrnode.process import process_table

NODES = ("n0", "n1", "n2")
ETCD_PORT, RANK_PORT, ROUTER_PORT = 21000, 21010, 21020
ETCD_URL = f"http://{netns.address(0)}:{ETCD_PORT}"
_PROGRAMS = {
    "vllm": [sys.executable, "-m", "yrnode.fake_vllm"],
    "dscli": [str(BIN / "dscli")],
    "etcd": [str(ETCD)],
    "python": [sys.executable],
}
_ALL_ON_N0 = {
    "groups.prefill.devices": {"n0": [0]},
    "groups.decode.devices": {"n0": [1, 2]},
    "groups.decode.ranks": {"n0": 2},
    "groups.decode.port": RANK_PORT + 1,
    "groups.decode.nodes": REMOVED,
}
_GATE = """#!{python}
import os, sys, time
while os.path.exists(__file__ + ".held") and "--version" not in sys.argv:
    time.sleep(0.1)
if "serve" in sys.argv and "VLLM_RPC_BASE_PATH" in os.environ:
    for name, content in {plugin_files!r}.items():
        with open(os.path.join(os.environ["VLLM_RPC_BASE_PATH"], name), "wb") as file:
            file.write(content)
os.execv({argv[0]!r}, {argv!r} + sys.argv[1:])
"""
_PLUGIN_FILES = {IDENTITY_FILE: b"fake", f"{FILE_PREFIX}0": bytes(Slot())}
"""The fake vLLM loads no plug-in, and behind its gate yrnode takes it for a real one, which would write these."""
_NPU_SMI = """#!/bin/sh
[ -e "$0.busy" ] && used=62498 || used=3400
echo "| 0 910B3 | OK | 166.9 38 0 / 0 |"
echo "| 0 | 0000:9B:00.0 | 0 0 / 0 $used/ 65536 |"
echo "| NPU Chip | Process id | Process name | Process memory(MB) |"
[ ! -e "$0.busy" ] || echo "| 0 0 | 4711 | python | 59000 |"
"""
_MOUNTS = """set -e
mount --bind "$0/boot_id" /proc/sys/kernel/random/boot_id
mount --bind "$0/meminfo" /proc/meminfo
mount --bind "$0/shm" /dev/shm
PATH="$0/bin:$PATH" exec "$@"
"""
_RARE_TESTS = {name: {"period": "30m"} for name in ("rank.canary", "rank.cache", "router.completion")}
"""Otherwise the headline during another fault would depend on whether a test request happens to meet it."""


@dataclass(frozen=True)
class Settings:
    """`short_times` and `changes` both change the cluster file, so that a test can replace one of them."""

    short_times: Changes = field(default_factory=dict)
    changes: Changes = field(default_factory=dict)
    cache: bool = False
    datasystem_0_8: bool = False
    """The workers meet in etcd."""
    log_mount: bool = False
    one_machine: bool = False
    checks: dict = field(default_factory=lambda: NO_PROBES | _RARE_TESTS)

    @property
    def nodes(self) -> Sequence[str]:
        return NODES[:1] if self.one_machine else NODES

    def build_file(self) -> ClusterFile:
        group = {"port": RANK_PORT, "cache": self.cache, "args": {"shutdown-timeout": 1}}
        file = cluster_file(
            len(self.nodes),
            cache=self.cache,
            at=netns.address,
            first=ETCD_PORT,
            bin={name: f"./gates/{name}" for name in _PROGRAMS},
            groups={
                "prefill": fake_group({"n0": 1}, **group),
                "decode": fake_group({"n1": 1, "n2": 1}, **group, nodes={"n2": {"args": {"max-num-seqs": 16}}}),
            },
            router={
                "node": "n0",
                "script": FAKE_PROXY,
                "port": ROUTER_PORT,
                "prefill": "prefill",
                "decode": "decode",
            },
            restarts={"max_delay": "1s", "group_max_delay": "1s"},
            checks=self.checks,
        )
        if self.one_machine:
            file = file.changed(_ALL_ON_N0)
        if self.cache:
            # No breaker counts the calls of the fake vLLM.
            file = file.changed({**DEFAULT_WORKER_TIMES, "datasystem.breaker.enabled": False})
        return file.changed(self.short_times).changed(self.changes)


class Machine(netns.NetNode):
    has_npu_smi = True
    """It reports a single NPU, which is too few for several ranks."""

    @property
    def root(self) -> Path:
        return self.dir / self.name

    def start(self, env: dict[str, str] | None = None, prefix: Sequence[str] = ()) -> None:
        super().start(env, ("unshare", "--mount", "sh", "-c", _MOUNTS, str(self.root), *prefix))

    def boot(self) -> None:
        for name in ("run", "shm"):
            shutil.rmtree(self.root / name, ignore_errors=True)
        for name in ("bin", "shm"):
            (self.root / name).mkdir(parents=True, exist_ok=True)
        if self.has_npu_smi:
            _write_program(self.root / "bin/npu-smi", _NPU_SMI)
        (self.root / "boot_id").write_text(f"{uuid.uuid4()}\n")
        (self.root / "meminfo").touch()
        self.set_free_memory()
        self.start()

    def set_free_memory(self, mib: int = 100_000) -> None:
        # In place and with a fixed length, so that the file is always valid.
        with open(self.root / "meminfo", "r+") as file:
            file.write(f"MemTotal: 102400000 kB\nMemAvailable: {mib * 1024:12d} kB\n")

    def send_signal(self, component: str, number: int = signal.SIGKILL, title: str = "") -> None:
        """To the component's main process, or to its process with this title."""
        pid = self.pids()[component]
        if title:
            pid = next(p.pid for p in process_table.list_processes() if p.session_id == pid and title in p.comm)
        os.kill(pid, number)

    def send_request(self, prompt: str, port: int = RANK_PORT) -> contextlib.closing[HTTPConnection]:
        """The request is in flight until it is answered or the connection is closed."""
        connection = HTTPConnection(netns.address(int(self.name.removeprefix("n"))), port, timeout=scale(60))
        body = json.dumps({"model": "demo", "prompt": prompt, "max_tokens": 1})
        with self.namespace.entered():
            connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        return contextlib.closing(connection)

    def complete(self, prompt: str, port: int = RANK_PORT) -> None:
        with self.send_request(prompt, port) as connection:
            assert json.load(connection.getresponse())["usage"]["completion_tokens"] == 1


class MachineCluster(netns.NetCluster):
    def __init__(self, file: ClusterFile, names: Sequence[str], kind: Callable[..., Machine] = Machine) -> None:
        super().__init__(file, names, kind)

    def __getitem__(self, name: str) -> Machine:
        machine = self.nodes[name]
        assert isinstance(machine, Machine)
        return machine

    def start(self) -> None:
        for name in self.nodes:
            self[name].boot()

    def power_off(self, name: str) -> None:
        self.switch.cut(name)
        self[name].kill_everything()

    def power_on(self, name: str) -> None:
        """With the network of a new boot."""
        self[name].namespace = self.switch.reset_host(name, netns.address(int(name.removeprefix("n"))))
        self[name].boot()

    def close(self) -> None:
        self._kill_machines()
        super().close()

    def _kill_machines(self) -> None:
        for machine in self.nodes.values():
            if machine.process is not None:
                machine.kill_everything()


class Machines(MachineCluster):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings.build_file(), settings.nodes)
        self.settings = settings
        (self.dir / "gates").mkdir()
        python, programs = sys.executable, _PROGRAMS
        if settings.datasystem_0_8:
            python = str(build_checkout() / "python")
            programs = programs | {
                "vllm": [python, "-m", "yrnode.fake_vllm"],
                "dscli": [str(build_checkout() / "dscli")],
            }
        for name, argv in programs.items():
            _write_program(
                self.dir / "gates" / name, _GATE.format(plugin_files=_PLUGIN_FILES, python=python, argv=argv)
            )
        last = self[settings.nodes[-1]]
        last.has_npu_smi = not settings.one_machine
        last.root.mkdir()
        self.log_mount = FreezableMount(last.root / "log", "fsfreeze") if settings.log_mount else None
        self.start()

    @contextlib.contextmanager
    def hold_starts(self, program: str) -> Iterator[None]:
        """Components with this key of `bin` remain `starting`, so their incident stays open."""
        marker = self.dir / f"gates/{program}.held"
        marker.touch()
        yield
        marker.unlink()

    def run(self, name: str, *words: str) -> None:
        done = self[name].cli(*words, "--yes", timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr

    def power_on(self, name: str) -> None:
        """With the network that it had."""
        self.switch.mend(name)
        self[name].boot()

    def wait_for_smaller_ring(self) -> None:
        """A lost worker is removed after `node_dead_timeout`."""
        self.wait(
            "one peer", lambda: self["n1"].component("worker")["checks"]["peers"]["detail"].startswith("1 "), 180
        )

    def close(self) -> None:
        self._kill_machines()
        if self.log_mount is not None:
            self.log_mount.close()
        super().close()


def _write_program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)
