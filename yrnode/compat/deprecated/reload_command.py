"""`yrnode reload`: the daemon compares its cluster file with the current revision. Nothing is changed."""

import argparse
from collections.abc import Mapping
from typing import Any

from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.table import print_result
from yrnode.model.change_text import describe_change
from yrnode.model.text import sanitize_text

_TIMEOUT_S = 60.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add nothing: this command has only the common options."""


def run(args: argparse.Namespace) -> int:
    """Return 0 whether or not anything differs. UsageError if the file is invalid."""
    result = DaemonClient(locate_daemon(args, warn=False), _TIMEOUT_S).post("/control/reload", {})
    print_result(args, result, format_comparison(result))
    return 0


def format_comparison(result: Mapping[str, Any]) -> list[str]:
    if not result["changed"] and not result["components"]:
        return [sanitize_text(f"{result['file']}: nothing differs from the current revision")]
    lines = [f"{result['file']} differs from the current revision:"]
    changes = [f"  {c['key']}: {describe_change(c['old'], c['new'])}" for c in result["changed"]]
    lines += changes or ["  a script of env_from has changed"]
    lines += (
        f"a rollout would restart on {node}: {', '.join(names)}" for node, names in result["components"].items()
    )
    if result["stranded"]:
        lines.append(f"{', '.join(result['stranded'])} cannot change while the cluster runs")
    lines.append("nothing was changed; to use the file, run: yrnode apply")
    return [sanitize_text(line) for line in lines]
