"""A claim states that prefill holds the blocks of a handoff, or that decode may still read them.

It is a file, because any of a rank's API server processes may get the peer's question.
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
"""The daemon writes its list more often, so an older one is that of a dead daemon."""
_TIMEOUT = aiohttp.ClientTimeout(total=10.0)


class ClaimState(Enum):
    HELD = "held"
    FREE = "free"
    UNREACHABLE = "unreachable"  # the connection has failed
    UNKNOWN = "unknown"


def add_claim(handoff_id: str) -> None:
    _get_path(handoff_id).touch(exist_ok=False)


def mark_arrived(handoff_id: str) -> None:
    """Decode's claim is an empty file only while its request is still in prefill."""
    with contextlib.suppress(OSError):
        os.truncate(_get_path(handoff_id), 1)


def count_awaited() -> int:
    """Count decode's requests that are still in prefill. A drain needs that, and vLLM does not know them yet."""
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
    """Ask the rank of the other stage."""
    url = f"{peer_url}{PATH}{handoff_id}?probe=yrnode"
    try:
        async with aiohttp.ClientSession(timeout=_TIMEOUT) as http, http.get(url, ssl=False) as response:
            return ClaimState(await response.text())
    except aiohttp.ClientConnectorError:
        return ClaimState.UNREACHABLE
    except (aiohttp.ClientError, asyncio.TimeoutError, ValueError):
        return ClaimState.UNKNOWN


def has_peer_ended(peer_url: str, handoff_id: str) -> bool:
    """Return whether the daemon has reported the end of the peer's processes since this rank's claim began."""
    try:
        claimed_at = _get_path(handoff_id).stat().st_mtime
        return peer_url in switch.list_ended_peers(written_after=max(claimed_at, time.time() - ENDED_PEERS_LIFE_S))
    except OSError:
        return False


def _get_path(handoff_id: str) -> Path:
    if not ID_PATTERN.fullmatch(handoff_id):
        raise ValueError("the ID of the handoff is invalid")
    return Path(switch.read_settings()["run_dir"], f"claim-{handoff_id}")
