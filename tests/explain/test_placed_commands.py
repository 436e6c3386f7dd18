"""The commands of the status help on the node that prints them. Others are shown with their node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.explain.incidents.advice import ADVICE, VARIANTS
from yrnode.explain.incidents.commands import place_commands
from yrnode.explain.incidents.repetition_advice import PATTERN_ADVICE
from yrnode.model.cluster import Fence
from yrnode.model.etcd_member import EtcdSearch
from yrnode.model.replacement import Machine, SpareSettings
from yrnode.model.snapshot import Snapshot

FENCE = "yrnode fence c --confirm-off"
CERTIFICATES = {"etcd.tls": "/etc/yrnode/certs"}


def place(command: str, node: str, snapshot: Snapshot) -> list[tuple[str, str]]:
    return [(at, found) for at, commands in place_commands([command], node, snapshot).items() for found in commands]


@pytest.mark.parametrize(
    ("command", "node", "both", "expected"),
    [
        ("journalctl -e", "a", {}, [("a", "journalctl -e")]),
        ("journalctl -e", "b", {}, [("b", "journalctl -e")]),
        ("systemctl restart yrnode", "any node", {}, [("a", "systemctl restart yrnode")]),
        ("yrnode restart green", "c", {}, [("a", "yrnode restart green")]),
        ("yrnode start c", "any node", {}, [("a", "yrnode start c")]),
        ("yrnode restart worker", "b", {}, [("b", "yrnode restart worker")]),
        ("yrnode restart router", "b", {}, [("a", "yrnode restart router")]),
        ("yrnode logs COMPONENT", "b", {}, []),
        ("yrnode logs rank/blue/1", "b", {}, [("b", "yrnode logs rank/blue/1")]),
        ("yrnode logs rank/blue/1", "b", CERTIFICATES, [("a", "yrnode logs rank/blue/1")]),
        ("yrnode logs worker", "b", CERTIFICATES, [("a", "yrnode logs worker --node b")]),
        ("yrnode logs worker", "a", CERTIFICATES, [("a", "yrnode logs worker")]),
        (FENCE, "c", {}, [("a", FENCE)]),
    ],
)
def test_a_command_is_for_the_node_on_which_it_works(command: str, node: str, both: Edits, expected: object) -> None:
    assert place(command, node, TwoRevisions({}, both).create_snapshot()) == expected


@pytest.mark.parametrize("command", [FENCE, "yrnode apply", "yrnode rollout"])
def test_commands_that_need_etcd_are_left_out_without_it(command: str) -> None:
    assert place(command, "c", replace(TwoRevisions({}).create_snapshot(), cluster_synced=False)) == []


@pytest.mark.parametrize(
    ("edits", "is_outdated", "step"),
    [
        ({}, False, "yrnode apply"),
        ({}, True, "yrnode config show"),
        ({"nodes.c": None, "groups.green": None, "router": None}, False, "yrnode rollout"),
    ],
)
def test_a_fenced_node_leads_to_the_next_step(edits: Edits, is_outdated: bool, step: str) -> None:
    state = (two := TwoRevisions(edits)).state
    state.cluster = replace(state.cluster, fences={"c": Fence("root")})
    state.revisions = replace(state.revisions, has_outdated_file=is_outdated)
    assert place(FENCE, "c", two.create_snapshot()) == [("a", step)]


@pytest.mark.parametrize(("spares", "nodes"), [("", "a"), ("a", "c"), ("ac", "")])
def test_a_new_etcd_is_not_started_on_a_spare(spares: str, nodes: str) -> None:
    command = "yrnode recover-etcd --confirm-off"
    state = (two := TwoRevisions({})).state
    settings = SpareSettings(dict.fromkeys(spares, Machine("10.0.0.9")))
    rendered = {key: replace(each, spares=settings) for key, each in state.revisions.rendered.items()}
    state.revisions = replace(state.revisions, rendered=rendered)
    snapshot = replace(two.create_snapshot(), etcd_search=EtcdSearch(lost_members=("b",)))
    assert place(command, "b", snapshot) == [(node, command) for node in nodes]


def test_only_commands_for_the_whole_cluster_are_offered_for_a_fault_of_another_node() -> None:
    """A new command fails here until it is known to work on every node, or is placed on its own."""
    values = {"node": "b", "component": "worker", "target": "worker", "incident": "b/1"}
    rows = (*ADVICE.values(), *VARIANTS.values(), *PATTERN_ADVICE.values())
    commands = {c.format_map(values) for row in rows for c in row.commands}
    here = place_commands(commands, "b", TwoRevisions({}, {"router.node": "b"}).create_snapshot())["a"]
    anywhere = {
        "deploy",
        "apply",
        "config",
        "fence",
        "incidents",
        "recover-etcd",
        "replace",
        "resume",
        "rollout",
        "verify",
    }
    assert {command.split()[1] for command in here} <= anywhere
