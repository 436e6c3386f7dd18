"""This node's etcd member before it starts: what `policy/components/etcd_member.py` reads and decides."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from yrnode.model.cause import Cause
from yrnode.model.limits import Id, Name

PeerUrls = Mapping[str, str]
"""The peer URL of each node of `etcd.nodes`."""

LASTING_REJECTION_S = 15.0
"""After this time, a rejection between members is a problem. Stopping or replacing one causes a short one."""


class EtcdDataState(str, Enum):
    """The contents of this node's data directory. etcd itself only reads the write-ahead log."""

    COMPLETE = "complete"
    INCOMPLETE = "incomplete"  # files of a member without its log
    UNUSED = "unused"  # a log without the member list, with which etcd would wait for a leader forever
    NONE = "none"


class PeerPortStatus(str, Enum):
    """What the peer port of another node reports."""

    UNREACHABLE = "unreachable"
    NEW = "new"  # the node never had a member, or its member waits for the cluster's first quorum
    ESTABLISHED = "established"  # the node has, or had, a member of a cluster that has had a quorum


class MembershipNotice(str, Enum):
    """What a node reports on its peer port while its etcd does not run."""

    NEW = "new"  # it never had a member
    ESTABLISHED = "established"  # it had one, so a cluster exists


@dataclass(frozen=True)
class EtcdMemberEntry:
    """One entry of etcd's member list. `started`: the member has published its client URLs."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    started: bool
    is_learner: bool = False

    @property
    def label(self) -> str:
        return self.name or f"{self.id:x}"

    def find_node(self, peer_urls: PeerUrls) -> str:
        """Return its node, or an empty string if `etcd.nodes` does not have it. It has no name before its start."""
        by_name = self.name if self.name in peer_urls else ""
        return next((node for node, url in peer_urls.items() if url in self.peer_urls), by_name)


@dataclass(frozen=True)
class SavedMembership:
    """The cluster in which this node's member was last ready, saved outside the data directory.

    `cluster_id` and `member_id` are etcd's own numbers, 0 if they are not known.
    """

    cluster_id: Id = 0
    member_id: Id = 0
    etcd_data_id: Name = ""
    etcd_version: Name = ""


@dataclass(frozen=True)
class ActiveEtcdCluster:
    """A cluster with a quorum, reached through `node`. `etcd_data_id` is empty if yrnode has written nothing to
    it."""

    node: str
    cluster_id: int
    etcd_data_id: str
    members: tuple[EtcdMemberEntry, ...]


@dataclass(frozen=True)
class EtcdMemberView:
    """What the next step is decided on.

    `peer_urls`: of all nodes in the cluster file, this one included. `saved_membership`: None if this node never had
    a ready member. `data_identity`: the cluster and member IDs in the data, 0 if there are none.
    `removed_from_cluster`: etcd or the other members reported that the cluster does not have this member.
    `peer_port_statuses`, `unreachable_for_s`: by other node, as seen during this start. `added_member_id`: the entry
    that this node has just added. `advice`: what an operator can do if no node has the data any more.
    `has_current_revision`: `peer_urls` are not outdated. `responding_members`: by ID, those that run although
    `peer_urls` does not have them.
    """

    node_name: str
    peer_urls: PeerUrls
    data_state: EtcdDataState
    saved_membership: SavedMembership | None = None
    data_identity: tuple[int, int] = (0, 0)
    removed_from_cluster: bool = False
    peer_port_statuses: Mapping[str, PeerPortStatus] = field(default_factory=dict)
    unreachable_for_s: Mapping[str, float] = field(default_factory=dict)
    active_cluster: ActiveEtcdCluster | None = None
    added_member_id: int = 0
    advice: str = ""
    has_current_revision: bool = True
    responding_members: frozenset[int] = frozenset()

    @property
    def peer_url(self) -> str:
        return self.peer_urls[self.node_name]


class EtcdMemberOperation(str, Enum):
    START = "start"  # with the existing data
    CREATE_CLUSTER = "create-cluster"  # first start of a new cluster
    JOIN_CLUSTER = "join-cluster"  # with an entry in the member list that has never started
    SET_DATA_ASIDE = "set-data-aside"  # rename the data directory
    REMOVE_MEMBER = "remove-member"  # this node's old entry in the member list, or that of a former node
    ADD_MEMBER = "add-member"  # a new entry for this node, as a learner
    PROMOTE_MEMBER = "promote-member"  # give this node's learner a vote
    UPDATE_MEMBER = "update-member"  # correct the peer URL of this node's entry
    WAIT = "wait"


@dataclass(frozen=True)
class EtcdMemberStep:
    """The next step towards the start of this node's member.

    `member_id`: the entry to change. `members`: the whole member list, for joining.
    """

    operation: EtcdMemberOperation
    cause: Cause
    member_id: int = 0
    members: tuple[EtcdMemberEntry, ...] = ()


@dataclass(frozen=True)
class EtcdSearch:
    """What this node has found at etcd's port on the other nodes."""

    lost_members: tuple[str, ...] = ()
    """The members whose machines do not respond, while the other members have no quorum."""
    successor: str = ""
    """A node with an etcd that has a later `revision` than this node, or the same one and more `replacements`."""
    revision: str = ""
    replacements: int = 0
    is_followed: bool = False
