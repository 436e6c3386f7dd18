"""A single node that was never deployed loses its disk. `tests/deploy/test_rebuild.py` has the way over ssh."""

import json
import shutil

import pytest

from tests.interface.described_json import list_violations
from tests.node.test_named_keys import request, run_keys
from tests.relay.test_guarded_node import COMPLETION, post
from tests.support.relayed_node import FAKE, relayed
from tests.support.revisions import apply_changes

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def run(node, verb, *words):
    done = node.cli(verb, *map(str, words), "--yes", "-o", "json")
    assert done.returncode == 0, done.stderr + node.tail()
    result = json.loads(done.stdout)
    assert verb not in ("backup", "restore") or not list_violations(verb, [result])
    return result


def test_a_single_node_is_rebuilt(tmp_path):
    with relayed({"serve": {**FAKE, "model": COMPLETION[1]["model"]}}) as node:
        node.wait_for_state()
        keys = [run_keys(node, "add", name, "--yes")["key"] for name in ("team-a", "former")]
        run(node, "rollout", "--traffic-check=off")
        run_keys(node, "revoke", "former")
        apply_changes(node, {"router.relay": {"processes": 1}})
        keys.append((node.home / "generated-api-key").read_text().strip())
        node.wait("a closed endpoint", lambda: post(node.url, *COMPLETION) == 401)
        assert [post(node.url, *COMPLETION, key) for key in keys] == [200, 401, 200]
        history = run(node, "config", "history")
        listed = run_keys(node, "list", "--all")["keys"]
        usage = run(node, "requests", "--usage", "--since=3h")["keys"]
        assert "team-a" in [key["key_name"] for key in usage]
        made = run(node, "backup", tmp_path)
        assert (made["keys"], made["revision"], made["lacks"]) == (["team-a"], 3, [])

        node.kill_everything()
        shutil.rmtree(node.dir / "n0")
        node.config.unlink()
        assert run(node, "restore", made["path"])["next"] == f"start yrnode: yrnode run --config {node.config}"
        node.start()
        node.wait_for_state()
        node.wait("the restore", lambda: not any(node.home.glob("restore-*")))
        assert run(node, "requests", "--usage", "--since=3h")["keys"] == usage
        assert [post(node.url, *COMPLETION, key) for key in keys] == [200, 401, 200]
        assert run_keys(node, "list", "--all")["keys"] == listed
        restored = run(node, "config", "history")
        assert [each["id"] for each in restored[:-1]] == [each["id"] for each in history]
        config = node.status()["config"]
        assert (config["revision"], restored[-1]["changes"]) == (4, [])
        assert [(target["revision"], target["pending"]) for target in config["targets"]] == [(4, False)] * 3
        assert not node.find_events("group-restarting")

        merged = run(node, "restore", made["path"])["merged"]
        assert not any(merged.values()), merged
        exported = request(node, "export-records")
        assert not list_violations("POST /control/export-records", [exported])
        assert "not of" in request(node, "merge-records", **{**exported["records"], "cluster": "other"})["error"]

        # The restore may also come after the first start.
        node.kill_everything()
        shutil.rmtree(node.dir / "n0")
        node.start()
        node.wait_for_state()
        pids = node.pids()
        merged = run(node, "restore", made["path"])["merged"]
        assert (merged["added_keys"], merged["revisions"]) == (["team-a"], 2)
        assert any("keeps its own API key" in line for line in merged["warnings"])
        assert run(node, "requests", "--usage", "--since=3h")["keys"] == usage
        assert [each["number"] for each in run(node, "config", "history")] == [1, 2, 3, 4]
        assert node.pids() == pids
        # On loopback, the new cluster has begun without a key.
        assert any("rollout" in line for line in merged["warnings"])
        run(node, "apply", "--rollout", "--traffic-check=off")
        node.wait("a closed endpoint", lambda: post(node.url, *COMPLETION) == 401)
        assert [post(node.url, *COMPLETION, key) for key in keys] == [200, 401, 401]
