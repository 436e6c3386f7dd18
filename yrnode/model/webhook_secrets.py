"""Find the secrets below the key `notify` of a cluster file, which may be invalid. A whole URL is one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from yrnode.model.secrets import REDACTED

WEBHOOK_URL = re.compile(
    r"(/open-apis/bot/v2/hook/|/robot/send\?access_token=|/webhook/send\?key=|hooks\.slack\.com/\w+/)[\w/-]{8,}"
)
"""Matches the URLs of the known chat providers. The group is the part before the secret."""


def redact_notify(data: Any, key: str = "notify", found: dict[str, str] | None = None) -> Any:
    """Redact the value of `key`, which is `notify` or a key below it. `found` receives the secrets, by key."""
    found = {} if found is None else found
    if isinstance(data, Mapping):
        return {name: redact_notify(value, f"{key}.{name}", found) for name, value in data.items()}
    if isinstance(data, list | tuple):
        return [redact_notify(value, f"{key}[{at}]", found) for at, value in enumerate(data)]
    if not isinstance(data, str):
        return data
    # A proxy is only a secret with its password.
    is_secret = "@" in data if key == "notify.proxy" else "://" in data or key.endswith((".url", ".secret"))
    if is_secret:
        found[key] = data
    return REDACTED if is_secret else data


def find_notify_secrets(data: Any) -> dict[str, str]:
    """Return the secrets below `notify`, by key, such as `notify.receivers.ops.url`."""
    found: dict[str, str] = {}
    redact_notify(data, found=found)
    return found
