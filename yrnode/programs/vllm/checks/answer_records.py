"""What this node has learned about the answers of its models. It outlasts restarts, upgrades and rollouts: otherwise
a damaged model would calibrate itself, and pass."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from yrnode.policy.ranks.calibration import Calibration
from yrnode.policy.ranks.speed import SpeedHistory
from yrnode.process import json_file
from yrnode.threads import Lane

log = logging.getLogger("yrnode.checks")

ANSWERS_FILE = "answers.json"
MAX_MODELS = 100
PARALLEL_PROBES = 8


class GoodRevision(BaseModel, extra="allow"):
    """What a group had before its rollout. `model`: a key of `SavedAnswers.models`. `template`: a hash of tokens."""

    model: str = ""
    template: str = ""


class SavedAnswers(BaseModel, extra="allow"):
    """`models`: by model and kind of probe. The model that was calibrated last is the last one."""

    models: dict[str, dict[str, Calibration]] = {}
    groups: dict[str, GoodRevision] = {}


class AnswerRecords:
    """`path`: the file, which is read at once. Without one, nothing is saved."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._lane = Lane()
        self._write_failed = False
        self._saved = load_answers(path) if path else SavedAnswers()
        self.next_round_at: defaultdict[str, float] = defaultdict(float)
        """By model: when a rank of this node may continue the calibration."""
        self.slots: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(PARALLEL_PROBES))
        """By group: limits the probes of all its ranks on this node."""
        self.speeds: dict[str, tuple[str, SpeedHistory]] = {}
        """By engine: its command, and how fast it was with that."""

    def get_calibration(self, model: str, kind: str) -> Calibration:
        return self._saved.models.get(model, {}).get(kind, Calibration())

    def save_calibrations(self, model: str, changes: dict[str, Calibration]) -> None:
        if any(self.get_calibration(model, kind) != value for kind, value in changes.items()):
            models = self._saved.models
            models[model] = models.pop(model, {}) | changes
            self._saved.models = dict(list(models.items())[-MAX_MODELS:])
            self._save()

    def get_good(self, group: str) -> GoodRevision:
        return self._saved.groups.get(group) or GoodRevision()

    def save_good(self, group: str, **changes: str) -> None:
        good = self.get_good(group).model_copy(update=changes)
        if good != self.get_good(group):
            self._saved.groups[group] = good
            self._save()

    def _save(self) -> None:
        if self._path is not None:
            self._lane.submit(self._write, self._path, self._saved.model_dump())

    def _write(self, path: Path, content: dict[str, Any]) -> None:
        try:
            json_file.write_json(path, content)
        except OSError as e:
            if not self._write_failed:
                log.warning("cannot save the calibration of rank.answers to %s: %s", path, e.strerror)
            self._write_failed = True


def load_answers(path: Path) -> SavedAnswers:
    """An unreadable file counts as empty, and the calibration begins again."""
    try:
        return SavedAnswers.model_validate(json_file.read_json(path) or {})
    except (json_file.UnreadableFile, ValidationError):
        return SavedAnswers()
