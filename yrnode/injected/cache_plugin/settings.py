"""The settings that the daemon writes beside a rank's copy of the cache plug-in."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

PLUGIN = "yrnode_cache"
SETTINGS_FILE = "settings.json"


@dataclass(frozen=True)
class Settings:
    """The keys of `datasystem.breaker`, and the directory of the state files, which each start empties."""

    enabled: bool
    lookup_timeout_s: float
    copy_timeout_s: float
    batch_bytes: int
    directory: str


def read_settings() -> Settings:
    return Settings(**json.loads(Path(__file__).with_name(SETTINGS_FILE).read_text("utf-8")))
