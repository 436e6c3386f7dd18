"""Create, read and query claims: the files with which a rank shows that it still takes part in a handoff.

Prefill's claim means that it holds the KV blocks, and decode's that it may still read them. `prefill.py` explains
their use. A claim is a file, because any of a rank's API server processes may get the other rank's query.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from enum import Enum
from pathlib import Path

import aiohttp

from yrnode.injected.middleware import switch

PATH = "/yrnode/claims/"
AWAITED_PATH = "/yrnode/awaited-handoffs"
ID_PATTERN = re.compile("[0-9a-f]{32}")
ENDED_PEERS_LIFE_S = 10.0
"""The maximum age of the daemon's list of ended decode ranks. An older list is that of a dead daemon."""
_TIMEOUT = aiohttp.ClientTimeout(total=10.0)


class ClaimState(Enum):
    HELD = "held"
    FREE = "free"
    UNREACHABLE = "unreachable"  # the connection has failed
    UNKNOWN = "unknown"


def add_claim(handoff_id: str) -> None:
    _get_path(handoff_id).touch(exist_ok=False)


def mark_arrived(handoff_id: str) -> None:
    """Record that decode has received the handoffs, by making its claim file non-empty. See `count_awaited`."""
    with contextlib.suppress(OSError):
        os.truncate(_get_path(handoff_id), 1)


def count_awaited() -> int:
    """Count decode's requests that are still in prefill. A drain must wait for them, and vLLM does not count them."""
    count = 0
    for path in Path(switch.read_settings()["run_dir"]).glob("claim-*"):
        with contextlib.suppress(OSError):
            if not path.stat().st_size:
                count += 1
    return count


def remove_claim(handoff_id: str) -> None:
    with contextlib.suppress(OSError):
        _get_path(handoff_id).unlink()


def read_claim(handoff_id: str) -> ClaimState:
    with contextlib.suppress(OSError, ValueError):
        path = _get_path(handoff_id)
        if path.exists():
            return ClaimState.HELD
        if path.parent.is_dir():
            return ClaimState.FREE
    return ClaimState.UNKNOWN


async def fetch_claim(peer_url: str, handoff_id: str) -> ClaimState:
    """Query the state of a handoff's claim at the rank of the other stage."""
    url = f"{peer_url}{PATH}{handoff_id}?probe=yrnode"
    try:
        async with aiohttp.ClientSession(timeout=_TIMEOUT) as http, http.get(url, ssl=False) as response:
            return ClaimState(await response.text())
    except aiohttp.ClientConnectorError:
        return ClaimState.UNREACHABLE
    except (aiohttp.ClientError, asyncio.TimeoutError, ValueError):
        return ClaimState.UNKNOWN


def has_peer_ended(peer_url: str, handoff_id: str) -> bool:
    """Return whether the daemon has reported, since this rank's claim began, that the peer's processes are gone."""
    try:
        claimed_at = _get_path(handoff_id).stat().st_mtime
        return peer_url in switch.list_ended_peers(written_after=max(claimed_at, time.time() - ENDED_PEERS_LIFE_S))
    except OSError:
        return False


def _get_path(handoff_id: str) -> Path:
    if not ID_PATTERN.fullmatch(handoff_id):
        raise ValueError("the ID of the handoff is invalid")
    return Path(switch.read_settings()["run_dir"], f"claim-{handoff_id}")
