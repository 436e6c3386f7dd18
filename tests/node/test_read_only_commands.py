"""Commands that only read, such as `apply --dry-run` and `collect`, restart nothing."""

from __future__ import annotations

import json
import tarfile

import pytest

from tests.support.cluster_file import REMOVED, node_file
from tests.support.node import RunningNode, yrnode

pytestmark = pytest.mark.long


def get_start_times(node: RunningNode) -> dict[str, float]:
    status = node.status()
    found = {n: c.get("typical_start_s") for n, c in status["components"].items()}
    found["group"] = status["groups"].get("serve", {}).get("typical_start_s")
    return found if found and None not in found.values() else {}


def test_read_only_commands_before_and_after_a_restart_of_yrnode() -> None:
    file = node_file(ranks=1, args={"api-key": "hush-hush-1"})
    with yrnode(file, ready=True) as node:
        first = node.wait("start times", lambda: get_start_times(node), 30)
        assert 0 < first["rank/serve/0"] <= first["group"] + 1 < 90
        pids = node.pids()
        assert all(c["progress"] is None for c in node.status()["components"].values())

        impact = json.loads(node.cli("restart", "serve", "--dry-run", "-o", "json").stdout)
        assert (impact["ranks"], impact["nodes"], impact["typical_s"] > 0) == (1, ["n0"], True)

        # The start times and the components survive a restart of yrnode.
        node.kill()
        node.start()
        node.wait_ready()
        assert node.wait("start times", lambda: get_start_times(node), 30) == first, "an adoption is no start"

        node.wait_for_etcd()
        assert "no change" in node.cli("apply", "--dry-run").stdout
        node.config.write_text(str(file.changed({"groups.serve.args.api-key": REMOVED})))
        done = node.cli("apply", "--dry-run")
        assert (done.returncode, "args.api-key" in done.stdout, "hush" in done.stdout) == (0, True, False), done
        node.config.write_text(str(file.changed({"surprise": 1})))
        assert node.cli("apply", "--dry-run").returncode == 2
        node.config.write_text(str(file.changed({"groups.serve.args.api-key": "hush-hush-2"})))
        assert node.status()["config"]["revision"] == 1

        done = node.cli("collect", str(node.dir / "a.tar.gz"), "-o", "json", timeout=110)
        assert done.returncode == 0, done.stderr
        with tarfile.open(node.dir / "a.tar.gz") as tar:
            files = {n.partition("/")[2]: tar.extractfile(n).read().decode() for n in tar.getnames()}  # type: ignore[union-attr]
        assert not [name for name, text in files.items() if "hush-hush" in text]
        assert json.loads(files["status.json"])["ready"] is True
        keys = [json.loads(line)["key"] for line in files["etcd.jsonl"].splitlines()]
        assert any(key.endswith("/groups/serve/record") for key in keys)
        assert "Max open files" in files["host/limits"]
        assert {"log/rank-serve-0.log", "log/etcd.log", "state/serve.json", "run/etcd.json", "events.jsonl"} <= {
            name.replace("state/groups/", "state/") for name in files
        }
        assert node.pids() == pids, "nothing was restarted"
