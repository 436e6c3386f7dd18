"""`yrnode render` shows everything that a process gets."""

from __future__ import annotations

import shlex

from tests.support.cluster_file import node_file
from tests.support.node import yrnode


def test_the_text_has_what_is_added_at_the_start_and_nothing_is_created() -> None:
    with yrnode(node_file(1), start=False) as node:
        lines = node.cli("render").stdout.splitlines()
        exports = dict(shlex.split(line)[1].split("=", 1) for line in lines if line.startswith("export "))
        assert exports["VLLM_CACHE_ROOT"].startswith(f"{node.home}/compiled/")
        assert exports["YRNODE_STATE_DIR"] == str(node.home)
        assert not node.home.exists()
