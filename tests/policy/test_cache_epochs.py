"""Which groups get new keys for their cached blocks when a replica collapses, and that no old keys return."""

from dataclasses import replace

import pytest

from tests.policy.snapshots import record
from tests.policy.test_policy_collapses import ROUTER_NODE, Replicas
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import StoredRecord
from yrnode.model.group import GroupOperation, GroupState
from yrnode.policy.group.decision import decide_action
from yrnode.policy.ranks.cache_epochs import choose_epochs, keep_collapse


def create_replicas(names="a1 a2", **models):
    replicas = Replicas(names, only_exits=True)
    replicas.models |= models
    return replicas


def read_epochs(replicas):
    """Return the epoch that each group's own node gives it."""
    chosen = (choose_epochs([node], replicas.take_snapshot(node)) for node in replicas.names)
    return {name: epoch for epochs in chosen for name, epoch in epochs.items()}


def restart(replicas, name, reason):
    replicas.records[name] = replicas.records[name].begin_next_generation(
        GroupState.STOPPING, Cause(reason, "restarts")
    )
    replicas.run(f"start {name}; pass {name}")


def test_a_collapse_gives_the_replicas_new_keys_that_the_collapsed_one_does_not_share():
    replicas = create_replicas("a1 a2 a3 b1", b1="other")
    assert set(read_epochs(replicas).values()) == {""}
    epochs = read_epochs(replicas.run("collapse a1"))
    assert epochs["a2"] == epochs["a3"]
    assert len({"", epochs["a1"], epochs["a2"]}) == 3
    assert epochs["b1"] == ""


@pytest.mark.parametrize("reason", [Reason.MODEL_COLLAPSED, Reason.OPERATOR, Reason.EXITED])
def test_after_any_restart_all_replicas_share_the_new_keys_until_the_next_collapse(reason):
    replicas = create_replicas().run("collapse a1")
    first = read_epochs(replicas)["a2"]
    for each in (reason, Reason.EXITED):
        restart(replicas, "a1", each)
        assert read_epochs(replicas) == {"a1": first, "a2": first}
    assert read_epochs(replicas.run("collapse a1"))["a2"] not in ("", first)


def test_a_group_without_a_store_changes_no_keys():
    assert read_epochs(create_replicas(a1=None).run("collapse a1")) == {"a2": ""}


@pytest.mark.parametrize(
    ("steps", "epochs"),
    [
        ("pass a1", {"a1": "a1/1", "a2": "a1/1"}),
        ("forget a1", {"a1": "a1/1, only a1", "a2": "a1/1"}),
        ("pause a1", {"a1": "a1/1, only a1", "a2": "a1/1"}),
        ("stop a1", {"a1": "a1/1, only a1", "a2": "a1/1"}),
        ("remove a1", {"a2": "a1/1"}),
        ("stop a1; remove a1; lose a1", {"a2": "a1/1"}),
        ("pass a1; collapse a1", {"a1": "a1/2, only a1", "a2": "a1/2"}),
        ("pass a1; collapse a1; stop a1; start a1; pass a1", {"a1": "a1/2", "a2": "a1/2"}),
        ("pass a1; collapse a1; stop a1; start a1; collapse a1", {"a1": "a1/3, only a1", "a2": "a1/3"}),
        ("collapse a2; pass a1", {"a1": "a1/1, a2/1", "a2": "a1/1, a2/1, only a2"}),
    ],
)
def test_the_keys_of_corrupted_blocks_never_return(steps, epochs):
    assert read_epochs(create_replicas().run(f"collapse a1; {steps}")) == epochs


@pytest.mark.parametrize(("model", "own"), [("other", {"a1": ""}), (None, {})])
def test_the_new_keys_stay_if_the_group_gets_another_model_or_no_cache(model, own):
    replicas = create_replicas().run("collapse a1; stop a1")
    replicas.models["a1"] = model
    assert read_epochs(replicas.run("start a1; pass a1")) == {"a2": "a1/1", **own}


def test_a_new_group_with_the_name_of_a_lost_one_changes_the_keys_again():
    replicas = create_replicas().run("collapse a1; stop a1; remove a1; lose a1")
    replicas.names = ("a1", "a2")
    replicas.records["a1"] = record(nodes=("a1",))
    assert read_epochs(replicas.run("start a1; pass a1; collapse a1"))["a2"] == "a1/2"


@pytest.mark.parametrize("steps", ["", "pass a2", "remove a1"])
def test_the_keys_that_0_7_0_has_chosen_stay(steps):
    replicas = create_replicas()
    replicas.records["a1"] = record(n=4, nodes=("a1",), collapsed_generation=3)
    assert read_epochs(replicas.run(steps or "wait 0"))["a2"] == "a1/3"


def test_a_collapse_is_written_before_the_restart_and_counts_before_it_is_written():
    replicas = create_replicas("a1")
    earlier = replicas.records["a1"]
    replicas.run("collapse a1")
    replicas.records["a1"] = earlier
    replicas.settings = replace(replicas.settings, only_exits=False)
    replicas.cluster = replace(replicas.cluster, records={"a1": StoredRecord(earlier, 7)})
    assert read_epochs(replicas) == {"a1": "a1/1, only a1"}
    snapshot = replace(replicas.take_snapshot("a1"), records_restored=True)
    write = decide_action(snapshot.groups["a1"], snapshot)
    assert write.operation is GroupOperation.RECORD_COLLAPSE
    assert write.record.order > earlier.order, "an old backup of etcd must not replace it"


def test_a_restart_by_another_node_keeps_a_collapse_that_is_only_published():
    replicas = create_replicas()
    earlier = replicas.records["a1"]
    replicas.run("collapse a1")
    replicas.cluster = replace(replicas.cluster, records={"a1": StoredRecord(earlier, 7)})
    snapshot = replicas.take_snapshot(ROUTER_NODE)
    following = earlier.begin_next_generation(GroupState.STOPPING, Cause(Reason.EXITED, "restarts"))
    kept = keep_collapse("a1", earlier, following, snapshot)
    assert (kept.generation, kept.collapsed_generation) == (2, 1)
    assert kept.spoiled_blocks == replicas.records["a1"].spoiled_blocks
