"""Find out from the daemon why an attempt has failed, and whether the request is to blame.

A request that had just begun when an engine raised is a suspect. It is then sent as the only broken request, and is
deadly if an engine raises again. A stream that kills later becomes a suspect when it is resumed.
"""

from __future__ import annotations

import re
import time
from contextlib import ExitStack

from yrnode.relay.attempt import RelayAttempt
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.messages import BlockedRequest, RemovedBackend
from yrnode.relay.quarantine import QuarantineState
from yrnode.relay.state_updates import StateUpdates

REMOVAL_S = 2.0
"""The daemon usually takes a dead rank out of the router within this time."""
UPDATE_S = 5.0
CAUSE_S = 60.0
"""An engine may be slow to exit, and the logs of all ranks of its group are compared afterwards."""
UNEXPLAINED = "unexplained"


async def diagnose(
    context: RelayContext, client: RelayClient, attempt: RelayAttempt, permit: ExitStack, *, is_isolated: bool
) -> str:
    """Return the cause of an early failure. The permit lasts until then, or the next request would get the blame."""
    quarantine = context.quarantine
    with permit:
        if quarantine.get_state(client.fingerprint) is QuarantineState.CLEAR:
            quarantine.set_state(client.fingerprint, QuarantineState.HELD, 2 * CAUSE_S)
        removal = await _find_removal(context.updates, attempt)
        quarantine_state = quarantine.get_state(client.fingerprint)
        if removal and removal["cause"] == "raised":
            quarantine_state = max(
                quarantine_state, QuarantineState.DEADLY if is_isolated else QuarantineState.SUSPECT
            )
            quarantine.set_state(client.fingerprint, quarantine_state, context.settings.refuse_for)
            if is_isolated:
                context.blocked_requests.append((time.monotonic(), _describe(client, removal)))
        elif quarantine_state is QuarantineState.HELD:
            quarantine.set_state(client.fingerprint, QuarantineState.CLEAR)
    return removal["cause"] if removal else UNEXPLAINED


async def await_removal(updates: StateUpdates, attempt: RelayAttempt) -> str:
    """Return the cause of a later failure. Without the wait, the next attempt would reach the same rank."""
    await updates.wait_until(lambda: updates.list_removals(attempt.began_at, attempt.stream.group), REMOVAL_S)
    return next(
        (found["cause"] for found in updates.list_removals(attempt.began_at, attempt.stream.group)), UNEXPLAINED
    )


async def _find_removal(updates: StateUpdates, attempt: RelayAttempt) -> RemovedBackend | None:
    # An earlier one did not end this attempt.
    since = max(attempt.began_at, time.monotonic() - CAUSE_S)

    def list_removals() -> list[RemovedBackend]:
        return updates.list_removals(since, attempt.stream.group)

    await updates.wait_until(list_removals, CAUSE_S if attempt.saw_dead_engine and attempt.stream.group else UPDATE_S)
    await updates.wait_until(lambda: all(found["cause"] != "unknown" for found in list_removals()), CAUSE_S)
    return max(list_removals(), key=lambda found: found["cause"] == "raised", default=None)


def _describe(client: RelayClient, removal: RemovedBackend) -> BlockedRequest:
    return {
        "fingerprint": client.fingerprint,
        "request_id": get_request_id(client),
        "client": client.request.remote or "",
        "incident": removal["incident"],
    }


def get_request_id(client: RelayClient) -> str:
    return re.sub(r"[^\w.:-]", "_", client.request.headers.get("X-Request-Id") or client.fingerprint, flags=re.A)[:64]
