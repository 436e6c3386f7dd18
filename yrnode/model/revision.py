"""Revisions of the cluster file, and which one a target runs. Targets are described in `rollout_target.py`.

People read a revision's number, and code compares its ID: after etcd has lost data, a number can be given twice.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from yrnode.model.flag_check import FlagCheck
from yrnode.model.formats import OpenEnum
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import Count, Name, Text, WallTime, truncate_fields
from yrnode.model.message import Message

FIRST_READING = "0.1.0"
SECOND_READING = "0.2.0"
THIRD_READING = "0.3.0"
RELAY_READING = "0.7.0"
"""The reading of a text whose router gets a relay that the text does not name. It includes the other ones.
With an earlier one, the router has run without a relay, and gets one that leaves its endpoint open."""
READINGS = (FIRST_READING, SECOND_READING, THIRD_READING, RELAY_READING)
"""The rules by which a text becomes values, oldest first. Each is named after the release that introduced it."""
_APPLIED_ID = r"([1-9][0-9]{0,8})-(?:[0-9a-f]{8}-)?[0-9a-f]{8}"
_ID = re.compile(rf"{_APPLIED_ID}(?:\+{_APPLIED_ID})?")


@dataclass(frozen=True)
class Revision:
    """The text of a cluster file. `scripts_changed_in`: the last revision with an edited script of `env_from`.
    `replacements`: how many replacements of nodes the text includes.
    `reading`: the first one that gives the text the meaning with which it was applied (`config/readings.py`).
    `guards_entry`: the default of `router.guard` for this text. It is true for new text.
    `hash_seeds`: by group, the `PYTHONHASHSEED` that `apply` has chosen, unless it is 0.
    `is_secured`: the cluster has certificates for etcd and keys for the worker by default. It is true in the first
    revision of a cluster that 0.7.0 or later creates, or from `--secure` on. Every later revision inherits it.
    `is_filtered`: `network.filter` is true by default. That holds in a cluster that 0.8.0 or later creates, and from
    the first revision with the filter on.
    `generated_key`: the API key of the ranks that have none. A first start generates it, or `apply` for a cluster
    with named keys. Every later revision inherits it too.
    `key_digests`: by group, the digest of its API keys, which is empty if it has none. A node adds the groups whose
    keys `apply` did not know. It is None in a revision of 0.7.0 or earlier that this node has not loaded yet.
    `replaced_keys`: for the groups that have got other keys, the digest of their first ones.
    `keys_from`: the ID of the revision whose keys it has. Only `take_keys` sets it. Such a one is never stored."""

    number: Count
    text: str
    applied_by: Text = ""
    applied_at: WallTime = 0.0
    scripts_changed_in: Count = 0
    replacements: Count = 0
    reading: Name = FIRST_READING
    guards_entry: bool = False
    hash_seeds: Mapping[Name, Count] = field(default_factory=dict, hash=False)
    is_secured: bool = False
    is_filtered: bool = False
    generated_key: Name = field(default="", repr=False)
    key_digests: Mapping[Name, Name] | None = field(default=None, hash=False)
    replaced_keys: Mapping[Name, Name] = field(default_factory=dict, hash=False)
    keys_from: Name = ""

    @property
    def id(self) -> str:
        """The revision's ID, such as `7-3fa9c1d2`.

        It covers the reading, the seeds and the generated key, so all nodes render the same commands for it. The last
        two add a part in the middle, so the end still identifies the text.
        """
        seeds = json.dumps(sorted(self.hash_seeds.items())) if self.hash_seeds else ""
        middle = f"{hash_text(seeds + self.generated_key)}-" if seeds or self.generated_key else ""
        applied = f"{self.number}-{middle}{hash_text(self.text, self.reading)}"
        return join_ids(applied, self.keys_from) if self.keys_from else applied

    def take_keys(self, failed: Revision) -> Revision:
        """Return the revision with the API keys of a failed one. A group that has none there keeps its own."""
        own = self.key_digests or {}
        taken = {name: digest for name, digest in (failed.key_digests or {}).items() if digest}
        replaced = {name: own.get(name, "") for name, digest in taken.items() if digest != own.get(name)}
        replaced |= {**self.replaced_keys, **failed.replaced_keys}
        return replace(self, key_digests={**own, **taken}, replaced_keys=replaced, keys_from=failed.id)

    def add_key_digests(self, digests: Mapping[str, str] | None) -> Revision:
        """Return the revision with the digests of the groups for which it knows no key yet."""
        if not digests:
            return self
        with_key = {name: digest for name, digest in (self.key_digests or {}).items() if digest}
        return replace(self, key_digests={**(self.key_digests or {}), **digests, **with_key})


def join_ids(settings: str, keys: str) -> str:
    """Return the ID of the revision that has the settings of one revision and the API keys of another."""
    return f"{split_id(settings)[0]}+{split_id(keys)[-1]}"


def split_id(revision: str) -> list[str]:
    """Return the IDs of the applied revisions that make up this one: that of its settings, then that of its keys."""
    return revision.split("+")


def hash_text(text: str, reading: str = FIRST_READING) -> str:
    """Hash a text together with a mark of its reading. The marks never change, because stored IDs have them."""
    marks = {FIRST_READING: "", SECOND_READING: f"{SECOND_READING}\0"}
    marked = marks.get(reading, f"reading {reading}\0") + text
    return hashlib.sha256(marked.encode(errors="surrogatepass")).hexdigest()[:8]


def list_hashes(text: str) -> tuple[str, ...]:
    """Return the ends that the ID of a revision with this text can have."""
    return tuple(hash_text(text, reading) for reading in READINGS)


def find_reading(text: str, revision: str) -> str | None:
    """Return the reading of the revision with this ID, or None if it has another text."""
    return next((reading for reading in READINGS if revision.endswith(hash_text(text, reading))), None)


def get_number(revision: str) -> int:
    """Return the number in an ID, or 0 if it is none."""
    found = _ID.fullmatch(revision)
    return int(found[1]) if found else 0


def name_revision(revision: str) -> str:
    return Message("revision {}", "修订版本 {}", get_number(revision))


@dataclass(frozen=True)
class CurrentRevision:
    """The key in etcd that makes a revision the current one."""

    id: Name
    applied_by: Text = ""
    applied_at: WallTime = 0.0
    mod_revision: int = 0
    guards_entry: bool = False
    """A copy for the nodes that take the revision's text from their own file."""
    hash_seeds: Mapping[Name, Count] = field(default_factory=dict, hash=False)
    """A copy for the same nodes."""
    is_secured: bool = False
    """A copy for the same nodes."""
    is_filtered: bool = False
    """A copy for the same nodes."""
    key_digests: Mapping[Name, Name] = field(default_factory=dict, hash=False)
    """A copy for the same nodes."""
    generated_key: Name = field(default="", repr=False)
    """A copy for the same nodes, only if etcd does not get the text because of another secret in it."""


class Effect(Enum):
    """When the change of a key takes effect, if not with a rollout."""

    NOW = auto()
    DAEMON_RESTART = auto()
    CLUSTER_STOP = auto()
    """Running processes hold its value."""
    NEVER = auto()
    """With another value, it is another cluster."""
    CUSTOM = auto()
    """The code that reads it has the rule. Only with this effect does an earlier revision keep its own value."""


@dataclass(frozen=True)
class ConfigChange:
    """The change of one key between two revisions.

    `key` as in the file, such as groups.serve.args.dtype. The values are redacted JSON, None if not set.
    """

    key: str
    old_value: Any
    new_value: Any
    effect: Effect | None = None


@dataclass(frozen=True)
class RolloutRequest:
    """An operator's request that a target runs `revision`. It is carried out once, if `attempt` is higher than the
    target's.

    `joined_groups`: change in the same transaction. `node`: the only one that changes. `is_start`: from
    `yrnode start`. `avoids_outage`: valid only while another group serves. `withdrawn`: why `attempt` was set back.
    """

    revision: Name
    attempt: Count
    joined_groups: tuple[Name, ...] = ()
    node: Name = ""
    is_start: bool = False
    avoids_outage: bool = False
    withdrawn: Text = ""


@dataclass(frozen=True)
class RolloutState:
    """The revision that a target runs, also after a fault.

    `attempt`: of the last request that was carried out. `good`: the revision to roll back to. `follows_current`:
    the group is new or was stopped, and takes the current revision until it starts. `returned_from`, `return_reason`:
    the revision of the last rollout, if it has failed. `has_served`: the target has been ready with a revision that
    is not the good one yet.
    """

    revision: Name = ""
    attempt: Count = 0
    good: Name = ""
    follows_current: bool = False
    returned_from: Name = ""
    return_reason: Text = ""
    has_served: bool = False

    def __post_init__(self) -> None:
        truncate_fields(self, "return_reason")

    @property
    def may_return(self) -> bool:
        return self.good not in ("", self.revision)

    @property
    def last_served(self) -> str:
        """The revision to which the next rollout rolls back if it fails."""
        return self.revision if self.has_served else self.good

    def roll_out(self, request: RolloutRequest) -> RolloutState:
        return RolloutState(request.revision, request.attempt, self.last_served, request.is_start)

    def return_to_good(self, reason: str) -> RolloutState:
        if not self.may_return:
            return self
        state = replace(self, revision=self.good, follows_current=False, has_served=False)
        return replace(state, returned_from=self.revision, return_reason=reason)


@dataclass(frozen=True)
class RevisionCheck:
    """A node's result for one revision. It has accepted the revision unless there is a `problem`.

    `flags`: by group, on the node of rank 0. `is_unusable`: the node cannot even try to start from it.
    `weights_changed_at`: for the groups of `flags` that get another model, when a file of it was last changed.
    """

    revision: Name = ""
    problem: Text = ""
    flags: Mapping[Name, FlagCheck] = field(default_factory=dict)
    is_unusable: bool = False
    weights_changed_at: Mapping[Name, WallTime] = field(default_factory=dict)

    def __post_init__(self) -> None:
        truncate_fields(self, "problem")

    @property
    def has_findings(self) -> bool:
        return bool(self.problem or self.flags)


@dataclass(frozen=True)
class ComponentRollout:
    """A target that is no group, on one node. `state`: `stopping` until its process has the revision.

    `lends_port`: its relay can be replaced without a stop.
    """

    rollout: RolloutState
    state: ComponentState
    should_run: bool = True
    lends_port: bool = False


class ImageStage(OpenEnum):
    """Which image a node has while `yrnode deploy` gives its replica another one."""

    FINAL = "final"  # the announced one, or none is announced
    OLD = "old"  # the one from before the change
    INTERIM = "interim"  # that of an earlier, interrupted run


@dataclass(frozen=True)
class RevisionReport:
    """What a node publishes about revisions.

    `current`: empty while it knows only its own file. `has_unapplied_file`: that file equals no revision. `start_s`:
    how long a start typically takes, for the groups whose first node it is. `replacements`: how many it follows.
    `image`, `image_id`: of its container, if known. `rollback_weights_changed_at`: for the groups whose first node
    it is and whose rollback would return to other blocks, when a file of that model was last changed.
    `used_weights_changed_at`: the same for the model that a user of the cache runs, or ran before its stop.
    """

    current: Name = ""
    check: RevisionCheck = field(default_factory=RevisionCheck)
    has_unapplied_file: bool = False
    components: Mapping[Name, ComponentRollout] = field(default_factory=dict)
    start_s: Mapping[Name, Count] = field(default_factory=dict)
    replacements: Count = 0
    image: Text = ""
    image_id: Text = ""
    rollback_weights_changed_at: Mapping[Name, WallTime] = field(default_factory=dict)
    used_weights_changed_at: Mapping[Name, WallTime] = field(default_factory=dict)
    image_stage: ImageStage = ImageStage.FINAL
    replaced_mounts: Text = ""
    """The paths at which its container still has files that the host has replaced."""
    source_keys: Mapping[Name, Name] = field(default_factory=dict)
    """For the groups whose API keys it needs: the digest of those that the sources of `current` give there now."""

    def __post_init__(self) -> None:
        truncate_fields(self, "image", "image_id", "replaced_mounts")
