"""A single rank answers every request, but can store no block, and its standby cannot start."""

import json

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.rank_client import check

WINDOWS = {
    "yrnode.explain.incidents.failing_features.FIRST_TESTS_S": 15.0,
    "yrnode.explain.incidents.failing_features.SETTLE_S": 5.0,
}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
RANK = "rank/serve/0"
BROKEN_LIBRARY = """
import sys
from types import SimpleNamespace

class Client:
    def __init__(self, *_, **__): pass
    def init(self): pass
    def exist(self, keys): return [False] * len(keys)
    def mset(self, *_): raise RuntimeError("no device for the copy")

sys.modules["yr.datasystem"] = SimpleNamespace(KVClient=Client)
if "rank/serve/0.standby" in sys.argv:
    sys.modules["asyncio"] = None
"""


def test_the_status_and_verify_name_what_has_never_worked(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_LIBRARY)
    keys = {"groups.serve.env": {"PYTHONPATH": str(tmp_path)}, "groups.serve.standby": True}
    with yrnode(node_file(1, cache=True).changed(keys), ready=True) as node:
        pids = node.pids()

        def find_problem(words):
            return next((problem for problem in node.status()["problems"] if words in problem["detail"]), None)

        assert check(node, "cache", RANK)[0] == "unknown"
        done = node.cli("verify", "-o", "json")
        assert done.returncode == 1
        assert "no device" in json.loads(done.stdout)["ranks"][RANK]["logged_errors"]["external cache"]
        problem = node.wait("the problem of the cache", lambda: find_problem("no device for the copy"), 90)
        assert (problem["kind"], problem["component"]) == ("feature-fails", RANK)
        node.wait("the problem of the standby", lambda: find_problem("asyncio"))
        shown = node.cli("status").stdout, node.cli("verify").stdout
        assert all(f"yrnode logs {RANK}" in text and "its standby" in text for text in shown)
        assert node.pids() == pids
