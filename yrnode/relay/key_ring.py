"""The API keys of the groups, also during their rollout.

Example: the replicas blue and green change from key A to key B. The relay sends each rank the key that it accepts.

    step                blue   green   clients may send
    before              A      A       A
    yrnode apply        A      A       A or B
    rollout of blue     B      A       A or B
    rollout of green    B      B       B
"""

from __future__ import annotations

import hmac
import math
import time
from collections.abc import Collection, Iterable, Mapping

from yrnode.relay.messages import NO_KEY, AccessRules, GroupKeys

CHANGE_WINDOW_S = 10.0
"""A rank or a router with the previous key may still get requests for a moment after its rollout has begun."""
ModelNames = frozenset[str]
"""All names of one model."""


class KeyRing:
    def __init__(self) -> None:
        self.groups: Mapping[str, GroupKeys] = {}
        self.has_outdated_router = False
        self._changed_at = -math.inf

    def update(self, rules: AccessRules) -> None:
        groups = {name: _keep_running_keys(self.groups.get(name, new), new) for name, new in rules["groups"].items()}
        has_new_keys = any(self.groups.get(name, new)["keys"] != new["keys"] for name, new in groups.items())
        if has_new_keys or self.has_outdated_router != rules["has_outdated_router"]:
            self._changed_at = time.monotonic()
        self.groups = groups
        self.has_outdated_router = rules["has_outdated_router"]

    @property
    def has_just_changed(self) -> bool:
        return time.monotonic() - self._changed_at < CHANGE_WINDOW_S

    def find_models(self, offered: Collection[str]) -> set[ModelNames]:
        """Find the models that a client with these keys may use."""
        return {
            frozenset(group["models"])
            for group in self.groups.values()
            if NO_KEY in group["keys"] or find_secret(offered, (*group["keys"], *group["next_keys"]))
        }

    def list_keys(self, groups: Iterable[str]) -> list[set[str]]:
        """List the accepted keys of each group that needs one."""
        accepted = (self.groups[name]["keys"] for name in groups)
        return [set(keys) for keys in accepted if NO_KEY not in keys]


def find_secret(offered: Iterable[str], valid: Collection[str]) -> str | None:
    """Return the first offered text that is valid. The duration of a comparison does not reveal a part of it."""
    for text in offered:
        if any(hmac.compare_digest(_encode(text), _encode(secret)) for secret in valid):
            return text
    return None


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _keep_running_keys(known: GroupKeys, reported: GroupKeys) -> GroupKeys:
    """A new daemon reads an edited script of `env_from`, while running ranks keep the key of their start."""
    if not reported["generation"]:
        return known if known["generation"] else reported
    if known["generation"] != reported["generation"]:
        return reported
    added = [key for key in reported["keys"] if key not in (NO_KEY, *known["keys"])]
    return {**reported, "keys": known["keys"] + added}
