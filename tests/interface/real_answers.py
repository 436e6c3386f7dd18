"""Take two real nodes through a start, an incident, operator requests and a rollout, and keep all their JSON.

A subject is a route, such as `GET /status`, or a command, such as `cache --all`.
"""

import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
import threading
from collections import defaultdict
from pathlib import Path

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import (
    DEFAULT_WORKER_TIMES,
    REMOVED,
    address,
    cluster_file,
    fake_group,
    free_everywhere,
)
from tests.support.node import RunningNode
from tests.support.revisions import change_file
from tests.support.routed_node import FAKE_PROXY
from yrnode.api.request_types import DRILLS

SCRIPTS = Path(__file__).parents[1] / "importer/scripts/a3"
TIMEOUT_S = 300
RANK = "rank/p/0"
POLLED = ("/status", "/readyz", "/incidents", "/starts")


class SocketConnection(http.client.HTTPConnection):
    def __init__(self, path):
        super().__init__("localhost", timeout=TIMEOUT_S)
        self._path = path

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


def fetch_document(connection):
    """On a busy machine, the daemon needs longer to build it than it lets a request wait."""
    for _ in range(20):
        with contextlib.closing(connection):
            connection.request("GET", "/openapi.json")
            response = connection.getresponse()
            if response.status != 503:
                assert response.status == 200
                return json.load(response)
    raise AssertionError("no OpenAPI document")


class Scenario:
    """`answers`: the JSON values, by subject."""

    def __init__(self):
        first = free_everywhere(3, 8)
        groups = {
            "p": fake_group({"n0": 1, "n1": 1}, first + 4, cache=True, args={"seed": 1}),
            "d": fake_group({"n0": 1}, first + 6, cache=True, args={"seed": 1}, devices={"n0": [1]}),
        }
        router = {"node": "n0", "script": FAKE_PROXY, "port": first + 7, "prefill": "p", "decode": "d"}
        file = cluster_file(3, cache=True, first=first, groups=groups, router=router, spares=["n2"])
        file = file.changed(DEFAULT_WORKER_TIMES)
        # The file is missing, so nothing is sent.
        file["notify"] = {"nodes": ["n0"], "receivers": {"ops": {"kind": "json", "url_file": "./missing"}}}
        self.cluster = RunningCluster(file, ("n0", "n1"))
        self.node = self.cluster["n0"]
        # It is never ready, so the waits of the cluster leave it out.
        self._spare = RunningNode(file, "n2", self.cluster.dir)
        self._rank_port = first + 4
        self.answers = defaultdict(list)

    def run(self):
        try:
            self._read_files()
            self.cluster.start()
            self._spare.start()
            with self._poll():
                self.cluster.wait_ready(TIMEOUT_S)
                self._read_state()
                self._cause_incident()
                self._send_dry_runs()
                self._change_file()
                self._stop_and_start()
                self._lose_node()
            self.node.stop(TIMEOUT_S)
            self._set_seed(3)
            self._run("apply --local", "apply --local")
        finally:
            if self._spare.process:
                self._spare.kill()
            self.cluster.close()
        return self

    def _read_files(self):
        self._run("render")
        self._run("render --all")
        self._run("import", f"import {' '.join(map(str, SCRIPTS.iterdir()))}")
        self._run("certs")
        self._run("error", "render --no-such-flag", codes=(2,))
        change_file(self.node, {"unknown": 1})
        self._run("check", codes=(2,))
        change_file(self.node, {"unknown": REMOVED})

    def _read_state(self):
        self._run("check", "check --quick")
        self._run("kv-check", "kv-check --count 2")
        self._run("logs", "logs etcd -n 1")
        self._run("clean", "clean --dry-run")
        self._run("recover-etcd", "recover-etcd --follow n0 --dry-run")
        for command in ("verify", "status", "cache", "cache --all", "probe live", "probe ready"):
            self._run(command)
        self._run("probe router")
        for path in ("/livez", "/health", "/routerz", "/cache?window=30", "/logs?name=etcd", "/location"):
            self._request("GET", path)
        for path in ("/traffic", "/npus", "/prometheus/targets"):
            self._request("GET", path)
        self._run("notify", "notify --test")
        self._request("POST", "/control/notify", {"test": False})
        self._read_stream()
        self._watch_status()

    def _cause_incident(self):
        self._run("pause", "pause p")
        pid = self.cluster.wait("a status", lambda: self.node.pids().get(RANK), TIMEOUT_S)
        os.kill(pid, signal.SIGKILL)
        self.cluster.wait("the exit", lambda: not self.node.status()["ready"], TIMEOUT_S)
        self._run("status")
        # The incident stays open while the rank's port is in use.
        with self.cluster.wait("a free port", self._take_port, TIMEOUT_S):
            self._run("resume", "resume p")
            self.cluster.wait("an obstacle", self._has_obstacle, TIMEOUT_S)
            self._run("status")
            self._read_incidents()
        self.cluster.wait("the restart", lambda: self.node.pids().get(RANK) not in (pid, None), TIMEOUT_S)
        self.cluster.wait_ready(TIMEOUT_S)
        self._run("drill", f"drill kill {RANK} --dry-run")
        self._run("drill", f"drill kill {RANK}")
        self.cluster.wait_ready(TIMEOUT_S)
        self._read_incidents()
        self._run("starts")
        self._run("availability")
        self._request("GET", "/availability?since=1&until=99999999999")
        for name in (RANK, "p", "n1"):
            self._run("status NAME", f"status {name}")

    def _take_port(self):
        with contextlib.suppress(OSError):
            return socket.create_server((address(0), self._rank_port))
        return None

    def _has_obstacle(self):
        return any(incident["obstacle"] for incident in self.node.status().get("incidents", ()))

    def _read_incidents(self):
        self._run("incidents")
        self._request("GET", "/incidents?cards=1")
        for incident in self._request("GET", "/incidents")[:2]:
            self._request("GET", f"/incidents?name={incident['name']}")
            self._run("incidents NAME", f"incidents {incident['name']}")
            self._run("status NAME", f"status {incident['name']}")

    def _send_dry_runs(self):
        targets = {"fence": "n1", "drain": "n0", "drill-daemon-kill": "yrnode", "cleaned": "yrnode"}
        drills = [f"drill-{drill}" for drill in DRILLS]
        for name in ("start", "stop", "restart", "pause", "resume", "fence", "drain", "cleaned", *drills):
            target = targets.get(name, "etcd" if name.endswith(("-down", "-empty")) else RANK)
            self._request("POST", f"/control/{name}", {"target": target, "reason": "a test", "dry_run": True})
        self.cluster.wait("the spare", self._has_available_spare, TIMEOUT_S)
        self._run("replace", "replace n1 --dry-run")
        self._request("POST", "/control/drain", {"target": "n0", "timeout_s": 5, "dry_run": True})
        self._request("POST", "/control/restart", {"target": "p", "timeout_s": 5, "dry_run": True})

    def _has_available_spare(self):
        return self.node.status().get("config", {}).get("spares", {}).get("nodes") == {"n2": ""}

    def _change_file(self):
        self._set_seed(2)
        self._request("POST", "/control/apply", {"text": self.node.config.read_text(), "file": "f", "dry_run": True})
        self._request("POST", "/control/apply", {"number": 1, "compared": None, "dry_run": True})
        self._run("apply", "apply --dry-run")
        self._run("apply")
        self._request("POST", "/control/config", {})
        self._request("POST", "/control/revisions", {"numbers": [1, 2]})
        step = {"target": "d", "node": "", "revision": "", "drain_s": 1, "force": True, "allow_outage": True}
        self._request("POST", "/control/rollout", {**step, "reason": "a test", "dry_run": True})
        for command in ("status", "config history", "config show", "config diff"):
            self._run(command)
        self._run("rollout", "rollout d")
        self._run("apply", "apply --rollout")
        self.cluster.wait_ready(TIMEOUT_S)

    def _stop_and_start(self):
        self._run("restart", "restart router --dry-run")
        self._run("stop", "stop d")
        self.cluster.wait("the stop", lambda: self.node.component("rank/d/0").get("state") == "stopped", TIMEOUT_S)
        self._run("status")
        self._run("start", "start d")
        self.cluster.wait("the start", lambda: self.node.component("rank/d/0").get("state") == "ready", TIMEOUT_S)
        self._run("drain", "drain --dry-run")
        self._run("drain", "drain --timeout 5s")

    def _lose_node(self):
        self.cluster["n1"].stop(TIMEOUT_S)
        self.cluster.wait("an absent node", self._is_peer_absent, TIMEOUT_S)
        self._run("cache --all")
        self._run("fence", "fence n1 --confirm-off")
        self._run("status")
        self._run("collect", f"collect {self.cluster.dir}")
        self._run("events", "events -n 10000")
        self._request("GET", "/events?since=1&wait=1")

    def _is_peer_absent(self):
        return self.node.status().get("peers", {}).get("n1", {}).get("up") is False

    def _set_seed(self, seed):
        change_file(self.node, {"groups.p.args.seed": seed, "groups.d.args.seed": seed})

    def _run(self, subject, command=None, codes=(0, 1)):
        words = (command or subject).split()
        result = self.node.cli(*words, "--yes", "-o", "json", timeout=TIMEOUT_S)
        assert result.returncode in codes, f"{words}: {result.stderr}"
        self._keep_output(subject, result)

    def _keep_output(self, subject, result):
        assert result.stdout, f"{subject}: {result.stderr}"
        for value in map(json.loads, result.stdout.splitlines()):
            is_error = isinstance(value, dict) and value.keys() == {"error"}
            self.answers["error" if is_error else subject].append(value)

    def _connect(self):
        return contextlib.closing(SocketConnection(self.cluster.dir / "n0/run/yrnode.sock"))

    def _request(self, method, url, body=None):
        subject = f"{method} {url.partition('?')[0]}"
        with self._connect() as connection:
            connection.request(method, url, None if body is None else json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status != 404, subject
        if response.headers.get_content_type() == "application/json":
            is_error = json.loads(text).keys() == {"error"} if response.status != 200 else False
            self.answers["error" if is_error else subject].append(json.loads(text))
            return json.loads(text)
        return None

    def _read_stream(self):
        self._request("GET", "/")
        missing = {"status", "cache", "message"}
        with self._connect() as connection:
            connection.request("GET", "/stream?since=1")
            response = connection.getresponse()
            name = "message"
            for _ in range(1000):
                field, _, value = response.readline().decode().strip().partition(": ")
                if field == "event":
                    name = value
                elif field == "data":
                    self.answers[f"GET /stream {name}"].append(json.loads(value))
                    missing.discard(name)
                    name = "message"
                if not missing:
                    break
        assert not missing

    def _watch_status(self):
        argv = [self.node.program, "status", "--watch", "-o", "json", "--config", self.node.config, "--node", "n0"]
        with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
            try:
                self.answers["status --watch"].append(json.loads(process.stdout.readline()))
            finally:
                process.kill()

    @contextlib.contextmanager
    def _poll(self):
        """Some keys exist only while something starts or stops."""
        ended = threading.Event()

        def poll():
            while not ended.wait(0.5):
                for path in POLLED:
                    with contextlib.suppress(OSError):
                        self._request("GET", path)

        thread = threading.Thread(target=poll)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
