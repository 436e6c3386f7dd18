"""Ranks in lockstep get a short SIGTERM when a peer is dead or hung. All other stops are graceful."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.policy.snapshots import DEATH, RANKS, record, serve, view
from tests.support.waiting import until
from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupState
from yrnode.node.state import NodeState
from yrnode.policy.group.serving import is_stopping_after_failure
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.vllm.lifecycle.hooks import RankHooks, works_in_lockstep

PARALLEL = ("--data-parallel-size", "2")


@pytest.mark.parametrize(
    ("config", "flags", "expected"),
    [
        ('{"n_routed_experts": 256}', PARALLEL, True),
        ('{"n_future_experts": 4}', PARALLEL, True),
        ('{"text_config": {"num_experts": 8}}', PARALLEL, True),
        ('{"num_experts": 0}', (), True),
        ('{"num_experts": 0}', PARALLEL, False),
        ("[]", PARALLEL, False),
        ("", PARALLEL, False),
        ("", (*PARALLEL, "--enable-expert-parallel"), True),
    ],
)
def test_which_ranks_work_in_lockstep(config: str, flags: tuple[str, ...], expected: bool, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(config)
    assert works_in_lockstep(("serve", str(tmp_path), *flags)) is expected


def test_an_endless_file_is_not_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "config.json")
    assert not works_in_lockstep(("serve", str(tmp_path), *PARALLEL))


def test_ranks_that_still_answer_some_requests_finish_them() -> None:
    group = serve(record(GroupState.STOPPING, 2, cause=Cause(Reason.HUNG, "", still_answers=True)))
    assert not is_stopping_after_failure(view(RANKS[0]), {"serve": group})


LOSSES = (Reason.KILLED, Reason.HUNG, Reason.NODE_LOST, Reason.START_FAILED, Reason.PORT_IN_USE)
PLANNED = (Reason.OPERATOR, Reason.SHUTDOWN, Reason.COUPLED, Reason.WORKER_RESTARTED, Reason.INSUFFICIENT_MEMORY)


@pytest.mark.parametrize("reason", LOSSES + PLANNED)
def test_which_restarts_follow_the_loss_of_a_rank(reason: Reason) -> None:
    group = serve(record(GroupState.STOPPING, 2, cause=Cause(reason, "")))
    assert is_stopping_after_failure(view(RANKS[0]), {"serve": group}) is (reason in LOSSES)


def test_the_failure_that_began_the_generation_does_not_count() -> None:
    rank = view(RANKS[0], stop_cause=Cause(Reason.OPERATOR, ""))
    assert not is_stopping_after_failure(rank, {"serve": serve(record(cause=DEATH))})


@pytest.mark.parametrize(("flags", "is_killed"), [(PARALLEL, False), ((*PARALLEL, "--enable-expert-parallel"), True)])
async def test_only_a_rank_in_lockstep_is_killed_after_the_loss_of_its_peer(flags, is_killed, tmp_path) -> None:
    state = NodeState({RANKS[0]: view(RANKS[0])}, {"serve": serve(record(GroupState.STOPPING, 2, cause=DEATH))})
    hooks = RankHooks(RANKS[0], HookContext(state, None, "n0", None, None))
    hooks.observe_instance(Mock(**{"spec.arguments": ("serve", str(tmp_path), *flags)}))
    await until(hooks._lockstep.done)
    assert hooks.must_kill() is is_killed
