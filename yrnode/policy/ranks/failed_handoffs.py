"""Decide what follows from the check `handoff`: a problem, and the failure of a rollout, but never a restart."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.group import Phase
from yrnode.model.message import Message

HANDOFF_CHECK: CheckName = "handoff"
MAX_WAIT_S = 60.0
"""A rollout waits this long for the proof of a ready rank, because its peers may be unable to take part."""


def find_failed_handoff(rank: ComponentView) -> Cause | None:
    result = rank.get_result(HANDOFF_CHECK)
    if "hook_fails" not in result.measurements:
        return None
    message = Message("fails the relay's handoff from prefill to decode", "未能完成中继从 prefill 到 decode 的交接")
    return Cause(Reason.HANDOFF_FAILED, message, result.detail, rank.name, still_answers=True)


def awaits_handoff(rank: ComponentView, facts: Facts) -> bool:
    """Whether a ready rank is about to be tested. It does not wait for a peer that is a later step of the rollout."""
    if "awaits_peer" not in rank.get_result(HANDOFF_CHECK).measurements:
        return False
    layouts = facts.group_layouts
    peers = (name for name in layouts[rank.restart_unit].peers if name in layouts and layouts[name].hands_off)
    phases = {report.phase for name in peers for report in facts.cluster.phase_reports(name).values()}
    return not phases.isdisjoint((Phase.STARTING, Phase.READY)) and facts.now - (rank.ready_at or 0.0) < MAX_WAIT_S
