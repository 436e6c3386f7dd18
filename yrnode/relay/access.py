"""Which groups an admitted request may use, and which API key is sent with it."""

from __future__ import annotations

import secrets
from collections.abc import Collection
from dataclasses import dataclass, field

from yrnode.relay.key_ring import KeyRing, find_secret
from yrnode.relay.protocol.messages import NODE_HEADER

Headers = list[tuple[str, str]]


@dataclass(frozen=True)
class Access:
    """The rights of one request. It keeps them until its end, also if a rollout removes its key meanwhile.

    With the defaults, it may use every group, and its credentials are passed on unchanged.
    """

    ring: KeyRing = field(default_factory=KeyRing)
    offered_keys: tuple[str, ...] = field(default=(), repr=False)
    groups: Collection[str] = ()
    """The groups that its keys have opened on arrival."""
    is_restricted: bool = False
    """It may reach no other group."""

    def may_use(self, group: str) -> bool:
        return not self.is_restricted or self._opens(group)

    def suits_router(self, model: str) -> bool:
        """Whether the key that the router passes on is accepted by every rank that it may choose."""
        accepted = self.ring.list_keys(self._select_groups("", model))
        return not accepted or (bool(set.intersection(*accepted)) and not self.ring.has_outdated_router)

    def is_key_changing(self, group: str, model: str) -> bool:
        """Whether the rollout of a key explains an error of this group, or of the router for an empty name."""
        if not self._select_groups(group, model):
            return False
        return self.ring.has_just_changed or not (group or self.suits_router(model))

    def authorize(self, headers: Headers, group: str, model: str) -> Headers:
        """Return the client's headers with the credentials for this group, or for the router for an empty name."""
        headers = _omit(headers, NODE_HEADER)
        if key := self._choose_key(group, model):
            return _replace_key(headers, key)
        if self.offered_keys and all(name.lower() != "authorization" for name, _ in headers):
            # The ranks may have a key that yrnode does not know, and they ignore x-api-key.
            return [*headers, ("Authorization", f"Bearer {self.offered_keys[0]}")]
        return headers

    def authorize_prefill(self, decode_headers: Headers, prefill_group: str, decode_group: str) -> Headers:
        """Prefill may have a key of its own. It is sent for every client that may use decode."""
        accepted = self.ring.list_keys([prefill_group]) if self._opens(decode_group) else []
        return _replace_key(decode_headers, min(accepted[0])) if accepted else decode_headers

    def _choose_key(self, group: str, model: str) -> str | None:
        accepted = self.ring.list_keys(self._select_groups(group, model))
        if not accepted:
            return None
        # Without a common key, each attempt guesses which group the router chooses.
        keys = set.intersection(*accepted) or secrets.choice(accepted)
        return find_secret(self.offered_keys, keys) or min(keys)

    def _select_groups(self, group: str, model: str) -> list[str]:
        """Select the groups that an attempt may reach, among those that the client's keys have opened."""
        known = self.ring.groups
        reachable = [group] if group else [name for name in known if model in known[name]["models"]]
        return [name for name in reachable or known if self._opens(name)]

    def _opens(self, group: str) -> bool:
        if group not in self.ring.groups:
            return False
        # A rollout may have added the group while the request has waited.
        return group in self.groups or group in self.ring.find_groups(self.offered_keys)


def _replace_key(headers: Headers, key: str) -> Headers:
    return [*_omit(headers, "authorization", "x-api-key"), ("Authorization", f"Bearer {key}")]


def _omit(headers: Headers, *names: str) -> Headers:
    return [(name, value) for name, value in headers if name.lower() not in names]
