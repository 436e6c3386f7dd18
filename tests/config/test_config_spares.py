"""The key `spares`, and what a replacement makes of a revision."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from tests.node.revisions.two_revisions import Edits, load
from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_clusters
from yrnode.config.layout import list_etcd_nodes
from yrnode.config.replacements import (
    apply_replacements,
    build_spare_settings,
    count_included,
    list_distinct_nodes,
    list_effective,
)
from yrnode.model.errors import UsageError
from yrnode.model.incident import NodeTime
from yrnode.model.replacement import Machine, Replacement, Replacements, find_successors
from yrnode.store import codec

SPARE = {"nodes.d": {"address": "10.0.0.4", "nic": "eth4"}, "spares": ["d"]}
TWO_SPARES = SPARE | {"nodes.e": {"address": "10.0.0.5"}, "spares": ["d", "e"]}
MACHINE = Machine("10.0.0.4", "eth4")


def create_history(*pairs: str) -> Replacements:
    """They were made while revision 2 was current."""
    steps = (Replacement(number, old, new, 2, MACHINE, NodeTime()) for number, (old, new) in enumerate(pairs, 1))
    return Replacements(tuple(steps))


def place(number: int, edits: Edits, *pairs: str) -> Cluster:
    loaded = load(number, edits)
    return apply_replacements(loaded.cluster, loaded.revision, create_history(*pairs))


@pytest.mark.parametrize(
    ("edits", "problem"),
    [
        ({"spares": ["x"]}, "there is no node x"),
        ({"spares": ["d", "d"]}, "d is listed twice"),
        ({"spares": {"nodes": ["b"]}}, "b is in groups.blue.ranks, and a spare has no role"),
        ({"router.node": "d"}, "d is in router"),
        ({"etcd.nodes": ["d"]}, "d is in etcd.nodes"),
        ({"services.s": {"argv": "x", "nodes": ["d"]}}, "d is in services.s.nodes"),
        ({"groups.blue.ranks": {"b": 1}, "router.node": "b", "spares": ["a"]}, "a runs etcd"),
        ({"spares": {"nodes": ["d"], "after": "0s"}}, "use a longer duration"),
    ],
)
def test_a_wrong_spare_is_one_line(edits: Edits, problem: str) -> None:
    with pytest.raises(UsageError) as error:
        load(1, SPARE, edits)
    assert [problem in line for line in error.value.lines] == [True]


def describe_roles(node: str, address: str) -> dict[str, Any]:
    return {
        "etcd.nodes": [node, "b", "c"],
        "router.node": node,
        "groups.blue.ranks": {node: 1, "b": 1},
        "groups.blue.devices": {node: [5]},
        "groups.blue.nodes": {node: {"args": {"host": address}, "env": {"OWN": f"{address}:1", "X": "10.0.0.11"}}},
        "services.s": {"argv": ["x", address], "nodes": [node], "check": f"tcp://{address}:6379"},
        "services.t": {"argv": ["x", "10.0.0.1"], "nodes": ["b", node]},
    }


def test_roles_move_and_the_keys_of_a_machine_stay() -> None:
    machines = SPARE | {"nodes.a.env": {"CARD": "old"}}
    placed = place(2, machines | describe_roles("a", "10.0.0.1"), "ad")
    written = load(3, machines, describe_roles("d", "10.0.0.4"), {"spares": ["a"]}).cluster
    assert diff_clusters(placed, written) == []
    assert list(placed.groups["blue"].ranks) == ["d", "b"]


@pytest.mark.parametrize(
    ("written", "pairs", "senders"),
    [
        ("ab", ["bd"], "ad"),
        ("ab", ["bd", "db"], "ab"),
        ("ac", ["bd"], "ac"),
        ("ad", ["bd"], "ad"),
        ("", ["bd"], "adcb"),
    ],
)
def test_the_successor_of_a_sender_sends_notifications(written: str, pairs: list[str], senders: str) -> None:
    notify = {"nodes": list(written), "receivers": {"ops": {"kind": "json", "url_file": "/etc/ops.url"}}}
    assert place(2, SPARE | {"notify": notify}, *pairs).senders == tuple(senders)


def test_the_successor_of_the_first_node_runs_etcd() -> None:
    assert list_etcd_nodes(place(2, SPARE, "ad")) == ("d",)


@pytest.mark.parametrize("edits", [{}, {**SPARE, "nodes.d.nic": "wrong"}], ids=["added later", "corrected later"])
def test_an_earlier_revision_gets_the_spare_as_it_was_at_the_replacement(edits: Edits) -> None:
    placed = place(1, edits, "bd")
    assert placed.groups["blue"].ranks == {"a": 1, "d": 1}
    assert (placed.nodes["d"].address, placed.nodes["d"].nic, placed.spares.nodes) == ("10.0.0.4", "eth4", ("b",))


def test_a_group_moves_although_its_revision_has_other_roles_on_the_spare() -> None:
    placed = place(1, SPARE | {"spares": [], "groups.green.ranks": {"d": 1}}, "bd")
    assert [group.ranks for group in placed.groups.values()] == [{"a": 1, "d": 1}, {"b": 1}]


@pytest.mark.parametrize(
    ("edits", "pairs", "successors"),
    [
        pytest.param(SPARE, ["bd"], {"b": "d"}, id="the same file"),
        pytest.param(SPARE, ["bd", "db"], {}, id="back"),
        pytest.param(SPARE, ["bd", "cb"], {"b": "d", "c": "b"}, id="the replaced node replaces another"),
        pytest.param(TWO_SPARES, ["bd", "de"], {"b": "e"}, id="the successor is replaced"),
        pytest.param(SPARE | {"groups.blue.ranks": {"a": 1, "d": 1}, "spares": ["b"]}, ["bd"], {}, id="written"),
        pytest.param(
            TWO_SPARES | {"groups.blue.ranks": {"a": 1, "d": 1}, "spares": ["b", "e"]},
            ["bd", "de"],
            {"d": "e"},
            id="the first of two is written",
        ),
        pytest.param(SPARE, ["bd", "cb", "dc"], {"b": "c", "c": "b"}, id="the first spare is one again"),
        pytest.param(
            SPARE | {"groups.blue.ranks": {"a": 1, "c": 1}, "groups.green.ranks": {"b": 1}},
            ["bd", "cb", "dc"],
            {},
            id="the first spare is one again, and that is written",
        ),
        pytest.param(SPARE | {"spares": []}, ["bd"], {}, id="no spare any more"),
        pytest.param({}, ["bd"], {}, id="the spare is removed"),
    ],
)
def test_which_replacements_apply_to_a_later_file(edits: Edits, pairs: list[str], successors: dict[str, str]) -> None:
    new, history = load(3, edits), create_history(*pairs)
    included = count_included(new.cluster, new.revision, history, place(2, TWO_SPARES, *pairs))
    revision = replace(new.revision, replacements=included)
    assert find_successors(list_effective(new.cluster, revision, history)) == successors


def test_no_secret_of_a_spare_is_stored() -> None:
    settings = build_spare_settings(load(1, SPARE, {"nodes.d.env": {"HF_TOKEN": "x", "CARD": "new"}}).cluster)
    assert settings.machines["d"].env == {"CARD": "new"}


def test_a_stored_replacement_needs_an_address() -> None:
    value = codec.encode(create_history("bd"))
    assert codec.decode_as(Replacements, value) == create_history("bd")
    with pytest.raises(codec.InvalidValueError):
        codec.decode_as(Replacements, value.replace(json.dumps(MACHINE.address).encode(), b'"x"'))


def test_a_spare_checks_each_combination_of_roles_once() -> None:
    cluster = load(1, SPARE, {"router.node": "c", "etcd.nodes": ["c"]}).cluster
    assert list_distinct_nodes(cluster) == ["a", "c"]
