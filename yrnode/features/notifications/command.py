"""`yrnode notify`: which node sends notifications, whether they arrive, and a test message."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.table import format_table, print_result

if TYPE_CHECKING:
    from yrnode.interface.notify import NotifyJson

_TIMEOUT_S = 30.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--test", action="store_true", help="send the present status to each receiver, from this node"
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if a receiver has an error."""
    answer: NotifyJson = DaemonClient(locate_daemon(args), _TIMEOUT_S).post("/control/notify", {"test": args.test})
    receivers = _format_tests(answer) if args.test else _format_deliveries(answer)
    print_result(args, answer, [*receivers, *_describe_senders(answer)])
    return int(any(receiver["error"] for receiver in answer["receivers"].values()))


def _format_tests(answer: NotifyJson) -> Iterator[str]:
    for name, receiver in answer["receivers"].items():
        result = f"FAILED: {receiver['error']}" if receiver["error"] else "accepted"
        yield f"test from {answer['node']} to {name} ({receiver['kind']}): {result}"


def _format_deliveries(answer: NotifyJson) -> list[str]:
    rows = []
    for name, receiver in answer["receivers"].items():
        at, message = receiver["accepted_at"], receiver["state"].replace("-", " ")
        if (receiver["tested_at"] or 0.0) > (at or 0.0):
            at, message = receiver["tested_at"], "a test"
        accepted = at and time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
        rows.append((name, receiver["kind"], message, accepted, receiver["error"]))
    return format_table(("receiver", "kind", "last message", "last accepted", "error"), rows)


def _describe_senders(answer: NotifyJson) -> Iterator[str]:
    marks = {answer["active"]: " (active)"} | dict.fromkeys(answer["silent"], " (no response)")
    yield f"senders: {', '.join(node + marks.get(node, '') for node in answer['senders'])}"
    if answer["node"] not in answer["senders"]:
        yield f"{answer['node']} is not a sender and has no record of the messages; run this command on a sender"
