"""What this node knows about the availability: its own journal, and its copy of the shared history."""

from __future__ import annotations

import math
from dataclasses import dataclass

from yrnode.explain.availability.timeline import continue_timeline, limit_timeline, merge_timelines, shift_timeline
from yrnode.model.availability import History, Timeline


@dataclass(frozen=True)
class LocalHistory:
    """`journal`: in monotonic seconds. `epoch_s`: the clock of the history minus the monotonic clock.
    `corrects_from`: on the recorder, where its own part of the history begins."""

    copy: History
    epoch_s: float
    journal: Timeline = ()
    corrects_from: float = math.inf

    def build_timeline(self) -> Timeline:
        own = shift_timeline(self.journal, self.epoch_s)
        return limit_timeline(merge_timelines(continue_timeline(self.copy.intervals, own), own, self.corrects_from))
