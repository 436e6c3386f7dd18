"""Cluster files of any size, and the work of the commands that read them."""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from yrnode.cli.main import main
from yrnode.config.yaml import compose_text
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, NodeRegistration, StoredRecord
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState
from yrnode.node.operator import apply
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.programs.known_secrets import KnownSecrets

SHAPES = ("one group", "groups of 4", "prefill and decode")
"""The last one has groups of 4 nodes too, half for each role."""
NODE = "n1"
"""It has a member of etcd, a worker, services, ranks and a router."""
Work = Callable[[], object]


def format_cluster_file(nodes: int, shape: str, directory: Path, setting: int = 1) -> str:
    """With routers, services, and flags and variables for each node. `setting` is in all of the latter."""
    names = [f"n{number}" for number in range(nodes)]
    size = nodes if shape == SHAPES[0] else 4
    groups = {f"g{first // size}": names[first : first + size] for first in range(0, nodes, size)}
    lines = ["cluster: growth", *(f"{key}: {directory}" for key in ("state_dir", "log_dir")), "run_dir: /run/growth"]
    lines.append("nodes:")
    for number, name in enumerate(names):
        lines.append(f"  {name}: {{address: {_get_address(number)}, nic: eth0}}")
    lines += ["etcd: {nodes: [n0, n1, n2]}", "groups:"]
    has_roles = shape == SHAPES[2]
    connector = "{mooncake: {}, ascend_store: {}}" if has_roles else "{ascend_store: {}}"
    for number, (name, members) in enumerate(groups.items()):
        lines += [f"  {name}:", f"    ranks: {{{', '.join(f'{node}: 2' for node in members)}}}"]
        lines += ["    model: /models/m", "    tensor_parallel: 4", f"    kv_connector: {connector}"]
        lines += [f"    role: {'consumer' if number % 2 else 'producer'}"] if has_roles else []
        lines += ["    args: {served-model-name: m, max-model-len: 4096}", "    nodes:"]
        own = f"{{args: {{max-num-seqs: {setting}}}, env: {{OMP_NUM_THREADS: {setting}}}}}"
        lines += [f"      {node}: {own}" for node in members]
    routed = {"prefill": list(groups)[::2], "decode": list(groups)[1::2]} if has_roles else {"groups": list(groups)}
    lines += ["router:", "  nodes: [n0, n1]", "  address: 10.1.0.1", "  kind: vllm-router"]
    lines += [f"  {key}: [{', '.join(members)}]" for key, members in routed.items()]
    lines += ["services:", f"  exporter: {{argv: [exporter, v{setting}], nodes: [{', '.join(names)}]}}"]
    for name, members in groups.items():
        check = '"tcp://<address>:9000"'
        lines.append(f"  for-{name}: {{argv: [store], nodes: [{members[1]}], check: {check}, needed_by: [{name}]}}")
    return "\n".join(lines) + "\n"


def write_cluster_file(nodes: int, shape: str, directory: Path) -> Path:
    file = directory / "cluster.yaml"
    file.write_text(format_cluster_file(nodes, shape, directory))
    return file


def create_render(nodes: int, shape: str, directory: Path) -> Work:
    """The work of `render --all`, without the start of Python and the imports."""
    return partial(_run_command, "render", "--all", "--config", str(write_cluster_file(nodes, shape, directory)))


def _run_command(*argv: str) -> None:
    compose_text.cache_clear()
    errors = io.StringIO()
    with open(os.devnull, "w") as sink, contextlib.redirect_stdout(sink), contextlib.redirect_stderr(errors):
        code = main(argv)
    if code:
        raise RuntimeError(f"yrnode {argv[0]} has exited with {code}: {errors.getvalue()[:2000]}")


def _get_address(node: int) -> str:
    return f"10.{100 + node // 100}.0.{100 + node % 100}"


def create_preview(nodes: int, shape: str, directory: Path) -> Work:
    """The daemon's work for `apply --dry-run`, with a file that changes the ranks and a service of every node."""
    library = _create_serving_node(write_cluster_file(nodes, shape, directory))
    revision = replace(library.current.revision, number=2, text=format_cluster_file(nodes, shape, directory, 2))

    def preview() -> None:
        compose_text.cache_clear()
        new = apply._prepare_revision(library, revision, "cluster.yaml")
        changes, _ = apply._preview_changes(library, new, library.node_state.create_snapshot(0.0))
        if sum("needs a rollout" in change["effect"] for change in changes) < nodes:
            raise RuntimeError(f"the preview lacks rollouts: {changes[:3]}")

    return preview


def _create_serving_node(file: Path) -> RevisionLibrary:
    """All groups and services of its cluster are ready."""
    local = find_local_config(str(file), NODE)
    library = create_library(local, load_revisions(local), KnownSecrets())
    state = library.node_state
    rendered = state.revisions.rendered[local.current.id]
    rollout = RolloutState(local.current.id)
    records = {}
    reports = {}
    for name, layout in rendered.layouts.items():
        record = GroupRecord(1, GroupState.RUNNING, Cause(Reason.START, "x"), nodes=layout.nodes, rollout=rollout)
        records[name] = StoredRecord(record, 1)
        reports[name] = dict.fromkeys(layout.nodes, PhaseReport(1, Phase.READY))
        if name in state.groups:
            state.restore_group(replace(state.groups[name], record=record))
    components: dict[str, dict[str, ComponentRollout]] = {node: {} for node in rendered.nodes}
    for name in state.revisions.component_targets:
        for node in rendered.list_nodes(name):
            components[node][name] = ComponentRollout(rollout, ComponentState.READY)
    peers = {
        node: NodeRegistration("i", health=NodeHealth(revisions=RevisionReport(local.current.id, components=own)))
        for node, own in components.items()
    }
    state.cluster = ClusterState(1, "id", records, reports, nodes=peers)
    state.etcd_available = state.cluster_synced = True
    state.revisions = replace(
        state.revisions, is_provisional=False, rollouts=dict.fromkeys(components[NODE], rollout)
    )
    follow_revisions(state, 0.0)
    return library


WORK = {"render --all": create_render, "apply --dry-run": create_preview}
