"""The API keys of the groups, also while a rollout rotates them.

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
from collections.abc import Collection, Iterable, Mapping, Sequence

from yrnode.injected.middleware.cache_salts import derive_cache_id
from yrnode.relay.protocol.client_key import ClientKey, hash_key, name_file_key
from yrnode.relay.protocol.messages import ANY_MODEL, NO_KEY, AccessRules, GroupKeys
from yrnode.util.loop_monitor import get_running_time

CHANGE_WINDOW_S = 10.0
"""How long after a change of the keys a request may still reach a rank or a router with the previous key."""
_ANONYMOUS = ClientKey()


class KeyRing:
    def __init__(self) -> None:
        self.groups: Mapping[str, GroupKeys] = {}
        """The keys of all groups but those for prefill. Only these keys admit clients."""
        self.request_names: Mapping[str, Sequence[str]] = {}
        """The model names of each group, with its adapters."""
        self._with_prefill: Mapping[str, GroupKeys] = {}
        self._file_keys: dict[str, ClientKey] = {}
        """The keys of `groups`, by their hash."""
        self.has_outdated_router = False
        self.router_key = ""
        self.shares_cache = False
        self._changed_at = -math.inf

    def update(self, rules: AccessRules) -> None:
        known = self._with_prefill
        reported = rules["prefill_groups"] | rules["groups"]
        groups = {name: _keep_running_keys(known.get(name, new), new) for name, new in reported.items()}
        has_new_keys = any(known.get(name, new)["keys"] != new["keys"] for name, new in groups.items())
        router = rules["has_outdated_router"], rules.get("router_key", "")
        if has_new_keys or router != (self.has_outdated_router, self.router_key):
            self._changed_at = get_running_time()
        self._with_prefill = groups
        answering = {name: groups[name] for name in rules["groups"]}
        if answering != self.groups:
            self.groups = answering
            self._file_keys = _identify_keys(answering.values())
        self.has_outdated_router, self.router_key = router
        self.shares_cache = rules["shares_cache"]

    @property
    def has_just_changed(self) -> bool:
        return get_running_time() - self._changed_at < CHANGE_WINDOW_S

    def find_groups(self, offered: Collection[str]) -> set[str]:
        """Find the groups to which the offered keys give access.

        That includes replicas whose keys differ only because their rollout is not complete.
        """
        kinds = {name: (tuple(group["models"]), tuple(group["next_keys"])) for name, group in self.groups.items()}
        opened = {
            kinds[name]
            for name, group in self.groups.items()
            if NO_KEY in group["keys"] or find_secret(offered, (*group["keys"], *group["next_keys"]))
        }
        return {name for name, kind in kinds.items() if kind in opened}

    def serves_any(self, group: str, models: Collection[str]) -> bool:
        return any(name in models or name == ANY_MODEL for name in self.request_names.get(group, ()))

    def identify(self, offered: Iterable[str]) -> ClientKey:
        """Return the first of the offered keys that is valid. The time of a lookup by hash reveals no key."""
        for key in offered:
            if found := self._file_keys.get(hash_key(key)):
                return found
        return _ANONYMOUS

    def list_keys(self, groups: Iterable[str]) -> list[set[str]]:
        """List the accepted keys of each group that needs one."""
        accepted = (self._with_prefill[name]["keys"] for name in groups if name in self._with_prefill)
        return [set(keys) for keys in accepted if NO_KEY not in keys]


def find_secret(offered: Iterable[str], valid: Collection[str]) -> str | None:
    """Return the first offered secret that is valid, or None. The comparison takes constant time."""
    for text in offered:
        if any(hmac.compare_digest(_encode(text), _encode(secret)) for secret in valid):
            return text
    return None


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _identify_keys(groups: Collection[GroupKeys]) -> dict[str, ClientKey]:
    """Describe the keys in the order of the cluster file, by their hash. Those that a rollout will remove come last.

    Only the keys of a group with a list get a cache of their own. The two keys of a rotation are not a list.
    """
    with_list = (group for group in groups if len(group["keys"]) > 1 or len(group["next_keys"]) > 1)
    listed = {key for group in with_list for key in (*group["keys"], *group["next_keys"])}
    current = (key for group in groups for key in group["next_keys"])
    running = (key for group in groups for key in group["keys"])
    keys = dict.fromkeys(key for key in (*current, *running) if key != NO_KEY)
    return {
        hash_key(key): ClientKey(name_file_key(key), derive_cache_id(key) if key in listed else "", position)
        for position, key in enumerate(keys, 1)
    }


def _keep_running_keys(known: GroupKeys, reported: GroupKeys) -> GroupKeys:
    """Merge the reported keys of a group with the known ones, which stay valid until its ranks restart.

    A new daemon may read an edited script of `env_from`, while running ranks keep the key of their start.
    """
    if not reported["generation"]:
        return known if known["generation"] else reported
    if known["generation"] != reported["generation"]:
        return reported
    return {**reported, "keys": known["keys"]}
