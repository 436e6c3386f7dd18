"""New weights: when they need an empty cache, what the previews show, and where a failed rollout returns to."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.node.revisions.two_revisions import RENDERER, Edits, TwoRevisions, load
from yrnode.model.action import SaveRollout, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence
from yrnode.model.errors import RequestRejected
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.revision import CurrentRevision, RevisionCheck, RolloutRequest, RolloutState, get_number
from yrnode.node.operator.hash_seeds import add_hash_seeds
from yrnode.node.operator.operator_requests import apply_request
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.validation import read_change_times
from yrnode.policy.components.cached_blocks import MAX_KINDS, describe_start_blocker
from yrnode.policy.plan import decide_actions
from yrnode.store import codec

OPERATOR = Cause(Reason.OPERATOR, "requested")
A, OTHER_A, B = "/models/v1/glm", "/models/v2/glm", "/models/glm-2"
RENAME = "to avoid the outage, give the model's path a new last part instead of glm; a symbolic link is enough"
RESTART = "to avoid the outage, first run yrnode restart cache, which may still have blocks of a previous glm"
FIXED_SEED = {"env.PYTHONHASHSEED": 0}
MOONCAKE = {"kv_connector.ascend_store.backend": "mooncake"}
ON_THIS_NODE = {"groups.green.ranks.a": 1, "groups.green.port": 7100, "groups.green.devices.a": [4]}


def in_both(edits: Edits) -> Edits:
    return {f"groups.{group}.{key}": value for group in ("blue", "green") for key, value in edits.items()}


class History(TwoRevisions):
    """Any number of revisions. Both groups begin with the model A, and `always` are keys of both.

    `keys`: further edits of all revisions. The file sets the hash seed, so no new one keeps other blocks apart.
    """

    has_fixed_seed = True

    def __init__(self, always: Edits | None = None, keys: Edits | None = None) -> None:
        seed = FIXED_SEED if self.has_fixed_seed else {}
        self._always = in_both({"model": A, **seed, **(always or {})}) | ON_THIS_NODE | (keys or {})
        super().__init__({}, self._always)
        self._revisions = list(self.loaded)

    def apply(self, edits: Edits, weights_changed_at: float = 0.0) -> None:
        loaded = {each.revision.id: each for each in self._revisions}
        new = load(get_number(self.new) + 1, self._always, edits)
        new = add_hash_seeds(new, loaded, self.create_snapshot())
        self._revisions.append(new)
        self.new = new.revision.id
        rendered = {each.revision.id: RENDERER.render_revision(each, new) for each in self._revisions}
        check = RevisionCheck(self.new, weights_changed_at=dict.fromkeys(("blue", "green"), weights_changed_at))
        state = self.state
        state.revisions = replace(state.revisions, current=self.new, rendered=rendered, check=check)
        state.cluster = replace(state.cluster, current_revision=CurrentRevision(self.new))
        follow_revisions(state, 0.0)

    def request(self, target: str, **options: Any) -> dict[str, Any]:
        step = RolloutStep(target, drain_s=0.0, allow_outage=True, **options)
        return request_rollout(self.state, step, OPERATOR, 1.0, dict.fromkeys("abc", self.new))

    def preview(self, target: str = "blue") -> tuple[bool, list[str]]:
        """Whether the cache restarts, and the warnings."""
        plan = self.request(target, dry_run=True)
        return "cache" in plan["joined"], plan["warnings"]

    def get_record(self, name: str) -> GroupRecord:
        return self.state.cluster.records[name].record

    def complete_restart(self) -> None:
        """Write the records that are due, and let their groups be ready."""
        actions = decide_actions(self.create_snapshot())
        update = next(a for a in actions if isinstance(a, WriteRecords) and a.record.state is GroupState.STOPPING)
        for name, record in update.records.items():
            self.serve(name, codec.decode_as(GroupRecord, codec.encode(record)))

    def serve(self, name: str, record: GroupRecord) -> None:
        state = self.state
        record = replace(record, state=GroupState.RUNNING, nodes=self.get_record(name).nodes, incident=None)
        state.cluster = state.cluster.with_record(name, record, 1)
        for node in record.nodes:
            report = PhaseReport(record.generation, Phase.READY, record.rollout.revision)
            state.cluster = state.cluster.with_phase_report(name, node, report)
        self.run({})
        for component, view in state.components.items():
            if group := view.spec.group or view.spec.cache_group:
                generation = self.get_record(group).generation
                self.change(component, generation=generation, group_generation=generation)

    def roll_out(self, edits: Edits, *groups: str) -> None:
        """Without a restart of the cache."""
        self.apply(in_both(edits))
        for name in groups or ("blue", "green"):
            plan = self.request(name)
            assert (plan["joined"], plan["has_outage"]) == ({}, False)
            self.complete_restart()
            assert self.get_record(name).rollout.revision == self.new


@pytest.mark.parametrize("always", [{}, MOONCAKE])
@pytest.mark.parametrize("more", [{}, {"args.block-size": 64, "args.quantization": "ascend"}])
def test_a_new_model_and_back_keeps_the_cache_and_the_other_replica(always: Edits, more: Edits) -> None:
    history = History(always)
    history.roll_out({"model": B, **more})
    history.roll_out({"model": A})
    assert history.get_record("cache").generation == 1


@pytest.mark.parametrize(
    ("edits", "warning"),
    [
        ({"model": OTHER_A}, RENAME),
        ({"model": "org/glm"}, RENAME),
        ({"model": "/models/glm@0"}, RENAME),
        ({"args.dtype": "float16"}, RENAME),
        ({"model": "models/glm-2/"}, "set model to the model's directory"),
        ({"model": B, "env.VLLM_MODEL_REDIRECT_PATH": "/names"}, "unset VLLM_MODEL_REDIRECT_PATH"),
    ],
)
def test_keys_that_may_be_the_same_need_an_empty_cache(edits: Edits, warning: str) -> None:
    history = History()
    history.apply(in_both(edits))
    is_emptied, (found,) = history.preview()
    assert is_emptied
    assert warning in found


@pytest.mark.parametrize(
    ("edits", "changed_at"), [({"model": OTHER_A}, 0.0), ({"args.block-size": 64}, 0.0), ({}, 5.0)]
)
def test_blocks_of_an_earlier_model_count_until_the_cache_restarts(edits: Edits, changed_at: float) -> None:
    history = History()
    history.roll_out({"model": B})
    history.roll_out({"model": "/models/third"})
    history.apply(in_both(edits), changed_at)
    is_emptied, warnings = history.preview()
    assert (is_emptied, warnings[0]) == (True, RESTART)
    history.serve("cache", replace(history.get_record("cache"), generation=2))
    assert not history.preview()[0]


def test_a_restart_of_the_cache_empties_no_other_store() -> None:
    history = History(MOONCAKE)
    history.roll_out({"model": B})
    history.serve("cache", replace(history.get_record("cache"), generation=2))
    history.apply(in_both({"model": OTHER_A}))
    assert history.preview()[1][0] == RENAME
    assert "green" in history.request("blue")["joined"]
    history.complete_restart()
    assert history.get_record("blue").left_blocks == history.get_record("green").left_blocks == ()


def test_the_blocks_of_a_replica_that_has_not_changed_yet_count() -> None:
    history = History()
    history.roll_out({"model": B}, "blue")
    history.serve("cache", replace(history.get_record("cache"), generation=2))
    history.apply(in_both({"model": OTHER_A}))
    is_emptied, warnings = history.preview()
    assert (is_emptied, warnings[0]) == (True, RENAME)


def test_the_blocks_of_a_rollout_that_still_drains_count() -> None:
    history = History()
    history.apply(in_both({"model": B}))
    history.request("green")
    history.apply(in_both({"model": "/other/glm-2"}))
    with pytest.raises(RequestRejected, match="the rollout of green is in progress"):
        history.request("blue")


def test_a_long_history_is_merged_but_not_forgotten() -> None:
    history = History()
    for number in range(MAX_KINDS + 1):
        history.roll_out({"model": f"/models/m{number}"}, "blue")
    assert len(history.get_record("blue").left_blocks) == MAX_KINDS
    history.apply(in_both({"model": "/other/m0"}))
    assert history.preview()[0]


@pytest.mark.parametrize(("model", "blocker"), [(A, ""), (B, ""), (OTHER_A, "yrnode restart cache")])
def test_a_new_group_waits_while_other_blocks_have_its_keys(model: str, blocker: str) -> None:
    history = History()
    history.roll_out({"model": B})
    red = {"ranks": {"c": 1}, "model": model, "port": 7000, "devices": {"c": [5]}, "env": {"PYTHONHASHSEED": 0}}
    history.apply(in_both({"model": B}) | {"groups.red": red | {"kv_connector": {"ascend_store": {}}}})
    found = describe_start_blocker("red", history.new, history.create_snapshot())
    assert (bool(found), blocker in found) == (bool(blocker), True)


def test_a_stopped_group_starts_with_a_new_model_beside_the_serving_one() -> None:
    history = History()
    history.apply(in_both({"model": B}))
    for verb in ("stop", "start"):
        apply_request(history.state, verb, "blue", OPERATOR)
    assert history.decide_revisions() == {"blue": 3}


def test_two_models_with_the_same_keys_are_not_rolled_out_side_by_side() -> None:
    history = History()
    history.apply({"groups.blue.model": OTHER_A})
    with pytest.raises(RequestRejected, match="blue would read the cached blocks of green"):
        history.request("blue")
    warnings = history.request("blue", force=True, dry_run=True)["warnings"]
    assert "blue and green would share cached blocks although they differ in model" in warnings


def test_a_served_name_that_follows_the_path_is_a_warning() -> None:
    history = History({"args.served-model-name": None})
    history.apply(in_both({"model": B}))
    warning = f"requests for the model {A} will fail; to keep that name, add it to served-model-name"
    assert history.preview() == (False, [warning])


def test_a_failed_model_returns_alone_and_the_replica_is_warned() -> None:
    history = History()
    history.roll_out({"model": B}, "blue")
    history.change("rank/blue/0", exit_cause=Cause(Reason.EXITED, "exited"), ready_at=None)
    assert history.decide_revisions() == {"blue": 1}
    history.complete_restart()
    assert history.preview("green")[1][0].startswith("the same change failed on blue: ")
    history.apply(in_both({"model": "/models/third"}))
    assert history.preview("green") == (False, [])


@pytest.mark.parametrize(("has_served", "back"), [(True, 3), (False, 1)])
def test_a_failed_rollout_returns_to_what_served_just_before(has_served: bool, back: int) -> None:
    history = History()
    history.roll_out({"args.max-num-seqs": 48}, "blue")
    if has_served:
        (update,) = (a for a in decide_actions(history.create_snapshot()) if isinstance(a, WriteRecords))
        history.serve("blue", update.record)
    history.apply(in_both({"args.max-num-seqs": 49}))
    assert bool(history.preview()[1]) != has_served
    history.request("blue")
    history.complete_restart()
    history.change("rank/blue/0", exit_cause=Cause(Reason.EXITED, "exited"), ready_at=None)
    assert history.decide_revisions() == {"blue": back}


def test_a_revision_that_has_failed_is_not_the_way_back_of_the_next_one() -> None:
    state = RolloutState("2-b", 1, "1-a", has_served=True).return_to_good("third failure")
    assert state.roll_out(RolloutRequest("3-c", 2)).good == "1-a"


def test_the_router_also_returns_to_what_served_just_before() -> None:
    node = TwoRevisions({"router.args.policy": "random"})
    rollouts = {**node.state.revisions.rollouts, "router": RolloutState(node.new, 1, node.old)}
    node.state.revisions = replace(node.state.revisions, rollouts=rollouts)
    node.run({})
    (action,) = (a for a in decide_actions(node.create_snapshot()) if isinstance(a, SaveRollout))
    assert get_number(action.rollout.roll_out(RolloutRequest("3-c", 2)).good) == 2


def test_the_preview_offers_no_revision_whose_node_is_gone() -> None:
    history = History()
    history.apply({"groups.blue.ranks.b": None})
    history.remove_node("b")
    history.state.cluster = replace(history.state.cluster, fences={"b": Fence("root")})
    warning = "if it fails, it cannot roll back: revision 1 needs node b, which is gone"
    assert history.preview()[1] == [warning]


def test_overwritten_weights_are_noticed_although_they_keep_their_date(tmp_path: Path) -> None:
    (weights := tmp_path / "model.safetensors").write_text("old")
    models = {"blue": str(tmp_path), "green": "org/name", "red": str(tmp_path / "missing")}
    before = read_change_times(models)
    time.sleep(0.05)
    weights.write_text("new")
    os.utime(weights, (0, 0))
    assert before.keys() == {"blue"}
    assert read_change_times(models)["blue"] > before["blue"]
