"""The library of a node that has only its cluster file and saved revisions, without etcd or processes."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.node.revisions.two_revisions import BASE
from yrnode.explain.incidents.headline import describe_headline
from yrnode.explain.incidents.overview import build_overview
from yrnode.model.facts import Connection
from yrnode.model.incident import NodeTime
from yrnode.model.replacement import Machine, Replacement, Replacements
from yrnode.model.revision import RELAY_READING, Revision
from yrnode.node.revisions.history import HistoryRequest, describe_revisions
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.programs.known_secrets import KnownSecrets

SPARE = Machine("10.0.0.4", "eth0")
C_BY_D = Replacements((Replacement(1, "c", "d", 2, SPARE, NodeTime("a", 1.0)),))


def write_text(directory: Path, **keys: Any) -> str:
    nodes = {**BASE["nodes"], "d": {"address": SPARE.address, "nic": SPARE.nic}}
    return json.dumps({**BASE, "nodes": nodes, "spares": ["d"], "state_dir": str(directory), **keys})


def write_unrenderable_text(directory: Path) -> str:
    """Only a node with a rank finds the fault."""
    script = directory / "env.sh"
    script.write_text("export VLLM_PORT=none\n")
    return write_text(directory, env_from=[str(script)])


def open_library(directory: Path, node: str, text: str) -> RevisionLibrary:
    file = directory / "cluster.yaml"
    file.write_text(text)
    local = find_local_config(str(file), node)
    return create_library(local, load_revisions(local), KnownSecrets())


async def test_an_unused_revision_that_cannot_be_rendered_does_not_block_a_replacement(tmp_path: Path) -> None:
    library = open_library(tmp_path, "d", write_text(tmp_path))
    current = library.current.revision.id
    failed = Revision(2, write_unrenderable_text(tmp_path))
    loaded = {**library.loaded, failed.id: library.renderer.load_revision(failed)}
    library.use_revisions(library.render_revisions(loaded, current))
    assert library.node_state.revisions.rendered.keys() == {current, failed.id}

    assert await library.use_replacements(C_BY_D) == ""
    revisions = library.node_state.revisions
    assert revisions.replacements == C_BY_D
    assert [spec.name for spec in revisions.rendered[current].list_specs("green")] == ["rank/green/0"]
    assert "VLLM_PORT" in revisions.unavailable[failed.id]


async def test_a_current_revision_that_cannot_be_rendered_blocks_a_replacement(tmp_path: Path) -> None:
    library = open_library(tmp_path, "d", write_unrenderable_text(tmp_path))
    assert "VLLM_PORT" in await library.use_replacements(C_BY_D)
    assert library.node_state.revisions.replacements == Replacements()


@pytest.mark.parametrize("node", "abcd")
@pytest.mark.parametrize("router", [{"node": "a"}, {"node": "c"}, {"nodes": ["a", "c"]}])
def test_the_wait_for_the_first_start_of_etcd_is_no_outage(tmp_path: Path, node: str, router: dict) -> None:
    keys = {"router": {"kind": "vllm-router", "groups": ["blue", "green"], **router}, "etcd": {"nodes": ["b"]}}
    state = open_library(tmp_path, node, write_text(tmp_path, **keys)).node_state
    follow_revisions(state, state.etcd_status_since)
    refused = {other: Connection.REFUSED for other in state.router_layout.nodes if other != node}
    snapshot = state.create_snapshot(state.etcd_status_since + 60)
    snapshot = replace(snapshot, router_connections=refused, may_use_address=True)
    assert describe_headline(build_overview(snapshot).headline).startswith(("STARTING", "UNKNOWN: etcd unreachable"))


async def test_the_history_compares_no_revision_with_a_replaced_one(tmp_path: Path) -> None:
    library = open_library(tmp_path, "a", write_text(tmp_path))
    library.files.save_text(Revision(1, write_text(tmp_path, spares=[])))
    edited = write_text(tmp_path, restarts={"max_delay": "7s"})
    library.files.save_text(Revision(2, edited, reading=RELAY_READING, guards_entry=True, is_filtered=True))
    sync = SimpleNamespace(library=library, trusts_etcd=False)
    replaced, first, second = await describe_revisions(sync, HistoryRequest())
    assert first["id"] == library.current.revision.id
    assert (replaced["changes"], first["changes"]) == (None, None)
    assert [change["key"] for change in second["changes"]] == ["restarts.max_delay"]
