"""Decide which groups an admitted request may use, and which API key the relay sends to them."""

from __future__ import annotations

import secrets
from collections.abc import Collection
from dataclasses import dataclass, field

from yrnode.relay.key_ring import KeyRing, find_secret
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, ClientKey
from yrnode.relay.protocol.messages import NODE_HEADER

Headers = list[tuple[str, str]]


@dataclass(frozen=True)
class Access:
    """The permissions of one request. It keeps them until its end, also if a rollout removes its key meanwhile.

    With the defaults, it may use every group, and its credentials are passed on unchanged.
    """

    ring: KeyRing = field(default_factory=KeyRing)
    offered_keys: tuple[str, ...] = field(default=(), repr=False)
    groups: Collection[str] = ()
    """The groups to which the request's keys gave access on its arrival."""
    is_restricted: bool = False
    """Whether the request may use only the groups to which its keys give access."""
    key: ClientKey = field(default_factory=ClientKey)

    def may_use(self, group: str) -> bool:
        return not self.is_restricted or self._opens(group)

    def lacks_key(self, groups: Collection[str]) -> bool:
        """Return whether these groups need a key that the request lacks. Only an open endpoint admits it."""
        return bool(self.ring.list_keys(groups)) and not any(map(self._opens, groups))

    def suits_router(self, model: str) -> bool:
        """Return whether the router may get the request: one key must be valid at every rank that it may choose."""
        accepted = self.ring.list_keys(self._select_groups("", model))
        return not accepted or (bool(set.intersection(*accepted)) and not self.ring.has_outdated_router)

    def is_key_changing(self, group: str, model: str) -> bool:
        """Return whether an API key rotation may explain an error of the group. An empty name means the router."""
        if not self._select_groups(group, model):
            return False
        return self.ring.has_just_changed or not (group or self.suits_router(model))

    def authorize(self, headers: Headers, group: str, model: str) -> Headers:
        """Return the client's headers with the API key for the group. An empty name means the router.

        A named key is removed from every header, because some clients send their key in several.
        """
        if key := self._choose_key(group, model):
            return _replace_key(headers, key)
        headers = _omit_secrets(headers)
        others = [key for key in self.offered_keys if NAMED_KEY_PREFIX not in key]
        if others and all(name.lower() != "authorization" for name, _ in headers):
            # The ranks may have a key that yrnode does not know, and they ignore x-api-key.
            return [*headers, ("Authorization", f"Bearer {others[0]}")]
        return headers

    def authorize_prefill(self, decode_headers: Headers, prefill_group: str, decode_group: str) -> Headers:
        """Return the headers for the prefill rank, with prefill's own API key if the client may use decode."""
        accepted = self.ring.list_keys([prefill_group]) if self._opens(decode_group) else []
        return _replace_key(decode_headers, min(accepted[0])) if accepted else decode_headers

    def _choose_key(self, group: str, model: str) -> str | None:
        selected = self._select_groups(group, model)
        accepted = self.ring.list_keys(selected)
        of_router = self.ring.router_key if selected and not group else ""
        # The ranks may have got a further key, or lost their last one, since the router has started.
        if of_router and all(of_router in keys for keys in accepted):
            return of_router
        if not accepted:
            return None
        # Without a common key, each attempt guesses which group the router chooses.
        keys = set.intersection(*accepted) or secrets.choice(accepted)
        return min(keys) if self.key.is_named else find_secret(self.offered_keys, keys) or min(keys)

    def _select_groups(self, group: str, model: str) -> list[str]:
        """Select the groups that an attempt may reach, among those to which the client's keys give access."""
        known = self.ring.groups
        reachable = [group] if group else [name for name in known if model in known[name]["models"]]
        return [name for name in reachable or known if self._opens(name)]

    def _opens(self, group: str) -> bool:
        if group not in self.ring.groups:
            return False
        if self.key.is_named:
            return not self.key.models or self.ring.serves_any(group, self.key.models)
        # A rollout may have added the group while the request has waited.
        return group in self.groups or group in self.ring.find_groups(self.offered_keys)


def _replace_key(headers: Headers, key: str) -> Headers:
    return [*_omit_secrets(headers, "authorization", "x-api-key"), ("Authorization", f"Bearer {key}")]


def _omit_secrets(headers: Headers, *names: str) -> Headers:
    """Omit these headers, the node's secret, and any header with a named key."""
    names += (NODE_HEADER,)
    return [header for header in headers if header[0].lower() not in names and NAMED_KEY_PREFIX not in header[1]]
