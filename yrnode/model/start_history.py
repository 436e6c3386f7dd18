"""How a host differs from the time when a group or component last started well on it. It is only shown."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from yrnode.model.limits import Text, truncate_fields


@dataclass(frozen=True)
class StartFacts:
    """What a start depends on besides its revision. `fingerprints`: of files and variables, by path or name."""

    boot_id: str
    versions: Mapping[str, str]
    fingerprints: Mapping[str, str]


@dataclass(frozen=True)
class StartHistory:
    """The changes of a host on which a group or component has served with its present settings.

    `compile_dir`: where vLLM keeps its compiled files, if that is known.
    """

    has_rebooted: bool = False
    changes: Text = ""
    compile_dir: Text = ""

    def __post_init__(self) -> None:
        truncate_fields(self, "changes", "compile_dir")


def list_changes(old: StartFacts, new: StartFacts) -> list[str]:
    """List what has changed, such as "vllm 0.32.0 -> 0.33.0" or "/models/a/config.json"."""
    versions = [
        f"{name} {old.versions.get(name, 'none')} -> {new.versions.get(name, 'none')}"
        for name in _list_differing(old.versions, new.versions)
    ]
    return versions + _list_differing(old.fingerprints, new.fingerprints)


def _list_differing(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return [name for name in {**new, **old} if old.get(name) != new.get(name)]
