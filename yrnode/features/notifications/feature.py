"""The notifications in the daemon: their sender, their route and their metrics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar

from aiohttp import web

from yrnode.features.notifications.message_text import write_notification_text
from yrnode.features.notifications.notifier import Notifier
from yrnode.interface.doc import Doc
from yrnode.model.cause import Reason
from yrnode.model.http_route import Route
from yrnode.model.snapshot import Snapshot
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext
from yrnode.telemetry.gauges import MetricFamilies

if TYPE_CHECKING:
    from yrnode.interface.notify import NotifyJson


@dataclass(frozen=True)
class NotifyRequest:
    test: Annotated[bool, Doc("first send a test message to each receiver")] = False


class NotificationsFeature(DaemonFeature):
    name = "notifications"
    gauges: ClassVar = {
        "notify_active": ("", "1 while this node is the active sender of notifications, otherwise 0."),
        "notify_faults": (
            "",
            "Number of notification receivers and other senders that this node reports as failing.",
        ),
    }
    counters: ClassVar = {
        "notifications": ("receiver result", "Number of notifications that this daemon has sent, or failed to send.")
    }

    def __init__(self, context: FeatureContext) -> None:
        library = context.library
        self.notifier = Notifier(
            context.state, context.events, lambda: library.current.cluster, context.state_dir, write_notification_text
        )

    def set_metrics(self, families: MetricFamilies, snapshot: Snapshot) -> None:
        status = self.notifier.status
        families.set("notify_active", status.is_active)
        families.set("notify_faults", len(snapshot.find_problems(Reason.NOTIFY_FAILED)))
        for labels, count in status.attempts.items():
            families.set("notifications", count, *labels)

    async def close(self) -> None:
        await self.notifier.close()

    async def _describe_receivers(self, _: web.Request, body: NotifyRequest) -> NotifyJson:
        return await self.notifier.describe_receivers(test=body.test)

    routes: ClassVar = {
        "POST /control/notify": Route(
            "the senders and receivers of notifications",
            _describe_receivers,
            "notify.NotifyJson",
            body=NotifyRequest,
            converts_values=True,
        )
    }


FEATURE = NotificationsFeature
