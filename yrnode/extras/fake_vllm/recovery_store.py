"""The store through which the ranks find each other again after a fault. It keeps the values of old attempts."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Collection
from typing import Any

from yrnode.extras.fake_vllm.link import Link, Message

Address = tuple[str, int]
ANSWER_TIMEOUT_S = 3.0
POLL_PERIOD_S = 0.02


def start_store(address: Address, answer_probe: Callable[[], bool]) -> Address:
    """Serve a store in a thread until the process ends. Return its address."""
    listener = socket.create_server(address)
    values: dict[str, dict[int, Any]] = {}

    def serve() -> None:
        while True:
            with contextlib.suppress(OSError, ValueError), listener.accept()[0] as sock:
                link = Link(sock)
                match link.receive(ANSWER_TIMEOUT_S):
                    case {"op": "probe"}:
                        link.send({"is_alive": answer_probe()})
                    case {"key": key, "rank": rank, "value": value}:
                        values.setdefault(key, {})[rank] = value
                        link.send({"values": list(values[key].items())})

    threading.Thread(target=serve, daemon=True).start()
    return address[0], listener.getsockname()[1]


def is_reachable(store: Address) -> bool:
    return bool(_request(store, {"op": "probe"}).get("is_alive"))


def exchange_values(
    store: Address, key: str, rank: int, value: Any, ranks: Collection[int], timeout_s: float
) -> dict[int, Any] | None:
    """Store the value of one rank, and return those of all ranks. Return None if one is missing after the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        values = dict(_request(store, {"key": key, "rank": rank, "value": value}).get("values", ()))
        if values.keys() >= set(ranks):
            return values
        time.sleep(POLL_PERIOD_S)
    return None


def _request(store: Address, message: Message) -> Message:
    try:
        with socket.create_connection(store, ANSWER_TIMEOUT_S) as sock:
            link = Link(sock)
            link.send(message)
            return link.receive(ANSWER_TIMEOUT_S) or {}
    except OSError:
        return {}
