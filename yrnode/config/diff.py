"""Compare two cluster files key by key. Secrets are redacted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from yrnode.config.cluster import Cluster
from yrnode.config.declarations import walk_keys
from yrnode.model.redaction import Redactor, redact_service
from yrnode.model.revision import ConfigChange, Effect
from yrnode.model.secrets import REDACTED, is_secret_name, redact_argv
from yrnode.model.webhook_secrets import redact_notify

if TYPE_CHECKING:
    from yrnode.interface.revisions import ChangeJson


def diff_clusters(old: Cluster, new: Cluster) -> list[ConfigChange]:
    """List the changes in the order of the file's keys. A key that is left out has its default."""
    effects = {".".join(key.path): key.declared.effect for key in walk_keys(new)}
    changes = diff_settings(old.model_dump(mode="json"), new.model_dump(mode="json"))
    changes += _compare_default_flags(old, new)
    return [replace(change, effect=_find_effect(change.key, effects)) for change in changes]


def _compare_default_flags(old: Cluster, new: Cluster) -> Iterator[ConfigChange]:
    """Yield the one difference between two readings that no value shows (`Group.overrides_config_file`)."""
    for name, group in new.groups.items():
        before = old.groups.get(name)
        if before and before.has_config_file and group.has_config_file:
            was, now = (None if g.overrides_config_file else "left to its config file" for g in (before, group))
            yield from _compare(f"default flags of {name}", was, now, is_secret=False)


def _find_effect(key: str, effects: Mapping[str, Effect | None]) -> Effect | None:
    """Return the effect of the key, or of the nearest one above it."""
    while key and not effects.get(key):
        key = key.rpartition(".")[0]
    return effects.get(key)


def diff_settings(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[ConfigChange]:
    return list(_compare("", old, new, is_secret=False))


def _compare(key: str, old: Any, new: Any, *, is_secret: bool) -> Iterator[ConfigChange]:
    if old == new:
        return
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in map(str, dict.fromkeys((*old, *new))):
            path = f"{key}.{name}" if key else name
            # The name of a service is arbitrary.
            names_secret = is_secret_name(name) and path.rpartition(".")[0] != "services"
            yield from _compare(path, old.get(name), new.get(name), is_secret=is_secret or names_secret)
        return
    if key.partition(".")[0] in ("services", "env_from"):
        old = redact_service(old, key.rpartition(".")[2])
        new = redact_service(new, key.rpartition(".")[2])
    if key.partition(".")[0] == "notify":
        old = redact_notify(old, key)
        new = redact_notify(new, key)
    yield ConfigChange(key, _redact(old, is_secret), _redact(new, is_secret))


def _redact(value: Any, is_secret: bool) -> Any:
    if value is None:
        return None
    if isinstance(value, Mapping):
        return {name: _redact(part, is_secret or is_secret_name(str(name))) for name, part in value.items()}
    if is_secret:
        return REDACTED
    if isinstance(value, str):
        return Redactor()(value)
    if not isinstance(value, Sequence):
        return value
    is_command = all(isinstance(word, str) for word in value)
    return redact_argv(redact_service(value)) if is_command else [_redact(item, False) for item in value]


def format_config_change(change: ConfigChange) -> ChangeJson:
    return {"key": change.key, "old_value": change.old_value, "new_value": change.new_value}
