"""`yrnode keys add|revoke|list`: the API keys that only the relays know."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, DaemonUnreachable, locate_daemon
from yrnode.cli.control import APPLY_TIMEOUT_S, require_confirmation
from yrnode.cli.table import format_table, print_result, print_warnings
from yrnode.model.errors import UsageError
from yrnode.model.text import sanitize_text, shorten_names

if TYPE_CHECKING:
    from yrnode.cli.running_config import RunningConfig
    from yrnode.interface.keys import AddedKeyJson, KeyChangeJson, KeyListJson, RevokedKeyJson

START_TIMEOUT_S = 15.0
"""How long `revoke` waits for a daemon that starts or stops."""
RETRY_S = 0.2


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "what",
        choices=("add", "revoke", "list"),
        help="add: create a key, and print it once. revoke: reject it from now on. list: show the names",
    )
    parser.add_argument(
        "key_name",
        metavar="NAME",
        nargs="?",
        help="the name of the key, such as team-a; revoke also takes the key itself",
    )
    parser.add_argument(
        "--model", action="append", default=[], help="with add: limit the key to this model; can be repeated"
    )
    parser.add_argument("--all", action="store_true", help="with list: also show the revoked keys")


def run(args: argparse.Namespace) -> int:
    """Return 1 if a revoked key may still work. An added key is valid even if a relay has not confirmed it."""
    _validate_arguments(args)
    client = DaemonClient(locate_daemon(args, must_run=args.what != "revoke", warn=False), APPLY_TIMEOUT_S)
    return {"add": _add_key, "revoke": _revoke_key, "list": _list_keys}[args.what](args, client)


def _validate_arguments(args: argparse.Namespace) -> None:
    if (args.key_name is None) != (args.what == "list"):
        problem = "it takes no NAME" if args.what == "list" else "NAME is missing"
        raise UsageError(f"yrnode keys {args.what}: {problem}; see yrnode keys --help")
    if args.model and args.what != "add":
        raise UsageError(f"yrnode keys {args.what}: --model is only for add")
    if args.all and args.what != "list":
        raise UsageError(f"yrnode keys {args.what}: --all is only for list")


def _add_key(args: argparse.Namespace, client: DaemonClient) -> int:
    """Print only the key to stdout, so that a shell can capture it."""
    body = {"name": args.key_name, "models": args.model}
    answer = client.post("/control/add-key", body)
    if "plan" in answer:
        _print_notes(
            "The cluster has no API key. With this one, the ranks get a generated key, which closes their ports:",
            *(f"  {line}" for line in answer["plan"]),
            "Nothing restarts now. Requests without a key pass until the rollout has ended, and then get 401.",
        )
        require_confirmation(args, "keys add", "Add the key?")
        answer = client.post("/control/add-key", {**body, "may_close": True})
    added: AddedKeyJson = answer
    print_result(args, added, [added["key"]])
    sys.stdout.flush()
    limit = f" for {', '.join(added['models'])}" if added["models"] else ""
    _print_notes(f"added {added['name']}{limit}{_format_confirmed(added)}. Save the key: it cannot be shown again.")
    print_warnings(_list_gaps(added, "rejects the key"))
    if added["needs_rollout"]:
        _print_notes("Next: give each client a key, then run: yrnode rollout")
    return 0


def _revoke_key(args: argparse.Namespace, client: DaemonClient) -> int:
    revoked = _request_revocation(args, client)
    name = revoked["name"] or "this key"
    done = f"{name} was revoked before" if revoked["already_revoked"] else f"revoked {name}"
    print_result(args, revoked, [sanitize_text(done + _format_confirmed(revoked))])
    sys.stdout.flush()
    print_warnings(_list_gaps(revoked, "accepts the key"))
    if revoked["unconfirmed"] and not revoked["in_etcd"]:
        _print_notes(
            f"To revoke it there now, run this command on {shorten_names(list(revoked['unconfirmed']))} too."
        )
    if revoked["unconfirmed"]:
        return 1
    # A single node relies on its files alone.
    return 0 if revoked["in_etcd"] or _find_running_config(args).cluster.has_one_node else 1


def _find_running_config(args: argparse.Namespace) -> RunningConfig:
    # Imported here, because that takes longer than the usual command.
    from yrnode.cli.running_config import find_running_config

    return find_running_config(args)


def _request_revocation(args: argparse.Namespace, client: DaemonClient) -> RevokedKeyJson:
    """Let the daemon revoke the key, or do that in this process while the daemon is down."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            answer: RevokedKeyJson = client.post("/control/revoke-key", {"name": args.key_name})
        except DaemonUnreachable:
            from yrnode.cli.local_revocation import revoke_locally

            if time.monotonic() >= deadline:
                raise
            if revoked := revoke_locally(_find_running_config(args), args.key_name):
                return revoked
            time.sleep(RETRY_S)
        else:
            return answer


def _list_keys(args: argparse.Namespace, client: DaemonClient) -> int:
    listed: KeyListJson = client.post("/control/list-keys", {"with_revoked": args.all})
    print_result(args, listed, _format_list(listed, with_revoked=args.all))
    sys.stdout.flush()
    print_warnings(f"the relay of {node} may have other keys: {why}" for node, why in listed["unconfirmed"].items())
    print_warnings(listed["warnings"])
    return 0


def _format_confirmed(change: KeyChangeJson) -> str:
    nodes = change["confirmed"]
    return f", confirmed by the {'relay' if len(nodes) == 1 else 'relays'} of {shorten_names(nodes)}" if nodes else ""


def _list_gaps(change: KeyChangeJson, risk: str) -> Iterator[str]:
    if not change["in_etcd"]:
        yield "etcd does not have the change: only this node has it, and passes it on when etcd is back"
    for node, why in change["unconfirmed"].items():
        yield f"the relay of {node} has not confirmed, so it possibly {risk}: {why}"
    yield from change["warnings"]


def _format_list(listed: KeyListJson, *, with_revoked: bool) -> list[str]:
    titles = ("name", "models", "added", "revoked") if with_revoked else ("name", "models", "added")
    rows = [
        (
            key["name"],
            ", ".join(key["models"]) or "all",
            _format_origin(key["added_at"], key["added_by"]),
            _format_origin(key["revoked_at"], key["revoked_by"]),
        )[: len(titles)]
        for key in listed["keys"]
    ]
    lines = format_table(titles, rows) if rows else ["no named keys; add one with: yrnode keys add NAME"]
    if file_rows := [(key["name"], ", ".join(key["groups"])) for key in listed["file_keys"]]:
        lines += ["", *format_table(("in the cluster file", "groups"), file_rows)]
    return lines


def _format_origin(at: float | None, user: str) -> str:
    return "" if at is None else f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(at))} by {user}"


def _print_notes(*lines: str) -> None:
    print("\n".join(map(sanitize_text, lines)), file=sys.stderr, flush=True)
