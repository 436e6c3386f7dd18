"""This node's copy of the delivery log, and its file in `state_dir`."""

from __future__ import annotations

import math
import time
from dataclasses import replace
from pathlib import Path

from yrnode import threads
from yrnode.model.notification import Delivery, DeliveryLog
from yrnode.saved_file import SavedFile

DELIVERIES_FILE = "notifications.json"
SAVE_TIMEOUT_S = 1.0
"""A full or frozen disk must not prevent the message about it."""


class DeliveryFile:
    """The constructor reads the file. A damaged one counts as absent: the other senders have its content too."""

    def __init__(self, state_dir: Path) -> None:
        self._file = SavedFile(state_dir / DELIVERIES_FILE, DeliveryLog, "which notifications were sent")
        self._changed_at: dict[str, float] = {}
        self.log = self._file.load() or DeliveryLog()

    def get_unchanged_s(self, receiver: str, now: float) -> float:
        """Since this daemon has last seen an attempt of any node."""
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
