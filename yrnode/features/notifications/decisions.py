"""Decide which node sends notifications, and when a message is due.

The senders exchange reports directly, and each computes the same choice from them. The chosen one publishes a claim,
and sends once no other one has a claim.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from yrnode.features.notifications.records import (
    Delivery,
    DeliveryLog,
    SenderContact,
    SenderReport,
    SenderTerm,
    Situation,
)
from yrnode.model.limits import END

SILENT_AFTER_S = 5.0
"""A sender without a report for this long counts as dead."""
CLAIM_S = 0.5
"""A claim reaches the other senders within this time."""
MIN_INTERVAL_S = 4.0
"""Between two requests to a receiver. DingTalk and WeCom, the strictest services, accept 20 a minute."""
MAX_RETRY_DELAY_S = 600.0
MAX_ATTEMPTS = 30
"""The attempts for one message, which take nearly four hours."""
_TIME_STEP_S = 0.001


def merge_logs(own: DeliveryLog, other: DeliveryLog, receivers: Collection[str]) -> DeliveryLog:
    """Return the later entries of both. Attempts of a node that was cut off do not replace an accepted message."""
    deliveries = {
        name: max(own.get_delivery(name), other.get_delivery(name), key=_get_order)
        for name in {**own.deliveries, **other.deliveries}
        if name in receivers
    }
    term = max(own.term, other.term, key=lambda term: (term.updated_at, term.node))
    return replace(own, deliveries=deliveries, term=term, has_served=own.has_served or other.has_served)


def _get_order(delivery: Delivery) -> tuple[float, float, str]:
    return delivery.confirmed_at, delivery.updated_at, delivery.node


def _advance(previous: float, wall: float) -> float:
    """Return a time after `previous`.

    An entry must replace the one that it follows, also if that came from a clock that is ahead.
    """
    return min(max(wall, previous + _TIME_STEP_S), END - 1)


def list_live_reports(contacts: Mapping[str, SenderContact], now: float) -> list[SenderReport]:
    return [contact.report for contact in contacts.values() if contact.report and not is_silent(contact, now)]


def is_silent(contact: SenderContact, now: float) -> bool:
    return now - contact.at >= SILENT_AFTER_S


def may_take_over(reached: Collection[str], senders: Collection[str], term: SenderTerm) -> bool:
    """Whether a node that reaches these senders, itself included, may send.

    They must include the last active sender, or half of those that it reached. So at most two parts of a divided
    network send, and the last of several nodes that die one after another still does.
    """
    electors = set(term.reached) & set(senders) or set(senders)
    last = term.node if term.node in senders else min(senders)
    return last in reached or 2 * len(electors & set(reached)) >= len(electors)


def choose_sender(reports: Iterable[SenderReport], log: DeliveryLog) -> str:
    """Return the active sender, or an empty string. Another node may have a better view, or a working uplink.

    The name decides last, because nodes with different revisions may have the senders in different orders.
    """
    failures = [node for delivery in log.deliveries.values() for node in delivery.failed_on]

    def get_rank(report: SenderReport) -> tuple[bool, int, bool, str]:
        node = report.node
        return not report.has_full_view, failures.count(node), node != log.term.node, node

    best = min((report for report in reports if report.is_candidate), key=get_rank, default=None)
    return best.node if best else ""


def is_claim_accepted(claimed_at: float, contacts: Mapping[str, SenderContact], now: float) -> bool:
    """Whether each other sender is dead, or has had no claim since this one's arrived. Its report then includes all
    that it has sent."""
    return all(
        is_silent(contact, now)
        or (contact.report is not None and not contact.report.has_claim and contact.at >= claimed_at + CLAIM_S)
        for contact in contacts.values()
    )


def renew_term(term: SenderTerm, node: str, reached: Collection[str], wall: float) -> SenderTerm:
    if (term.node, set(term.reached)) == (node, set(reached)):
        return term
    return SenderTerm(node, tuple(sorted(reached)), _advance(term.updated_at, wall))


def is_due(delivery: Delivery, situation: Situation, revision: str, unchanged_s: float) -> bool:
    """Whether the situation should be sent now.

    Only the latest situation is sent, and those in between are skipped. `unchanged_s`: the time since the last
    attempt.
    """
    if unchanged_s < max(MIN_INTERVAL_S, delivery.pause_s):
        return False
    if delivery.is_confirmed:
        return delivery.situation != situation
    failures = _list_failures(delivery, situation, revision)
    delay_s = min(MIN_INTERVAL_S * 2.0 ** (len(failures) - 1), MAX_RETRY_DELAY_S)
    return len(failures) < MAX_ATTEMPTS and unchanged_s >= delay_s


def _list_failures(delivery: Delivery, situation: Situation, revision: str) -> tuple[str, ...]:
    """Return the nodes on which this message has failed.

    The count begins again with another message, and with a revision, which may have corrected the receiver.
    """
    return delivery.failed_on if (delivery.situation, delivery.revision) == (situation, revision) else ()


def begin_attempt(delivery: Delivery, situation: Situation, node: str, revision: str, wall: float) -> Delivery:
    return replace(
        delivery,
        situation=situation,
        previous=delivery.previous if delivery.situation == situation else delivery.situation,
        is_confirmed=False,
        node=node,
        updated_at=_advance(delivery.updated_at, wall),
        failed_on=_list_failures(delivery, situation, revision),
        pause_s=0.0,
        revision=revision,
    )


def end_attempt(delivery: Delivery, error: str, pause_s: float, wall: float) -> Delivery:
    """Return the delivery with the result of an attempt. `error`: empty if the receiver has accepted the message."""
    at = _advance(delivery.updated_at, wall)
    if error:
        failed_on = (*delivery.failed_on, delivery.node)
        return replace(delivery, updated_at=at, failed_on=failed_on, error=error, pause_s=pause_s)
    return replace(delivery, is_confirmed=True, confirmed_at=at, updated_at=at, failed_on=(), error="")


def reset_failures(delivery: Delivery, wall: float) -> Delivery:
    """Forget the failed attempts after the receiver has accepted a test, so that the failed message is sent again."""
    if not delivery.failed_on:
        return delivery
    return replace(delivery, updated_at=_advance(delivery.updated_at, wall), failed_on=(), pause_s=0.0)
