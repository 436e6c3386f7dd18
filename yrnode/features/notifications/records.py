"""What the senders of notifications share and save. None of it is in etcd, whose failure they also report."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.model.limits import Delay, Name, Text, WallTime


@dataclass(frozen=True)
class Situation:
    """What notifications are about.

    Each change of it is one message. `state`: that of the headline. `actions`: what needs an operator, sorted.
    """

    state: Name = "serving"
    actions: tuple[Text, ...] = ()


ALL_CLEAR = Situation()


@dataclass(frozen=True)
class Delivery:
    """The last message to one receiver. It is recorded before it is sent, because a message without an answer may
    have arrived.

    `node`: of the last attempt. `confirmed_at`: when the receiver last accepted any message. `failed_on`: the node of
    each failed attempt. `error`: of the last one, until a message is accepted. `pause_s`: the receiver's own limit.
    `revision`: the current one at the last attempt.
    """

    situation: Situation = ALL_CLEAR
    previous: Situation = ALL_CLEAR
    is_confirmed: bool = True
    node: Name = ""
    confirmed_at: WallTime = 0.0
    updated_at: WallTime = 0.0
    failed_on: tuple[Name, ...] = ()
    error: Text = ""
    pause_s: Delay = 0.0
    revision: Name = ""


@dataclass(frozen=True)
class SenderTerm:
    """The node that last became the active sender, and the senders that it reached at `updated_at`."""

    node: Name = ""
    reached: tuple[Name, ...] = ()
    updated_at: WallTime = 0.0


@dataclass(frozen=True)
class DeliveryLog:
    """Which notifications were sent.

    Every sender has a copy. `deliveries`: by receiver. `has_served`: the first start of the cluster is over.
    """

    deliveries: Mapping[Name, Delivery] = field(default_factory=dict)
    term: SenderTerm = field(default_factory=SenderTerm)
    has_served: bool = False

    def get_delivery(self, receiver: str) -> Delivery:
        return self.deliveries.get(receiver, Delivery())


@dataclass(frozen=True)
class SenderReport:
    """What a sender publishes to the others.

    `is_candidate`: it may become the active sender. `has_full_view`: it reads etcd, and does not shut down.
    `has_claim`: it is the active sender, or is about to become it.
    """

    cluster: Name
    node: Name
    is_candidate: bool = False
    has_full_view: bool = False
    has_claim: bool = False
    log: DeliveryLog = field(default_factory=DeliveryLog)


@dataclass(frozen=True)
class SenderContact:
    """The last contact with another sender.

    `at`: monotonic seconds of its last report, or of the beginning of the wait for one.
    """

    at: float
    report: SenderReport | None = None


@dataclass(frozen=True)
class NotifyStatus:
    """What the metrics of this node show. `attempts`: of this daemon, by receiver and result."""

    is_active: bool = False
    attempts: Mapping[tuple[str, str], int] = field(default_factory=dict)


@dataclass(frozen=True)
class Notification:
    """One message, before it gets the format of a chat provider. The first line of `text` is the headline."""

    cluster: str
    node: str
    situation: Situation
    previous: Situation
    text: str
    is_test: bool = False
