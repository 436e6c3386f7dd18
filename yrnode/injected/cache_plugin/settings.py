"""What the daemon passes to the copy of this folder in a rank's working directory."""

from __future__ import annotations

import json
from collections.abc import Sequence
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
    block_digest: str = ""
    """Of the settings that determine the rank's blocks. Empty if it neither reads nor writes any."""
    file_digest: str = ""
    """The same for vLLM's own configuration file, as it is at the rank's start."""
    adapters: Sequence[str] = ()
    """The paths of its LoRA adapters."""


def read_settings() -> Settings:
    return Settings(**json.loads(Path(__file__).with_name(SETTINGS_FILE).read_text("utf-8")))
