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
from yrnode.relay.messages import Conviction, Departure
from yrnode.relay.news import News
from yrnode.relay.quarantine import Standing

REMOVAL_S = 2.0
"""The daemon usually takes a dead rank out of the router within this time."""
NEWS_S = 5.0
CAUSE_S = 60.0
"""An engine may be slow to exit, and the logs of all ranks of its group are compared afterwards."""
UNEXPLAINED = "unexplained"


async def judge(
    context: RelayContext, client: RelayClient, attempt: RelayAttempt, turn: ExitStack, *, is_trial: bool
) -> str:
    """Return the cause of an early failure. The turn lasts until then, or the next request would get the blame."""
    quarantine = context.quarantine
    with turn:
        if quarantine.get_standing(client.fingerprint) is Standing.CLEAR:
            quarantine.set_standing(client.fingerprint, Standing.HELD, 2 * CAUSE_S)
        departure = await _find_departure(context.news, attempt)
        standing = quarantine.get_standing(client.fingerprint)
        if departure and departure["cause"] == "raised":
            standing = max(standing, Standing.DEADLY if is_trial else Standing.SUSPECT)
            quarantine.set_standing(client.fingerprint, standing, context.settings.refuse_for)
            if is_trial:
                context.convictions.append((time.monotonic(), _describe(client, departure)))
        elif standing is Standing.HELD:
            quarantine.set_standing(client.fingerprint, Standing.CLEAR)
    return departure["cause"] if departure else UNEXPLAINED


async def await_removal(news: News, attempt: RelayAttempt) -> str:
    """Return the cause of a later failure. Without the wait, the next attempt would reach the same rank."""
    await news.wait_until(lambda: news.list_departures(attempt.began_at, attempt.group), REMOVAL_S)
    return next((found["cause"] for found in news.list_departures(attempt.began_at, attempt.group)), UNEXPLAINED)


async def _find_departure(news: News, attempt: RelayAttempt) -> Departure | None:
    # An earlier one did not end this attempt.
    since = max(attempt.began_at, time.monotonic() - CAUSE_S)

    def list_departures() -> list[Departure]:
        return news.list_departures(since, attempt.group)

    await news.wait_until(list_departures, CAUSE_S if attempt.saw_dead_engine and attempt.group else NEWS_S)
    await news.wait_until(lambda: all(found["cause"] != "unknown" for found in list_departures()), CAUSE_S)
    return max(list_departures(), key=lambda found: found["cause"] == "raised", default=None)


def _describe(client: RelayClient, departure: Departure) -> Conviction:
    return {
        "fingerprint": client.fingerprint,
        "request_id": get_request_id(client),
        "client": client.request.remote or "",
        "incident": departure["incident"],
    }


def get_request_id(client: RelayClient) -> str:
    return re.sub(r"[^\w.:-]", "_", client.request.headers.get("X-Request-Id") or client.fingerprint, flags=re.A)[:64]
