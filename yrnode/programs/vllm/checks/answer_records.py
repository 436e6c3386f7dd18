"""What this node has learned about the answers of its models. It outlasts restarts, upgrades and rollouts: otherwise
a damaged model would calibrate itself, and pass."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from yrnode.policy.ranks.calibration import Calibration
from yrnode.policy.ranks.speed import SpeedHistory
from yrnode.store.saved_file import SavedFile

ANSWERS_FILE = "answers.json"
MAX_MODELS = 100


@dataclass(frozen=True)
class GoodRevision:
    """What a group had before its rollout. `model`: a key of `SavedAnswers.models`. `template`: a hash of tokens."""

    model: str = ""
    template: str = ""


@dataclass(frozen=True)
class SavedAnswers:
    """The saved calibration of the probes.

    `models`: by model and kind of probe. The model that was calibrated last is the last one.
    """

    models: dict[str, dict[str, Calibration]] = field(default_factory=dict)
    groups: dict[str, GoodRevision] = field(default_factory=dict)


class AnswerRecords:
    """Keeps the calibration of the probes.

    `path`: the file, which is read at once. Without one, nothing is saved. If it is damaged, the calibration begins
    again.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._file = SavedFile(path, SavedAnswers, "the calibration of rank.answers") if path else None
        self._saved = (self._file and self._file.load()) or SavedAnswers()
        self.next_round_at: defaultdict[str, float] = defaultdict(float)
        """By model: when a rank of this node may continue the calibration."""
        self.speeds: dict[str, tuple[str, SpeedHistory]] = {}
        """By engine: its command, and how fast it was with that."""

    def get_calibration(self, model: str, kind: str) -> Calibration:
        return self._saved.models.get(model, {}).get(kind, Calibration())

    def save_calibrations(self, model: str, changes: dict[str, Calibration]) -> None:
        if any(self.get_calibration(model, kind) != value for kind, value in changes.items()):
            models = dict(self._saved.models)
            models[model] = models.pop(model, {}) | changes
            self._save(replace(self._saved, models=dict(list(models.items())[-MAX_MODELS:])))

    def get_good(self, group: str) -> GoodRevision:
        return self._saved.groups.get(group) or GoodRevision()

    def save_good(self, group: str, **changes: Any) -> None:
        good = replace(self.get_good(group), **changes)
        if good != self.get_good(group):
            self._save(replace(self._saved, groups={**self._saved.groups, group: good}))

    def _save(self, saved: SavedAnswers) -> None:
        self._saved = saved
        if self._file is not None:
            self._file.save(saved)
