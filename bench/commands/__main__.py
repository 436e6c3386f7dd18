"""`make bench ONLY=commands`: the CPU time of each command and route, with a small and a ten times larger input."""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import os
import re
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from bench.about import ROOT
from bench.commands.cases import ASKS_DAEMON_S, COMMANDS, ROUTES
from bench.commands.inputs import LARGE, NODE, SMALL, start_node
from tests.support.node import RunningNode
from yrnode.cli.client import UnixConnection
from yrnode.config.paths import CONTROL_SOCKET

TIMEOUT_S = 120
SCRIPTS = ROOT / "tests/importer/scripts"
SCRIPTS_BY_SCALE = {SMALL: "a3", LARGE: "pd"}
_SETTLE_S = 0.005
"""The CPU clock of another process lags until that process waits, or until the next tick of the scheduler."""
_MAIN = "import sys; from yrnode.cli.main import main; sys.exit(main())"

Measurement = Callable[[], tuple[float, int]]
"""A function that returns the CPU seconds of one run, and its exit code or HTTP status."""


def time_command(checkout: Path, node: RunningNode, scale: int, line: str) -> tuple[float, int]:
    """Run a command as an operator on the node does. The time includes that of its child processes."""
    scripts = sorted(map(str, (SCRIPTS / SCRIPTS_BY_SCALE[scale]).rglob("*.sh")))
    words = [part for word in line.split() for part in (scripts if word == "SCRIPTS" else [word])]
    env = {**os.environ, "PYTHONPATH": str(checkout), "YRNODE_CONFIG": str(node.config)}
    with tempfile.TemporaryDirectory() as directory:
        before = _read_children_time()
        done = subprocess.run(
            [sys.executable, "-c", _MAIN, *words],
            env=env,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        used_s = _read_children_time() - before
    if done.returncode not in (0, 1) or b"Traceback" in done.stderr:
        raise RuntimeError(f"yrnode {line} has exited with {done.returncode}: {done.stderr.decode()[-2000:]}")
    return used_s, done.returncode


def _read_children_time() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def time_route(node: RunningNode, route: str, body: dict[str, Any] | None) -> tuple[float, int]:
    """Send a request, and measure the daemon's time until the response ends, or until a stream has its status."""
    assert node.process is not None
    # Linux derives the ID of a process's CPU clock from its pid. The times in /proc have steps of 10 ms.
    clock = ~node.process.pid << 3 | 2
    method, path = route.split()
    with contextlib.closing(UnixConnection(node.dir / NODE / "run" / CONTROL_SOCKET, TIMEOUT_S)) as connection:
        before = time.clock_gettime(clock)
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        for line in response:
            if line == b"event: status\n":
                break
        time.sleep(_SETTLE_S)
        return time.clock_gettime(clock) - before, response.status


def take_turns(measurements: Mapping[str, Measurement], rounds: int) -> tuple[dict[str, float], str]:
    """Return the median of each measurement, and all codes that have occurred."""
    results = [{name: measure() for name, measure in measurements.items()} for _ in range(rounds)]
    medians = {name: statistics.median(each[name][0] for each in results) for name in measurements}
    codes = {code for each in results for _, code in each.values()}
    return medians, ", ".join(map(str, sorted(codes)))


def list_misses(medians: Mapping[str, float], target_s: float) -> list[str]:
    misses = [size for size in ("small", "large") if medians[size] > target_s]
    return misses + (["growth"] if medians["large"] > medians["small"] * LARGE / SMALL else [])


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*titles: str) -> None:
    print()
    print_row(*titles)
    print_row(*["---"] * len(titles))


def measure_commands(nodes: Mapping[int, RunningNode], args: argparse.Namespace) -> list[str]:
    """Print the table of the commands, and return those that miss a target."""
    columns = {"small": (ROOT, SMALL), "large": (ROOT, LARGE)}
    if args.baseline:
        columns |= {"baseline, small": (args.baseline, SMALL), "baseline, large": (args.baseline, LARGE)}
    for checkout in {checkout for checkout, _ in columns.values()}:
        # An installation has its bytecode too.
        compileall.compile_dir(checkout / "yrnode", quiet=1)
    print_header("command, in seconds", *columns, "target", "exit code", "missed")
    missed = []
    for line in filter(args.only.search, COMMANDS):
        runs = {
            name: partial(time_command, path, nodes[scale], scale, line) for name, (path, scale) in columns.items()
        }
        medians, codes = take_turns(runs, args.rounds)
        misses = list_misses(medians, COMMANDS[line])
        print_row(line, *(f"{each:.2f}" for each in medians.values()), COMMANDS[line], codes, ", ".join(misses))
        missed += [line] if misses else []
    return missed


def measure_routes(nodes: Mapping[int, RunningNode], args: argparse.Namespace) -> list[str]:
    """Print the table of the routes, and return those that miss a target."""
    print_header("route, in milliseconds", "small", "large", "status", "missed")
    missed = []
    for route in filter(args.only.search, ROUTES):
        small, large = (partial(time_route, nodes[scale], route, ROUTES[route]) for scale in (SMALL, LARGE))
        medians, codes = take_turns({"small": small, "large": large}, args.rounds)
        misses = list_misses(medians, ASKS_DAEMON_S)
        print_row(route, *(f"{1000 * each:.1f}" for each in medians.values()), codes, ", ".join(misses))
        missed += [route] if misses else []
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="select commands and routes")
    parser.add_argument("--baseline", type=Path, metavar="DIR", help="also time the commands of this checkout")
    args = parser.parse_args()
    with start_node(SMALL) as small, start_node(LARGE) as large:
        nodes = {SMALL: small, LARGE: large}
        missed = measure_commands(nodes, args) + measure_routes(nodes, args)
    if missed:
        print(f"\nmissed: {', '.join(missed)}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
