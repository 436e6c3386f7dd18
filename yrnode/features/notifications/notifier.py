"""Send a message when the situation of the cluster changes, if this node is the active sender."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.config.cluster import Cluster
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.overview import build_overview
from yrnode.features.notifications import decisions, situation
from yrnode.features.notifications.records import (
    Delivery,
    DeliveryLog,
    Notification,
    NotifyStatus,
    SenderReport,
    Situation,
)
from yrnode.features.notifications.sender_links import SenderAddresses, SenderLinks
from yrnode.features.notifications.webhook_client import DeliveryFailed, WebhookClient
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected
from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.store.saved_file import SavedFile
from yrnode.telemetry.events import EventLog
from yrnode.util import threads

if TYPE_CHECKING:
    from yrnode.interface.notify import NotifyJson, ReceiverJson

PERIOD_S = 1.0
MAX_GAP_S = decisions.SILENT_AFTER_S - PERIOD_S
"""After a longer time without a report of this node, another one may have taken over."""
SETUP_PERIOD_S = 10.0
BLOCKED_AFTER_S = 30.0
"""A sender that is registered in etcd reports within this time, unless its port is blocked."""
CLOSE_TIMEOUT_S = 3.0

WriteText = Callable[[Notification, Snapshot, str], str]
"""Returns the text of a message in a language."""
DELIVERIES_FILE = "notifications.json"
SAVE_TIMEOUT_S = 1.0
"""A full or frozen disk must not prevent the message about it."""


class _DeliveryFile:
    """This node's copy of the delivery log, and its file in `state_dir`.

    The constructor reads the file. A damaged one counts as absent: the other senders have its content too.
    """

    def __init__(self, state_dir: Path) -> None:
        self._file = SavedFile(state_dir / DELIVERIES_FILE, DeliveryLog, "which notifications were sent")
        self._changed_at: dict[str, float] = {}
        self.log = self._file.load() or DeliveryLog()

    def get_unchanged_s(self, receiver: str, now: float) -> float:
        """Return the time since this daemon has last seen an attempt of any node."""
        return now - self._changed_at.get(receiver, -math.inf)

    def update_log(self, new: DeliveryLog) -> None:
        if new != self.log:
            changed = [name for name, delivery in new.deliveries.items() if delivery != self.log.get_delivery(name)]
            self._changed_at |= dict.fromkeys(changed, time.monotonic())
            self.log = new
            self._file.save(self.log)

    def update_delivery(self, receiver: str, delivery: Delivery) -> None:
        if delivery != self.log.get_delivery(receiver):
            self.update_log(replace(self.log, deliveries={**self.log.deliveries, receiver: delivery}))

    async def wait_until_saved(self) -> None:
        await threads.wait_until_done(self._file.save(self.log), SAVE_TIMEOUT_S)


@dataclass
class Notifier:
    """Sends the notifications while this node is the active sender.

    `get_cluster`: the current revision. Decisions are in `decisions.py`.
    """

    node_state: NodeState
    events: EventLog
    get_cluster: Callable[[], Cluster]
    state_dir: Path
    write_text: WriteText

    def __post_init__(self) -> None:
        self.status = NotifyStatus()
        self._file = _DeliveryFile(self.state_dir)
        self._clients: dict[str, WebhookClient] = {}
        self._links: SenderLinks | None = None
        self._report = SenderReport(self.get_cluster().cluster, self.node_state.node_name)
        self._updated_at = self._claimed_at = time.monotonic()
        self._watch = situation.SituationWatch(self._updated_at + situation.DAEMON_START_S)
        self._sending: dict[str, asyncio.Task[None]] = {}
        self._setup_problems: dict[str, str] = {}
        self._tested_at: dict[str, float] = {}
        self._blocked_since: dict[str, float] = {}
        self._attempts: Counter[tuple[str, str]] = Counter()
        self._tasks = [
            background.start_periodic_task("notifications", self._update, PERIOD_S, is_needed=self._is_used),
            background.start_periodic_task("receivers", self._check_setup, SETUP_PERIOD_S, is_needed=self._is_used),
        ]

    def _is_used(self) -> bool:
        """Whether notifications are configured, or the settings of an earlier revision are not yet forgotten."""
        return bool(self.get_cluster().notify or self._clients or self._links or self._setup_problems)

    async def _update(self) -> None:
        links = await self._follow_settings()
        if links is None:
            self.status = NotifyStatus()
            report_problems(self.node_state, None, "notifications", {})
            return
        snapshot = self.node_state.create_snapshot(time.monotonic())
        self._watch = situation.update_watch(self._watch, build_overview(snapshot), snapshot, self._file.log)
        self._sending = {name: task for name, task in self._sending.items() if not task.done()}
        present = self._watch.reportable
        if present is not None and present.state != ServingState.STARTING:
            self._file.update_log(replace(self._file.log, has_served=True))
        is_active = self._update_claim(links, snapshot)
        if is_active and present is not None:
            self._start_due_attempts(present, snapshot)
        self._publish_report()
        self._update_status(links, is_active, snapshot)

    async def _follow_settings(self) -> SenderLinks | None:
        """Return None unless this node is a sender."""
        cluster = self.get_cluster()
        node = self.node_state.node_name
        self._update_clients(cluster)
        addresses = None
        # Packets from an address that another machine has would divert that machine's traffic.
        if cluster.notify and node in cluster.senders and self.node_state.may_use_address:
            by_node = {name: cluster.nodes[name].address for name in cluster.senders}
            addresses = SenderAddresses(cluster.cluster, node, by_node, cluster.notify.port)
        if self._links is not None and self._links.addresses != addresses:
            await self._links.close()
            self._links = None
        if addresses is not None:
            if self._links is None:
                self._report = SenderReport(cluster.cluster, node)
                self._links = SenderLinks(addresses, self._merge_report)
            await self._links.open_port()
        return self._links

    def _update_clients(self, cluster: Cluster) -> None:
        clients = {}
        for name, receiver in cluster.notify.receivers.items() if cluster.notify else ():
            proxy = cluster.notify.proxy if cluster.notify else None
            known = self._clients.get(name)
            is_same = known is not None and (known.receiver, known.proxy) == (receiver, proxy)
            clients[name] = known if known and is_same else WebhookClient(receiver, proxy)
        self._clients = clients

    async def _check_setup(self) -> None:
        """Check each receiver's settings, so that a missing file is reported before a message needs it."""
        clients = self._clients if self._links is not None else {}
        self._setup_problems = {name: await client.find_setup_problem() for name, client in clients.items()}

    def _merge_report(self, report: SenderReport) -> None:
        self._file.update_log(decisions.merge_logs(self._file.log, report.log, self._clients))

    def _publish_report(self) -> None:
        if self._links is not None:
            self._links.publish_report(replace(self._report, log=self._file.log))

    def _update_claim(self, links: SenderLinks, snapshot: Snapshot) -> bool:
        """Return whether this node may send now."""
        now = snapshot.now
        node = self.node_state.node_name
        is_late = now - self._updated_at > MAX_GAP_S
        self._updated_at = now
        if is_late:
            links.restart_waits(now)
        if is_late or not self._report.has_claim:
            self._claimed_at = now
        senders = links.addresses.by_node
        log = self._file.log
        others = decisions.list_live_reports(links.contacts, now)
        reached = [node, *(report.node for report in others)]
        # Without its port, the others would not see this node's claim.
        is_candidate = decisions.may_take_over(reached, senders, log.term) and not (links.listen_error and others)
        has_full_view = snapshot.cluster_synced and not snapshot.shutting_down
        own = replace(self._report, is_candidate=is_candidate, has_full_view=has_full_view)
        is_chosen = decisions.choose_sender([own, *others], log) == node
        self._report = replace(own, has_claim=is_chosen or bool(self._sending))
        if not is_chosen or not decisions.is_claim_accepted(self._claimed_at, links.contacts, now):
            return False
        self._file.update_log(replace(log, term=decisions.renew_term(log.term, node, reached, time.time())))
        return True

    def _start_due_attempts(self, present: Situation, snapshot: Snapshot) -> None:
        revision = snapshot.revisions.current
        for name, client in self._clients.items():
            last = self._file.log.get_delivery(name)
            unchanged_s = self._file.get_unchanged_s(name, snapshot.now)
            if name not in self._sending and decisions.is_due(last, present, revision, unchanged_s):
                delivery = decisions.begin_attempt(last, present, self.node_state.node_name, revision, time.time())
                notification = self._create_notification(present, delivery.previous, snapshot)
                self._file.update_delivery(name, delivery)
                attempt = self._deliver(name, client, delivery, notification)
                self._sending[name] = background.start_once(f"notification to {name}", attempt)

    def _create_notification(
        self, present: Situation, previous: Situation, snapshot: Snapshot, *, is_test: bool = False
    ) -> Notification:
        cluster = self.get_cluster()
        notification = Notification(cluster.cluster, self.node_state.node_name, present, previous, "", is_test)
        text = self.write_text(notification, snapshot, cluster.notify.language if cluster.notify else "")
        return replace(notification, text=self.node_state.redact(text))

    async def _deliver(self, name: str, client: WebhookClient, delivery: Delivery, message: Notification) -> None:
        await self._file.wait_until_saved()
        error, pause_s = await self._send_message(name, client, message)
        self._file.update_delivery(name, decisions.end_attempt(delivery, error, pause_s, time.time()))
        self._publish_report()

    async def _send_message(self, name: str, client: WebhookClient, message: Notification) -> tuple[str, float]:
        """Return the error, or an empty string, and the pause that the receiver requires."""
        subject = Message("a test", "测试消息") if message.is_test else message.text.partition("\n")[0]
        try:
            await client.send_message(message)
        except DeliveryFailed as e:
            error = self.node_state.redact(str(e))
            self._attempts[name, "failed"] += 1
            cause = Cause(Reason.NOTIFY_FAILED, Message("to {}: {}", "发往 {}：{}", name, subject), error)
            self.events.emit("notification", EventType.NOTIFICATION_FAILED, cause)
            return error, e.pause_s
        self._attempts[name, "sent"] += 1
        self.events.emit(
            "notification",
            EventType.NOTIFICATION_SENT,
            Cause(Reason.READY, Message("to {}: {}", "发往 {}：{}", name, subject)),
        )
        return "", 0.0

    def _update_status(self, links: SenderLinks, is_active: bool, snapshot: Snapshot) -> None:
        registered = snapshot.cluster.nodes if snapshot.cluster_synced else {}
        blocked = [
            node for node, c in links.contacts.items() if node in registered and decisions.is_silent(c, snapshot.now)
        ]
        self._blocked_since = {node: self._blocked_since.get(node, snapshot.now) for node in blocked}
        faults = self._list_faults(links, snapshot)
        found = {subject: Cause(Reason.NOTIFY_FAILED, message, detail) for subject, message, detail in faults}
        report_problems(self.node_state, None, "notifications", found)
        keys = [(name, result) for name in self._clients for result in ("sent", "failed")]
        self.status = NotifyStatus(is_active, {key: self._attempts[key] for key in keys})

    def _list_faults(self, links: SenderLinks, snapshot: Snapshot) -> Iterator[tuple[str, str, str]]:
        """Yield the subject, the message and the detail. Only one node reports a failed delivery."""
        log = self._file.log
        for name in self._clients:
            delivery = log.get_delivery(name)
            if problem := self._setup_problems.get(name):
                yield name, Message("cannot send notifications to {}", "无法向 {} 发送通知", name), problem
            elif delivery.error and log.term.node == self.node_state.node_name:
                is_given_up = len(delivery.failed_on) >= decisions.MAX_ATTEMPTS
                outlook = (
                    Message("will not be retried", "不再重试")
                    if is_given_up
                    else Message("will be retried", "将重试")
                )
                yield (
                    name,
                    Message(
                        "the last notification to {} failed, and {}", "最近一条发往 {} 的通知失败，{}", name, outlook
                    ),
                    delivery.error,
                )
        if links.listen_error:
            yield "own port", Message("cannot open notify.port", "无法打开 notify.port"), links.listen_error
        for node, since in self._blocked_since.items():
            if snapshot.now - since >= BLOCKED_AFTER_S:
                yield (
                    f"port of {node}",
                    Message("cannot reach notify.port of {}", "无法访问 {} 的 notify.port", node),
                    Message("notifications may be repeated or missing", "通知可能重复或缺失"),
                )

    async def describe_receivers(self, *, test: bool) -> NotifyJson:
        """Describe each receiver, with `test` after sending it a test message.

        Raises RequestRejected without the key `notify`.
        """
        cluster = self.get_cluster()
        if cluster.notify is None:
            raise RequestRejected("notify: the current revision has no notify section; add it, and run yrnode apply")
        self._update_clients(cluster)
        clients = self._clients
        results = await asyncio.gather(*(self._describe_receiver(*item, test=test) for item in clients.items()))
        contacts = self._links.contacts if self._links else {}
        return {
            "node": self.node_state.node_name,
            "senders": list(cluster.senders),
            "active": self._file.log.term.node if self._links else "",
            "silent": [node for node, contact in contacts.items() if decisions.is_silent(contact, time.monotonic())],
            "test": test,
            "receivers": dict(zip(clients, results, strict=True)),
        }

    async def _describe_receiver(self, name: str, client: WebhookClient, *, test: bool) -> ReceiverJson:
        error = self._setup_problems.get(name) or self._file.log.get_delivery(name).error
        if test:
            snapshot = self.node_state.create_snapshot(time.monotonic())
            present = situation.read_situation(build_overview(snapshot), snapshot)
            message = self._create_notification(present, present, snapshot, is_test=True)
            error, _ = await self._send_message(name, client, message)
        delivery = self._file.log.get_delivery(name)
        if test and not error:
            self._tested_at[name] = time.time()
            self._file.update_delivery(name, decisions.reset_failures(delivery, time.time()))
        return {
            "kind": client.receiver.kind,
            "state": delivery.situation.state if delivery.node else "",
            "accepted_at": delivery.confirmed_at or None,
            "tested_at": self._tested_at.get(name),
            "error": error,
        }

    async def close(self) -> None:
        """Stop sending.

        A response that arrives in time is recorded, so that the next sender does not repeat the message.
        """
        await background.cancel_tasks(*self._tasks)
        if self._sending:
            await asyncio.wait(self._sending.values(), timeout=CLOSE_TIMEOUT_S)
            await background.cancel_tasks(*self._sending.values())
        if self._links is not None:
            await self._links.close()
            await self._file.wait_until_saved()
