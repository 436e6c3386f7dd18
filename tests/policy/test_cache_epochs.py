"""Which groups get new keys for their cached blocks when a replica collapses."""

from dataclasses import replace

import pytest

from tests.policy.test_policy_collapses import ROUTER_NODE, Replicas
from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupState
from yrnode.policy.ranks.cache_epochs import choose_epochs, find_collapsed_generation


def read_epochs(replicas, *, without_store=()):
    """Return the epoch that each group's own node gives it. The first letter of a group names its model."""
    epochs = {}
    for node in replicas.names:
        snapshot = replicas.take_snapshot(node)
        layouts = {
            name: replace(layout, key_name=name[0], block_format={} if name in without_store else {"model": "m"})
            for name, layout in snapshot.group_layouts.items()
        }
        epochs |= choose_epochs([node], replace(snapshot, group_layouts=layouts))
    return epochs


def restart(replicas, name, reason):
    old = replicas.records[name]
    new = old.begin_next_generation(GroupState.STOPPING, Cause(reason, "restarts"))
    generation = find_collapsed_generation(name, old, new, replicas.take_snapshot(ROUTER_NODE))
    replicas.records[name] = replace(new, collapsed_generation=generation)
    replicas.run(f"start {name}; pass {name}")


def test_a_collapse_gives_the_replicas_new_keys_that_the_collapsed_one_does_not_share():
    replicas = Replicas("a1 a2 a3 b1", only_exits=True)
    assert set(read_epochs(replicas).values()) == {""}
    epochs = read_epochs(replicas.run("collapse a1"))
    assert epochs["a2"] == epochs["a3"]
    assert len({"", epochs["a1"], epochs["a2"]}) == 3
    assert epochs["b1"] == ""


@pytest.mark.parametrize("reason", [Reason.MODEL_COLLAPSED, Reason.OPERATOR, Reason.EXITED])
def test_after_any_restart_all_replicas_share_the_new_keys_until_the_next_collapse(reason):
    replicas = Replicas("a1 a2", only_exits=True).run("collapse a1")
    first = read_epochs(replicas)["a2"]
    for each in (reason, Reason.EXITED):
        restart(replicas, "a1", each)
        assert read_epochs(replicas) == {"a1": first, "a2": first}
    assert read_epochs(replicas.run("collapse a1"))["a2"] not in ("", first)


def test_a_group_without_a_store_changes_no_keys():
    replicas = Replicas("a1 a2", only_exits=True).run("collapse a1")
    assert read_epochs(replicas, without_store=["a1"]) == {"a2": ""}
