"""`yrnode config history|show|diff`: the revisions of the cluster file, with secrets redacted."""

from __future__ import annotations

import argparse
import time
from typing import TYPE_CHECKING, Any

from yrnode.cli.argument_types import parse_revision
from yrnode.cli.changes import format_change, format_changes
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.rollout import read_config
from yrnode.cli.table import format_table, print_result, print_warnings
from yrnode.config.decoding import clean_text
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import WARNING_MARK, sanitize_text, shorten_names

if TYPE_CHECKING:
    from yrnode.interface.commands import DiffJson
    from yrnode.interface.revisions import ConfigJson

_MAX_NUMBERS = {"history": 0, "show": 1, "diff": 2}
_TIMEOUT_S = 30.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "what",
        choices=tuple(_MAX_NUMBERS),
        help="history: who changed what, and when. show: the text. diff: the changed keys",
    )
    numbers = (
        "one revision for show (default: the current one), two for diff (default: the previous and the current one)"
    )
    parser.add_argument("numbers", metavar="REV", nargs="*", type=parse_revision, help=numbers)


def run(args: argparse.Namespace) -> int:
    if len(args.numbers) > _MAX_NUMBERS[args.what]:
        raise UsageError(f"yrnode config {args.what}: too many revisions; see yrnode config --help")
    client = DaemonClient(locate_daemon(args, warn=False), _TIMEOUT_S)
    config = read_config(client)
    current = config["revision"]
    defaults = {
        "history": [],
        "show": args.numbers or [current],
        "diff": [*(args.numbers or [max(1, current - 1)]), current][:2],
    }
    revisions = client.post("/control/revisions", {"numbers": defaults[args.what]})
    if args.what == "history":
        print_result(args, revisions, _format_history(revisions, config))
    elif args.what == "show":
        print_warnings(revisions[0]["warnings"])
        print_result(args, revisions[0], _format_text(revisions[0]["text"]))
    else:
        (old, new) = defaults["diff"]
        changes = revisions[1]["changes"]
        if changes is None:
            raise CommandFailed(
                "config diff: this version of yrnode cannot read one of the revisions; see yrnode config show"
            )
        lines = [f"from revision {old} to revision {new}:", *(format_changes(changes) or ["  no value has changed"])]
        api_keys = revisions[1]["api_keys"]
        lines += [f"  {line}" for line in api_keys]
        result: DiffJson = {"from": old, "to": new, "changes": changes, "api_keys": api_keys}
        print_result(args, result, lines)
    return 0


def _format_text(text: str) -> list[str]:
    """Return the file's lines in a form that is safe for a terminal.

    Tabs stay, because a space in their place could change the indentation of a block scalar.
    """
    lines = clean_text(text).removesuffix("\n").split("\n")
    return ["\t".join(part and sanitize_text(part) for part in line.split("\t")) for line in lines]


def _format_history(revisions: list[dict[str, Any]], config: ConfigJson) -> list[str]:
    rows = []
    valid = {revision["number"]: revision["id"] for revision in revisions}
    for revision in reversed(revisions):
        changes = [f"{change['key']} {format_change(change)}" for change in revision["changes"] or ()]
        changes = [line.removeprefix(WARNING_MARK) for line in revision.get("api_keys", ())] + changes
        changes += ["a script of env_from was edited"] if revision["scripts_edited"] else []
        users = dict.fromkeys(
            target["name"] for target in config["targets"] if target["revision"] == revision["number"]
        )
        number = f"{revision['number']} (current)" if revision["id"] == config["id"] else revision["number"]
        if revision["id"] != valid[revision["number"]]:
            number, users, changes = "-", {}, [f"replaced by another file as revision {number}"]
        applied_at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(revision["applied_at"]))
        rows.append((number, applied_at, revision["applied_by"], ", ".join(users), shorten_names(changes)))
    return format_table(("revision", "applied", "by", "used by", "changes"), rows)
