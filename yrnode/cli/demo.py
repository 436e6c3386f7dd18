"""`yrnode demo`: a complete stack in the foreground, in a temporary directory, with its live status."""

from __future__ import annotations

import argparse
import contextlib
import json
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from yrnode.cli.client import DaemonClient, DaemonLocation, locate_daemon
from yrnode.cli.status import format_text
from yrnode.cli.table import format_table, print_result
from yrnode.cli.verify import run_verification
from yrnode.demo import cpu_replicas, model_showcase
from yrnode.demo.client import MODEL_NAME
from yrnode.demo.hub_model import validate_model_name
from yrnode.demo.progress import show_progress
from yrnode.demo.stack import MAX_NODES, DemoStack
from yrnode.demo.surviving_stream import stream_through_kill
from yrnode.model.errors import EXIT_USAGE, CommandFailed, UsageError
from yrnode.model.text import shorten_names
from yrnode.process.process_table import read_process
from yrnode.process.python_command import build_yrnode_command
from yrnode.process.termination import signal_processes
from yrnode.programs.vllm.client.verification import VerificationReport

if TYPE_CHECKING:
    from yrnode.interface.commands import DemoJson, ShowcaseJson

READY_TIMEOUT_S = 120.0
READY_TIMEOUT_PER_NODE_S = 20.0
"""The time that each node adds to the wait for readiness, since all nodes share this machine."""
READY_TIMEOUT_WITH_MODEL_S = 600.0
_POLL_PERIOD_S = 0.1
_REDRAW_PERIOD_S = 0.5
_print_progress = partial(print, file=sys.stderr, flush=True)
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--once", action="store_true", help="start, verify, print the result, and stop")
    parser.add_argument("--nodes", type=int, default=1, metavar="N", help="number of nodes, on loopback addresses")
    parser.add_argument("--model", metavar="DIR", help="run the vLLM in PATH with this model, not the fake vLLM")
    parser.add_argument(
        "--hub-model",
        metavar="NAME",
        help="download this chat model from the model hub, and show a cache hit and a resumed stream on two "
        "replicas of the vLLM in PATH, which must be a build for CPUs",
    )
    parser.add_argument("--relay", action="store_true", help="add a relay, and kill the ranks during a stream")
    parser.add_argument("extra", nargs="*", metavar="-- FLAG", help="with a real model: more flags for vllm serve")


def validate_arguments(args: argparse.Namespace) -> None:
    """Raise UsageError for a wrong value or combination. `make demo-model` calls it before it installs vLLM."""
    if args.hub_model and (args.model or args.relay or args.nodes != 1):
        raise UsageError("--hub-model has its own model and relay on one node; remove --model, --relay and --nodes")
    if args.hub_model is not None:
        validate_model_name(args.hub_model)
        cpu_replicas.parse_replica_flags(args.extra)
    if not 1 <= args.nodes <= MAX_NODES:
        raise UsageError(f"--nodes {args.nodes}: use a number from 1 to {MAX_NODES}")
    if args.model and args.nodes > 1:
        raise UsageError("--model runs on one node; remove --nodes")
    if args.relay and (args.model or args.once):
        raise UsageError("--relay runs without --model and --once; remove one of them")
    if args.extra and not args.model and not args.hub_model:
        raise UsageError("flags for vllm serve need --model or --hub-model")
    if args.model and not Path(args.model).is_dir():
        raise UsageError(f"--model {args.model}: no such directory; give the directory of the model's weights")


def run(args: argparse.Namespace) -> int:
    validate_arguments(args)
    for number in _SIGNALS:
        signal.signal(number, signal.default_int_handler)
    if args.hub_model:
        stack = cpu_replicas.create_model_stack(args.hub_model, args.extra)
    else:
        stack = DemoStack(Path(args.model) if args.model else None, args.extra, args.nodes, args.relay)
    for note in stack.notes:
        _print_progress(f"yrnode demo: {note}")
    try:
        return _run_once(stack, args) if args.once else _run_until_interrupted(stack, args)
    finally:
        _ignore_signals()
        stack.stop()
        stack.remove()


def _ignore_signals() -> None:
    """Ignore the signals that end the demo, so that another Ctrl-C does not interrupt its stop."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _locate_daemons(stack: DemoStack) -> list[DaemonLocation]:
    config = str(stack.config)
    return [locate_daemon(argparse.Namespace(config=config, node=daemon.node)) for daemon in stack.daemons]


def _run_once(stack: DemoStack, args: argparse.Namespace) -> int:
    has_model = args.model or args.hub_model
    timeout_s = READY_TIMEOUT_WITH_MODEL_S if has_model else READY_TIMEOUT_S + READY_TIMEOUT_PER_NODE_S * args.nodes
    started_at = stack.start()
    statuses = _wait_until_ready(stack, started_at + timeout_s)
    ready = all(status["ready"] for status in statuses.values())
    duration_s = round(time.monotonic() - started_at, 2) if ready else None
    report = _verify_stack(stack) if ready else VerificationReport(())
    output = sys.stderr if args.output == "json" else sys.stdout
    showcase = _run_showcase(stack, output) if ready and args.hub_model else None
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
    if showcase:
        result["showcase"] = showcase
    failures = model_showcase.list_failures(showcase) if showcase else []
    print_result(args, result, _format_result(result) + [f"FAILED: {failure}" for failure in failures])
    return 0 if ready and report.passed and not leftovers and not failures else 1


def _verify_stack(stack: DemoStack) -> VerificationReport:
    with show_progress("verifying the ranks", lambda: "waiting for responses"):
        # All nodes together: only a prompt that another rank has stored is read from the external cache.
        return run_verification(str(stack.config), *(daemon.node for daemon in stack.daemons))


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

    def list_states() -> list[tuple[str, str]]:
        return [(name, part["state"]) for status in statuses.values() for name, part in status["components"].items()]

    def describe() -> str:
        return f"waiting for {shorten_names([name for name, state in list_states() if state != 'ready']) or 'yrnode'}"

    with show_progress(f"starting in {stack.dir}", describe):
        while time.monotonic() < deadline:
            _check_daemons(stack)
            for node, client in clients.items():
                with contextlib.suppress(CommandFailed):
                    statuses[node] = client.get_json("/status")
            has_failed = any(state == "failed" for _, state in list_states())
            if has_failed or all(status["ready"] for status in statuses.values()):
                break
            time.sleep(_POLL_PERIOD_S)
    return statuses


def _check_daemons(stack: DemoStack) -> None:
    daemon = stack.find_exited_daemon()
    if daemon is not None:
        error = UsageError if daemon.process.returncode == EXIT_USAGE else CommandFailed
        raise error(daemon.get_last_line())


def _run_until_interrupted(stack: DemoStack, args: argparse.Namespace) -> int:
    stack.start()
    try:
        if args.hub_model:
            _serve_model(stack)
        else:
            _show_status(stack, _show_stream(stack) if args.relay else [])
    except KeyboardInterrupt:
        _ignore_signals()
        _print_progress("yrnode demo: stopping")
    stopped = stack.stop()
    leftovers = stack.list_leftovers()
    for line in leftovers:
        _print_progress(f"leftover: {line}")
    return 0 if stopped and not leftovers else 1


def _find_program() -> Sequence[str]:
    """Return the command that starts this yrnode, also in a terminal with another PATH and working directory."""
    script = Path(sys.argv[0]).absolute()
    return [str(script)] if script.name == "yrnode" else build_yrnode_command()


def _show_stream(stack: DemoStack) -> list[str]:
    """Show a stream that survives its rank, and return the lines that were printed."""
    timeout_s = READY_TIMEOUT_S + READY_TIMEOUT_PER_NODE_S * len(stack.daemons)
    statuses = list(_wait_until_ready(stack, time.monotonic() + timeout_s).values())
    if not all(status["ready"] for status in statuses):
        return []

    components = (item for status in statuses for item in status["components"].items())
    ranks = [read_process(part["pid"]) for name, part in components if name.startswith("rank/")]
    kill_ranks = partial(signal_processes, filter(None, ranks), signal.SIGKILL)
    url = f"{statuses[0]['router']['url']}/v1"
    text = f"for an OpenAI client: {url}, model {MODEL_NAME}\n"
    print(text, end="", flush=True)
    try:
        for part in stream_through_kill(url, kill_ranks):
            print(part, end="", flush=True)
            text += part
    finally:
        print()
    return [*text.splitlines(), ""]


def _run_showcase(stack: DemoStack, output: TextIO) -> ShowcaseJson:
    (client,) = map(DaemonClient, _locate_daemons(stack))
    status = client.get_json("/status")
    replicas = [
        model_showcase.DemoReplica(rank, url, status["components"][rank]["pid"])
        for rank, url in cpu_replicas.list_rank_urls(stack).items()
    ]

    def count_resumed() -> int:
        return sum(counts["resumed"] for counts in client.get_json("/traffic")["relays"].values())

    try:
        return model_showcase.run_showcase(replicas, status["router"]["url"], count_resumed, output)
    except CommandFailed as e:
        # The logs are removed with the demo's directory.
        raise CommandFailed("; ".join([str(e), *client.get_json("/status")["reasons"]])) from None


def _serve_model(stack: DemoStack) -> None:
    """Run the showcase, and serve until the user interrupts. No live status replaces the text on the screen."""
    (status,) = _wait_until_ready(stack, time.monotonic() + READY_TIMEOUT_WITH_MODEL_S).values()
    if not status["ready"]:
        raise CommandFailed(f"demo: the cluster did not start: {'; '.join(status['reasons'])}")
    failures = model_showcase.list_failures(_run_showcase(stack, sys.stdout))
    url = f"{status['router']['url']}/v1"
    body = {"model": MODEL_NAME, "messages": [{"role": "user", "content": "What is a lighthouse?"}], "max_tokens": 80}
    request = ["curl", "--noproxy", "*", f"{url}/chat/completions", "-H", "Content-Type: application/json"]
    lines = [
        *(f"FAILED: {failure}" for failure in failures),
        f"The cluster keeps serving, and restarts the killed rank. For an OpenAI client: {url}, model {MODEL_NAME}",
        f"a request: {shlex.join([*request, '-d', json.dumps(body)])}",
        *_list_hints(stack),
        "to stop: Ctrl-C",
    ]
    print("\n".join(lines), flush=True)
    while True:
        _check_daemons(stack)
        time.sleep(_REDRAW_PERIOD_S)


def _list_hints(stack: DemoStack) -> list[str]:
    """Return how to see the status from elsewhere."""
    *others, last = _locate_daemons(stack)
    command = [*_find_program(), "status", "--config", str(stack.config)]
    command += ["--node", last.node] if others else []
    return [f"in another terminal: {shlex.join(command)}", f"in a browser: http://{last.host}:{last.port}/"]


def _show_status(stack: DemoStack, heading: Sequence[str]) -> None:
    """Show the status of all nodes, or the daemons' logs if stdout is not a terminal."""
    offsets = dict.fromkeys(stack.daemons, 0)
    clients = list(map(DaemonClient, _locate_daemons(stack)))
    hints = _list_hints(stack)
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
