"""`yrnode render` shows everything that a process gets."""

from __future__ import annotations

import json
import re
import shlex

import psutil
import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from yrnode.cli.render import NEW_AT_EACH_START

RANK = "rank/serve/0"
RELAYED = {
    "env.VLLM_PLUGINS": "ascend",
    "router": {"node": "n0", "kind": "relay", "groups": ["serve"], "user": "root"},
}


def test_the_text_has_what_is_added_at_the_start_and_nothing_is_created() -> None:
    with yrnode(node_file(1), start=False) as node:
        lines = node.cli("render").stdout.splitlines()
        exports = dict(shlex.split(line)[1].split("=", 1) for line in lines if line.startswith("export "))
        assert exports["VLLM_CACHE_ROOT"].startswith(f"{node.home}/compiled/")
        assert exports["YRNODE_STATE_DIR"] == str(node.home)
        assert not node.home.exists()


@pytest.mark.long
@pytest.mark.parametrize("changes", [{}, RELAYED], ids=["plain", "relayed"])
def test_a_running_rank_has_exactly_what_is_rendered(changes: dict[str, object]) -> None:
    with yrnode(node_file(1).changed(changes), ready=True) as node:
        process = psutil.Process(node.pids()[RANK])
        shown = next(
            c for c in json.loads(node.cli("render", "-o", "json").stdout)["components"] if c["name"] == RANK
        )
        env = shown["env"] | shown["added_at_start"]["env"]
        assert process.environ().keys() == env.keys()
        for name, value in process.environ().items():
            assert re.fullmatch(".+".join(map(re.escape, env[name].split(NEW_AT_EACH_START))), value), name
        assert process.cmdline() == shown["argv"] + shown["added_at_start"]["argv"]
        assert process.cwd() == shown["directory"]
