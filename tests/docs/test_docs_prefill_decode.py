"""The cluster file for prefill and decode without an NPU is valid, and fits the commands of its guide."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from tests.docs.test_docs_first_steps import check_command, list_commands
from tests.support.pages import ROOT
from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.load import parse_cluster_file

PAGE = "docs/guides/prefill-decode.md"
TEXT = (ROOT / PAGE).read_text("utf-8").partition("## Try it without an NPU")[2]
(CLUSTER_FILE,) = re.findall(r"```yaml\n(.*?)```", TEXT, re.DOTALL)


def parse(text: str) -> Cluster:
    return parse_cluster_file(text.encode(), "cluster.yaml", Path("/srv/pd")).cluster


def test_the_file_has_the_ranks_and_the_router_that_the_page_names() -> None:
    cluster = parse(CLUSTER_FILE)
    ranks = {
        f"rank/{name}/{rank}"
        for name, group in cluster.groups.items()
        for rank in range(layout.get_data_parallel_size(group))
    }
    assert ranks == set(re.findall(r"rank/\w+/\d", TEXT))
    router = cluster.router
    assert router is not None
    assert cluster.groups[router.prefill_groups[0]].role == "producer"
    assert cluster.groups[router.decode_groups[0]].role == "consumer"
    assert f"curl -s http://{cluster.nodes[router.all_nodes[0]].address}:{router.port}/" in TEXT


def test_the_edit_changes_only_decode() -> None:
    ((old, new),) = re.findall(r"sed -i 's/(.*)/(.*)/'", TEXT)
    before = parse(CLUSTER_FILE).groups
    after = parse(CLUSTER_FILE.replace(old, new)).groups
    assert [name for name in before if before[name] != after[name]] == ["decode"]


def test_the_real_parser_accepts_every_command_and_its_node_exists() -> None:
    commands = [line for line in list_commands(PAGE, blocks_only=True) if line.startswith("yrnode ") and line in TEXT]
    assert commands
    for command in commands:
        words = shlex.split(command.partition(" > ")[0])
        check_command(words)
        assert words[words.index("--node") + 1] in parse(CLUSTER_FILE).nodes
