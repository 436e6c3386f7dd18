"""The external cache of the fake vLLM, with a real datasystem worker and its coordinator."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.fake_vllm.servers import Background, unique
from tests.support.etcd import free_port
from tests.support.node import HAS_COORDINATOR
from tests.support.waiting import scale, wait_until
from yrnode.programs.base.spec.installed_datasystem import read_installation

pytestmark = pytest.mark.long

CONFIG = {
    "kv_connector": "MultiConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {
        "connectors": [
            {"kv_connector": "MooncakeConnectorV1", "kv_role": "kv_producer"},
            {
                "kv_connector": "AscendStoreConnector",
                "kv_role": "kv_both",
                "kv_connector_extra_config": {"backend": "yuanrong", "lookup_rpc_port": "0"},
            },
        ]
    },
}
FLAGS = ["--kv-transfer-config", json.dumps(CONFIG), "--fake-load-time", 0]
NAMES = ["prefix_cache_queries", "prefix_cache_hits", "external_prefix_cache_queries", "external_prefix_cache_hits"]
DSCLI = Path(sys.executable).with_name("dscli")
PACKAGE = read_installation((str(DSCLI),)).package


class Store:
    """A coordinator and one datasystem worker in a directory of their own."""

    def __init__(self, directory):
        self.dir = directory
        self.coordinator_port, self.port = free_port(), free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.flags = ["--coordinator_address", f"127.0.0.1:{self.coordinator_port}"]
        self.flags += ["--node_timeout_s", "5", "--node_dead_timeout_s", "10", "--max_log_size", "10"]
        argv = [
            PACKAGE / "datasystem_coordinator",
            *map("=".join, zip(self.flags[::2], self.flags[1::2], strict=True)),
        ]
        with open(f"{directory}/coordinator.log", "wb") as log:
            env = {"LD_LIBRARY_PATH": PACKAGE / "lib"}
            self.coordinator = subprocess.Popen(argv, cwd=directory, env=env, stdout=log, stderr=log)
        wait_until(lambda: self._open(self.coordinator_port), 20)
        self.start()

    @staticmethod
    def _open(port):
        with socket.socket() as s:
            return s.connect_ex(("127.0.0.1", port)) == 0

    def start(self):
        argv = [DSCLI, "start", "-t", "60", "-d", self.dir, "-w", "--worker_address", self.address]
        argv += ["--shared_memory_size_mb", "128", *self.flags]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(90), check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        self.pid = int(done.stdout.rpartition("PID:")[2])

    def close(self):
        for pid in (self.pid, self.coordinator.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.coordinator.wait(scale(30))
        with contextlib.suppress(ChildProcessError):
            wait_until(lambda: os.waitpid(self.pid, os.WNOHANG)[0], 30)


@pytest.fixture(scope="module")
def store(tmp_path_factory, _subreaper):
    if not HAS_COORDINATOR:
        pytest.skip("no datasystem 0.10 beside this Python (no wheel for it)")
    with tempfile.TemporaryDirectory(prefix="yrs") as directory:
        store = Store(directory)
        try:
            yield store
        finally:
            store.close()


@pytest.fixture
def env(store, tmp_path):
    """Environment of a rank on the store's worker, with short timeouts."""
    config = tmp_path / "yr.json"
    config.write_text(json.dumps({"worker_addr": store.address, "connect_timeout_ms": 1000}))
    return {"YR_CONFIG_PATH": str(config), "DATASYSTEM_CLIENT_LOG_DIR": str(tmp_path / "client")}


def counts(server, prompt):
    """Return what one completion adds to the four cache counters."""
    before = [server.metric(f"vllm:{name}_total") for name in NAMES]
    assert server.complete(prompt)[0] == 200
    return [int(server.metric(f"vllm:{name}_total") - b) for name, b in zip(NAMES, before, strict=True)]


def test_another_rank_finds_saved_blocks(vllm_lab, store, env, tmp_path):
    prompt = unique(100)
    first = vllm_lab.start(*FLAGS, "--tensor-parallel-size", 2, env=env, cwd="/").ready()
    assert counts(first, prompt) == [100, 0, 100, 0]
    assert counts(first, prompt) == [100, 96, 4, 0]
    assert (tmp_path / "client").is_dir()
    fresh = {k: v for k, v in env.items() if k != "YR_CONFIG_PATH"} | {"DS_WORKER_ADDR": store.address}
    second = vllm_lab.start(*FLAGS, "--tensor-parallel-size", 2, env=fresh).ready()

    def arrived():  # the put is in the background
        tail = unique(20)
        return counts(second, prompt[:96] + tail)[3] == 96 or not second.complete(tail)

    wait_until(arrived, 30)
    assert counts(second, prompt) == [100, 96, 4, 0]  # now local
    other = vllm_lab.start(*FLAGS, "--tensor-parallel-size", 2, env=env, model="another").ready()
    assert counts(other, prompt) == [100, 0, 100, 0]


def test_without_a_connector_the_external_cache_is_not_used(vllm_lab, env):
    server = vllm_lab.start("--fake-load-time", 0, env=env).ready()
    assert counts(server, unique(50)) == [50, 0, 0, 0]


@pytest.mark.parametrize("address", [None, "127.0.0.1:1"])
def test_it_does_not_start_without_a_datasystem_worker(vllm_lab, env, address, tmp_path):
    env.pop("YR_CONFIG_PATH")
    if address:
        config = tmp_path / "config.json"
        config.write_text(json.dumps({"worker_addr": address, "connect_timeout_ms": 500}))
        env["YR_CONFIG_PATH"] = str(config)
    server = vllm_lab.start(*FLAGS, env=env)
    assert server.gone(15) == 1
    assert "(Worker pid=" in server.text()
    assert "ERROR" in server.text()
    assert "Engine core initialization failed. See root cause above. Failed core proc(s): {}" in server.text()


def test_a_frozen_or_dead_datasystem_worker_only_costs_cache_hits(vllm_lab, store, env):
    server = vllm_lab.start(*FLAGS, env=env).ready()
    os.kill(store.pid, signal.SIGSTOP)
    try:
        call = Background(lambda: server.complete(unique(50), timeout=60))
        wait_until(lambda: "Failed to check keys." in server.text(), 30)
        assert call.result(scale(60))[0] == 200
    finally:
        os.kill(store.pid, signal.SIGCONT)
    os.kill(store.pid, signal.SIGKILL)
    wait_until(lambda: os.waitpid(store.pid, os.WNOHANG)[0], 30)
    assert counts(server, unique(50))[2:] == [50, 0]
    wait_until(lambda: "Failed to put" in server.text(), 30)
    assert server.get("/health")[0] == 200
    store.start()

    def hits_again():  # the client reconnects on its own
        prompt = unique(50)
        server.complete(prompt)
        fresh = vllm_lab.start(*FLAGS, env=env).ready()
        found = counts(fresh, prompt)[3] == 48
        fresh.proc.terminate()
        fresh.gone(5)
        return found

    wait_until(hits_again, 30)


def test_a_lost_cache_connection_blocks_only_requests_that_load(vllm_lab, store, env):
    prompt = unique(100)
    assert vllm_lab.start(*FLAGS, env=env).ready().complete(prompt)[0] == 200
    server = vllm_lab.start(*FLAGS, env=env).ready()
    assert counts(server, unique(100))[3] == 0
    os.kill(server.worker(), signal.SIGUSR2)
    call = Background(lambda: server.complete(prompt, timeout=4))
    wait_until(lambda: server.metric("vllm:num_requests_waiting") == 1, 30)
    assert server.metric("vllm:num_requests_running") == 0
    assert server.metric("vllm:external_prefix_cache_hits_total") == 96, "counted when it was found"
    for words in (5, 100):  # too short for a hit, and not there
        assert server.complete(unique(words))[0] == 200
    with pytest.raises(OSError, match="timed out"):
        call.result(scale(30))
    wait_until(lambda: server.metric("vllm:num_requests_waiting") == 0, 30)
    os.kill(server.worker(), signal.SIGUSR2)
    assert server.complete(prompt)[0] == 200
