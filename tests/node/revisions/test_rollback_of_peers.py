"""A rollback undoes the rollout that has failed, and no other one. Group blue is prefill, and green is decode."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.test_new_weights import History, in_both
from tests.node.revisions.two_revisions import Edits
from yrnode.model.action import WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupOperation, Phase, PhaseReport
from yrnode.model.lifecycle import FAILURE_RESET_S
from yrnode.model.revision import get_number
from yrnode.policy.plan import decide_actions

BLUE_FLAG = {"groups.blue.args.max-num-seqs": 24}
GREEN_FLAG = {"groups.green.args.max-num-seqs": 8}
GREEN_FAULT = {"groups.green.args.enforce-eager": True}
BLOCKS = in_both({"args.block-size": 64})
"""Both roles need it alike."""
GREEN_TAKES_DEVICE = {"groups.blue.devices.a": [1], "groups.green.devices.a": [0]}


class Stages(History):
    """The groups are on this node, and do not use the cache. Each revision has the edits of the earlier ones."""

    def __init__(self, both: Edits | None = None) -> None:
        own = {"router": None, "groups.blue.ranks.b": None, "groups.green.ranks.c": None}
        for name, role, peer, port in (("blue", "producer", "green", 30000), ("green", "consumer", "blue", 30100)):
            keys = {"role": role, "peer": peer, "kv_connector": {"mooncake": {"kv_port": port}}}
            own |= {f"groups.{name}.{key}": value for key, value in keys.items()}
        super().__init__(keys=own | (both or {}))
        self._edits: Edits = {}

    def change_to(self, edits: Edits, target: str, *, serves: bool = True) -> None:
        self._edits |= edits
        self.apply(self._edits)
        self.request(target)
        self.complete_restart()
        if serves:
            self.carry_out(GroupOperation.MARK_GOOD)

    def carry_out(self, operation: GroupOperation, now: float = 1.0) -> set[str]:
        """Write the records that are due for the operation, and return their groups."""
        actions = decide_actions(self.create_snapshot(now))
        updates = [each for each in actions if isinstance(each, WriteRecords) and each.operation is operation]
        records = {name: record for update in updates for name, record in update.records.items()}
        for name, record in records.items():
            self.serve(name, record)
        return set(records)

    def fail(self, group: str) -> set[str]:
        """Let a start fail, and return the groups that restart."""
        self.change(f"rank/{group}/0", exit_cause=Cause(Reason.EXITED, "exited"), ready_at=None)
        return self.carry_out(GroupOperation.RESTART)

    @property
    def numbers(self) -> tuple[int, ...]:
        """The revisions of blue and green."""
        return tuple(get_number(self.get_record(name).rollout.revision) for name in ("blue", "green"))


@pytest.mark.parametrize(
    ("first", "numbers"),
    [
        (BLUE_FLAG, (3, 1)),
        ({"groups.blue.args.block-size": 64}, (3, 1)),
        (BLUE_FLAG | GREEN_FLAG, (3, 3)),
        (BLOCKS, (3, 3)),
    ],
)
def test_repeated_failures_of_a_second_change_keep_the_first(first: Edits, numbers: tuple[int, int]) -> None:
    stages = Stages()
    stages.change_to(first, "blue")
    assert stages.numbers == numbers
    assert stages.get_record("blue").rollout.may_return
    for seed in range(2):
        stages.change_to({"groups.green.args.seed": seed}, "green", serves=False)
        assert (stages.fail("green"), stages.numbers) == ({"green"}, numbers)
        assert not stages.get_record("blue").rollout.returned_from


@pytest.mark.parametrize("failing", ["blue", "green"])
def test_peers_that_have_changed_together_return_to_their_own_last_revisions(failing: str) -> None:
    stages = Stages()
    stages.change_to(BLUE_FLAG, "blue")
    stages.change_to({"env.A": "1"}, "green", serves=False)
    assert stages.numbers == (4, 4)
    assert (stages.fail(failing), stages.numbers) == ({"blue", "green"}, (3, 1))


def test_a_late_failure_of_the_first_change_keeps_the_second() -> None:
    stages = Stages()
    stages.change_to(BLUE_FLAG, "blue")
    stages.change_to(GREEN_FLAG, "green")
    assert (stages.fail("blue"), stages.numbers) == ({"blue"}, (1, 4))


def test_a_coupled_group_restarts_with_its_own_change() -> None:
    stages = Stages({"groups.blue.restart_with": ["green"]})
    stages.change_to(BLUE_FLAG, "blue")
    stages.change_to(GREEN_FAULT, "green", serves=False)
    assert (stages.fail("green"), stages.numbers) == ({"blue", "green"}, (3, 3))


def test_a_peer_returns_too_if_their_new_blocks_have_never_served() -> None:
    stages = Stages()
    stages.change_to(BLOCKS, "blue", serves=False)
    stages.change_to(GREEN_FAULT, "green", serves=False)
    assert stages.numbers == (3, 4)
    assert (stages.fail("green"), stages.numbers) == ({"blue", "green"}, (1, 1))


@pytest.mark.parametrize(
    ("first", "second"),
    [(BLOCKS, GREEN_FLAG), ({"groups.blue.devices.a": [1]}, GREEN_TAKES_DEVICE)],
    ids=["other blocks", "device in use"],
)
def test_a_group_is_retried_if_a_later_change_builds_on_its_revision(first: Edits, second: Edits) -> None:
    stages = Stages()
    stages.change_to(first, "blue")
    stages.change_to(second, "green")
    assert (stages.fail("blue"), stages.numbers) == ({"blue"}, (3, 4))


@pytest.mark.parametrize("failing", ["blue", "green"])
def test_peers_never_return_to_revisions_with_different_blocks(failing: str) -> None:
    stages = Stages()
    stages.change_to(BLOCKS, "blue")
    green = stages.get_record("green")
    stages.serve("green", replace(green, rollout=replace(green.rollout, has_served=False)))
    stages.change_to({"env.A": "1"}, "green", serves=False)
    assert [get_number(stages.get_record(name).rollout.good) for name in ("blue", "green")] == [3, 1]
    stages.fail(failing)
    assert stages.numbers == (4, 4)


@pytest.mark.parametrize("comes_up", [False, True])
def test_the_trial_lasts_while_a_group_of_the_same_rollout_starts(comes_up: bool) -> None:
    stages = Stages()
    stages.change_to(BLOCKS, "blue")
    green = stages.get_record("green")
    starting = replace(green, rollout=replace(green.rollout, has_served=False))
    stages.serve("green", starting)
    report = PhaseReport(green.generation, Phase.STARTING, green.rollout.revision)
    stages.state.update_cluster(stages.state.cluster.with_phase_report("green", "a", report), 0.0)
    assert "blue" not in stages.carry_out(GroupOperation.MARK_GOOD, FAILURE_RESET_S + 1)
    if comes_up:
        stages.serve("green", starting)
        stages.carry_out(GroupOperation.MARK_GOOD, FAILURE_RESET_S + 1)
        assert not stages.get_record("blue").rollout.may_return
    else:
        assert (stages.fail("green"), stages.numbers) == ({"blue", "green"}, (1, 1))
