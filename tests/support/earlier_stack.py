"""A stack of an earlier release with something of everything that it stores.

`python -m tests.support.earlier_stack COMMIT` saves that as test data, in tests/compat/migration/data/COMMIT.
The later releases need `vllm-router` in `PATH`.
"""

import base64
import json
import re
import shutil
import sys
from pathlib import Path

from tests.support.cluster_file import REMOVED, fake_group, node_file
from tests.support.etcd import encoded, post
from tests.support.node import RunningNode
from tests.support.pages import ROOT
from tests.support.ports import allocate_ports
from tests.support.rank_client import wait_for_first_rounds
from tests.support.releases import FORMAT_1, FORMAT_2, VERSION_0_6_0, VERSION_0_7_0, build_release
from tests.support.revisions import change_file

DATA = ROOT / "tests/compat/migration/data"
SAVED_RELEASES = (FORMAT_1, FORMAT_2, VERSION_0_6_0, VERSION_0_7_0)
CLUSTER = "saved"
PAUSE_REASON = "maintenance of the switch"
WITHOUT_LATER_KEYS = {"network": REMOVED}
"""The tests' usual file has this key, which the first releases do not know."""
_PROGRAM_DIRECTORY = re.compile(r'"/[^"]*/(bin|source)/')


def build_fake_command(commit):
    return ["python", "-m", "yrnode.demo.engine" if commit == FORMAT_1 else "yrnode.fake_vllm"]


def build_cluster_file(commit):
    file = node_file(1, cache=True, cluster=CLUSTER, bin={"vllm": build_fake_command(commit)})
    file = file.changed({"groups.spare": fake_group({"n0": 1}, allocate_ports(1), devices={"n0": [7]})})
    if commit == VERSION_0_7_0:
        port = allocate_ports(2)
        # The relay that this text does not name gives the revisions a reading of their own.
        router = {"node": "n0", "kind": "vllm-router", "groups": ["serve"], "port": port}
        return file.changed({"router": router, "router.args.prometheus-port": port + 1})
    if commit != VERSION_0_6_0:
        return file.changed(WITHOUT_LATER_KEYS)
    port = allocate_ports(2)
    # `router.group` and `checks.worker.key` are names of format 1, which only a stored revision may still have.
    router = {"node": "n0", "kind": "vllm-router", "group": "serve", "port": port}
    checks = {"worker.key": {"period": "7s"}, "rank.answers": {"period": "1s", "mode": "act"}}
    further = {"router.args.prometheus-port": port + 1, "groups.serve.args.fake-faults": "."}
    return file.changed({"router": router, "checks": checks, **further})


class EarlierNode(RunningNode):
    """One node with the groups `serve` and `spare`."""

    def __init__(self, commit):
        file = build_cluster_file(commit).for_earlier_release()
        super().__init__(file)
        self.etcd_port = file["etcd"]["client_port"]
        self.commit = commit
        self.program = build_release(commit) / "yrnode"

    def require(self, *words):
        result = self.cli(*words, timeout=120)
        assert result.returncode == 0, result.stdout + result.stderr

    def create_history(self):
        """`serve` has restarted and is paused, and `spare` is stopped."""
        self.start()
        self.wait_ready(180)
        if self.commit == VERSION_0_6_0:
            self._add_relay()
            self._spoil_answers()
        elif self.commit == VERSION_0_7_0:
            self._add_named_keys()
        else:
            self.require("restart", "serve", "--yes")
        self.wait("the restart", lambda: self.component("rank/serve/0").get("generation") == 2, 120)
        self.wait_ready(180)
        times = self.home / ("starts.json" if self.commit == FORMAT_1 else "start-times.json")
        self.wait("start times", lambda: times.exists() and times.read_text().count("serve") >= 2, 120)
        self.require("stop", "spare", "--yes")
        self.wait("the stop", lambda: self.component("rank/spare/0").get("state") == "stopped", 120)
        self.require("pause", "serve", "--yes", "--why" if self.commit == FORMAT_1 else "--reason", PAUSE_REASON)

    def _add_relay(self):
        """The second revision has an open entry, and a value that the first reading takes as a text."""
        change_file(self, {"router.relay": True, "groups.spare.args.enable-chunked-prefill": "no"})
        self.require("apply", "--yes")
        self.require("rollout", "router", "--yes")
        self.wait_ready(180)

    def _add_named_keys(self):
        """The first one brings a revision with a generated key, whose rollout restarts both groups."""
        self.require("keys", "add", "team", "--yes")
        self.require("rollout", "--yes", "--traffic-timeout=1s")
        self.require("keys", "add", "former", "--yes")
        self.require("keys", "revoke", "former", "--yes")

    def _spoil_answers(self):
        """`serve` restarts for a reason that is stored beside a substitute."""
        wait_for_first_rounds(self, "rank/serve/0")
        (self.home / "rank-serve-0/0.engine").write_text("garbage")

    def read_etcd(self):
        """The cluster's keys without a lease, by the part after the cluster's name."""
        root = f"/yrnode/{CLUSTER}/"
        body = {"key": encoded(root), "range_end": encoded(root[:-1] + "0")}
        items = post(f"http://127.0.0.1:{self.etcd_port}", "kv/range", body)["kvs"]
        return {
            base64.b64decode(kv["key"]).decode().removeprefix(root): base64.b64decode(kv["value"]).decode()
            for kv in items
            if not kv.get("lease")
        }


def save_test_data(commit):
    node = EarlierNode(commit)
    try:
        node.create_history()
        files = {Path("etcd.json"): json.dumps(node.read_etcd(), indent=1) + "\n"}
        files[Path("cluster.yaml")] = node.config.read_text()
        node.stop()
        for pattern in ("*.json", "*.jsonl", "groups/*", "revisions/*"):
            files |= {path.relative_to(node.dir): path.read_text() for path in node.home.glob(pattern)}
    finally:
        node.close()
    shutil.rmtree(DATA / commit, ignore_errors=True)
    for name, text in files.items():
        path = DATA / commit / name
        path.parent.mkdir(parents=True, exist_ok=True)
        neutral = text.replace(str(node.dir), "/srv/yrnode").replace(str(node.program.parent), "/opt/yrnode/bin")
        path.write_text(_PROGRAM_DIRECTORY.sub(r'"/opt/yrnode/\1/', neutral.replace(sys.prefix, "/opt/yrnode")))


if __name__ == "__main__":
    save_test_data(sys.argv[1])
