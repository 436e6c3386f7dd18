"""`yrnode probe live|ready|router`: an exit code for the health check of a container or a load balancer."""

import argparse

from yrnode.cli.client import DaemonClient, DaemonTimeout, locate_daemon, locate_quickly
from yrnode.cli.table import print_result
from yrnode.model.errors import CommandFailed
from yrnode.model.text import sanitize_text

_TIMEOUT_S = 2.0
_PATHS = {"ready": "/readyz", "router": "/routerz"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "what",
        choices=("live", "ready", "router"),
        help="live: fails only if a component has failed permanently or yrnode does not run; ready: succeeds if all "
        "components of this node are ready, and its groups are served by all their nodes and the router; "
        "router: succeeds if the router of this node serves",
    )


def run(args: argparse.Namespace) -> int:
    """Run the probe, and return 0 or 1 within a few seconds. The daemon responds from its last check results."""
    try:
        client = DaemonClient(locate_quickly(args) or locate_daemon(args), _TIMEOUT_S)
        reasons = _check_live(client) if args.what == "live" else _list_reasons(client, _PATHS[args.what])
    except CommandFailed as e:
        reasons = [str(e)]
    state = "serving" if args.what == "router" else args.what
    line = f"not {state}: {'; '.join(reasons)}" if reasons else state
    print_result(args, {state: not reasons, "reasons": reasons}, [sanitize_text(line)])
    return 1 if reasons else 0


def _check_live(client: DaemonClient) -> list[str]:
    """Return the reasons why the node is not alive.

    An overloaded daemon, which rejects or delays requests, is alive.
    """
    _, answer = client.get("/livez")
    if isinstance(answer, dict) and answer.get("alive") is False:
        return ["yrnode's reconcile loop is stalled; restart yrnode"]
    try:
        code, status = client.get("/status")
    except DaemonTimeout:
        return []
    components = status["components"] if code == 200 else {}
    return [f"{name} failed: {c['reason']}" for name, c in components.items() if c["state"] == "failed"]


def _list_reasons(client: DaemonClient, path: str) -> list[str]:
    code, answer = client.get(path)
    return [] if code == 200 else answer.get("reasons") or [answer.get("error") or f"HTTP {code} from {path}"]
