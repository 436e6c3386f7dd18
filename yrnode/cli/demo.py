"""`yrnode demo`: a complete stack in the foreground, in a temporary directory, with its live status."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.cli.client import DaemonClient, DaemonLocation, locate_daemon
from yrnode.cli.status import format_text
from yrnode.cli.table import format_table, print_result
from yrnode.cli.verify import run_verification
from yrnode.extras.demo.stack import MAX_NODES, DemoStack
from yrnode.extras.demo.surviving_stream import stream_through_kill
from yrnode.model.errors import EXIT_USAGE, CommandFailed, UsageError
from yrnode.process.process_table import read_process
from yrnode.process.python_command import build_yrnode_command
from yrnode.process.termination import signal_processes
from yrnode.programs.vllm.client.verification import VerificationReport

if TYPE_CHECKING:
    from yrnode.interface.commands import DemoJson

READY_TIMEOUT_S = 120.0
READY_TIMEOUT_PER_NODE_S = 20.0
"""Added for each node, since all nodes share this machine."""
READY_TIMEOUT_WITH_MODEL_S = 600.0
_POLL_PERIOD_S = 0.1
_REDRAW_PERIOD_S = 0.5
_print_progress = partial(print, file=sys.stderr, flush=True)
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--once", action="store_true", help="start, verify, print the result, and stop")
    parser.add_argument("--nodes", type=int, default=1, metavar="N", help="number of nodes, on loopback addresses")
    parser.add_argument("--model", metavar="DIR", help="run the vLLM in PATH with this model, not the fake vLLM")
    parser.add_argument("--relay", action="store_true", help="add a relay, and kill the ranks during a stream")
    parser.add_argument("extra", nargs="*", metavar="-- FLAG", help="with --model: more flags for vllm serve")


def run(args: argparse.Namespace) -> int:
    if not 1 <= args.nodes <= MAX_NODES:
        raise UsageError(f"--nodes {args.nodes}: use a number from 1 to {MAX_NODES}")
    if args.model and args.nodes > 1:
        raise UsageError("--model runs on one node; remove --nodes")
    if args.relay and (args.model or args.once or args.nodes > 1):
        raise UsageError("--relay runs without --model, --nodes and --once; remove one of them")
    if args.extra and not args.model:
        raise UsageError("flags for vllm serve need --model")
    if args.model and not Path(args.model).is_dir():
        raise UsageError(f"--model {args.model}: no such directory; give the directory of the model's weights")

    for number in _SIGNALS:
        signal.signal(number, signal.default_int_handler)
    stack = DemoStack(Path(args.model) if args.model else None, args.extra, args.nodes, args.relay)
    for note in stack.notes:
        _print_progress(f"yrnode demo: {note}")
    timeout_s = READY_TIMEOUT_WITH_MODEL_S if args.model else READY_TIMEOUT_S + READY_TIMEOUT_PER_NODE_S * args.nodes
    try:
        return _run_once(stack, args, timeout_s) if args.once else _run_until_interrupted(stack, args.relay)
    finally:
        _ignore_signals()
        stack.stop()
        stack.remove()


def _ignore_signals() -> None:
    """Another Ctrl-C must not interrupt the stop."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _locate_daemons(stack: DemoStack) -> list[DaemonLocation]:
    config = str(stack.config)
    return [locate_daemon(argparse.Namespace(config=config, node=daemon.node)) for daemon in stack.daemons]


def _run_once(stack: DemoStack, args: argparse.Namespace, timeout_s: float) -> int:
    started_at = stack.start()
    _print_progress(f"yrnode demo: starting in {stack.dir}")
    statuses = _wait_until_ready(stack, started_at + timeout_s)
    ready = all(status["ready"] for status in statuses.values())
    duration_s = round(time.monotonic() - started_at, 2) if ready else None
    # All nodes together: only a prompt that another rank has stored is read from the external cache.
    report = run_verification(str(stack.config), *statuses) if ready else VerificationReport(())
    _ignore_signals()
    stopped = stack.stop()
    leftovers = stack.list_leftovers() + ([] if stopped else ["a daemon did not stop correctly"]) + stack.remove()
    result: DemoJson = {
        "ready": ready,
        "start_duration_s": duration_s,
        "components": {
            name if len(statuses) == 1 else f"{node} {name}": _summarize_component(component)
            for node, status in statuses.items()
            for name, component in status["components"].items()
        },
        "verify": {"completion": report.completion, "external_cache_hits": report.external_hits if ready else 0},
        "left_over": leftovers,
        "reasons": [reason for status in statuses.values() if not status["ready"] for reason in status["reasons"]],
    }
    print_result(args, result, _format_result(result))
    return 0 if ready and report.passed and not leftovers else 1


def _summarize_component(component: dict[str, Any]) -> Any:
    return {key: component[key] for key in ("tier", "state", "start_duration_s", "restarts", "generation", "reason")}


def _format_result(result: DemoJson) -> list[str]:
    rows = [(name, c["state"], c["start_duration_s"], c["reason"]) for name, c in result["components"].items()]
    hits = result["verify"]["external_cache_hits"]
    duration_s = result["start_duration_s"]
    return [
        *format_table(("component", "state", "start s", "reason"), rows),
        "",
        f"ready: {'NO' if duration_s is None else f'after {duration_s} s'}",
        *(f"  {reason}" for reason in result["reasons"]),
        f"completion on every rank: {'yes' if result['verify']['completion'] else 'NO'}",
        f"external cache hits: {hits}{' tokens' if isinstance(hits, int) else ''}",
        f"leftovers after the stop: {', '.join(result['left_over']) or 'none'}",
    ]


def _wait_until_ready(stack: DemoStack, deadline: float) -> dict[str, dict[str, Any]]:
    """Return each node's status once all are ready, at the deadline, or if a component has failed permanently."""
    clients = {location.node: DaemonClient(location) for location in _locate_daemons(stack)}
    unknown: dict[str, Any] = {"ready": False, "reasons": ["the daemon did not respond"], "components": {}}
    statuses = dict.fromkeys(clients, unknown)
    while time.monotonic() < deadline:
        _check_daemons(stack)
        for node, client in clients.items():
            with contextlib.suppress(CommandFailed):
                statuses[node] = client.get_json("/status")
        states = [component["state"] for status in statuses.values() for component in status["components"].values()]
        if all(status["ready"] for status in statuses.values()) or "failed" in states:
            break
        time.sleep(_POLL_PERIOD_S)
    return statuses


def _check_daemons(stack: DemoStack) -> None:
    daemon = stack.find_exited_daemon()
    if daemon is not None:
        error = UsageError if daemon.process.returncode == EXIT_USAGE else CommandFailed
        raise error(daemon.get_last_line())


def _run_until_interrupted(stack: DemoStack, has_relay: bool) -> int:
    stack.start()
    try:
        _show_status(stack, _show_stream(stack) if has_relay else [])
    except KeyboardInterrupt:
        _ignore_signals()
        _print_progress("yrnode demo: stopping")
    stopped = stack.stop()
    leftovers = stack.list_leftovers()
    for line in leftovers:
        _print_progress(f"leftover: {line}")
    return 0 if stopped and not leftovers else 1


def _find_program() -> Sequence[str]:
    """This yrnode, for a terminal with another PATH and working directory."""
    script = Path(sys.argv[0]).absolute()
    return [str(script)] if script.name == "yrnode" else build_yrnode_command()


def _show_stream(stack: DemoStack) -> list[str]:
    """Return the lines that were printed."""
    _print_progress(f"yrnode demo: starting in {stack.dir}")
    (status,) = _wait_until_ready(stack, time.monotonic() + READY_TIMEOUT_S).values()
    if not status["ready"]:
        return []

    ranks = [read_process(part["pid"]) for name, part in status["components"].items() if name.startswith("rank/")]
    kill_ranks = partial(signal_processes, filter(None, ranks), signal.SIGKILL)
    text = ""
    try:
        for part in stream_through_kill(f"{status['router']['url']}/v1", kill_ranks):
            print(part, end="", flush=True)
            text += part
    except (OSError, LookupError) as e:
        raise CommandFailed(f"demo: the stream broke off: {e}") from None
    finally:
        print()
    return [*text.splitlines(), ""]


def _show_status(stack: DemoStack, heading: Sequence[str]) -> None:
    """Show the status of all nodes, or the daemons' logs if stdout is not a terminal."""
    locations = _locate_daemons(stack)
    offsets = dict.fromkeys(stack.daemons, 0)
    clients = list(map(DaemonClient, locations))
    last = locations[-1]
    command = [*_find_program(), "status", "--config", str(stack.config)]
    command += ["--node", last.node] if len(clients) > 1 else []
    hints = [f"in another terminal: {shlex.join(command)}", f"in a browser: http://{last.host}:{last.port}/"]
    print("\n".join(hints), flush=True)
    while True:
        _check_daemons(stack)
        if sys.stdout.isatty():
            lines = [*heading, *stack.notes, *hints, "to stop: Ctrl-C"]
            for client in clients:
                with contextlib.suppress(CommandFailed):
                    lines += ["", *format_text(client.get_json("/status"))]
            page = "".join(f"{line}\x1b[K\n" for line in lines)
            print(f"\x1b[H{page}\x1b[J", end="", flush=True)
        else:
            for daemon in stack.daemons:
                with open(daemon.output, "rb") as log:
                    log.seek(offsets[daemon])
                    output = log.read()
                offsets[daemon] += len(output)
                print(output.decode("utf-8", "replace"), end="", flush=True)
        time.sleep(_REDRAW_PERIOD_S)
