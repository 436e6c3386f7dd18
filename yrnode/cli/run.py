"""`yrnode run`: run the daemon, in the foreground or below an init process that restarts it."""

import argparse
import faulthandler
import os
import signal
import sys

from yrnode.cli.imports import speed_up_imports
from yrnode.model.errors import UsageError
from yrnode.model.units import parse_duration

MIN_WATCHDOG_S = 5.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--init",
        action="store_true",
        help="for containers: run the daemon as a child of a small init process, which reaps orphans, forwards "
        "signals, and restarts the daemon if it dies or hangs; components keep running meanwhile",
    )
    parser.add_argument(
        "--watchdog",
        metavar="TIME",
        help="with --init: restart the daemon if its reconcile loop stalls for this long, such as 1m (default: 30s)",
    )


def run(args: argparse.Namespace) -> int:
    """Return 0 after an orderly stop. UsageError before anything has started."""
    from yrnode.node.container.contract import is_child_of_init

    below_init = is_child_of_init()
    if args.init and not below_init:
        return _run_init(args)
    if args.watchdog and not args.init:
        raise UsageError("yrnode run: --watchdog requires --init")
    return _run_daemon(args, below_init)


def _run_daemon(args: argparse.Namespace, below_init: bool) -> int:
    from yrnode.node.container.contract import unblock_signals
    from yrnode.process.systemd_job import find_own_unit

    unit = find_own_unit()
    early_signals: list[int] = []
    if unit is not None or below_init:
        # The daemon must not end before it has adopted the running components, which no process would stop then.
        signal.signal(signal.SIGTERM, lambda number, frame: early_signals.append(number))
        # The watchdog's SIGABRT then logs where the daemon hangs.
        faulthandler.enable()
    if below_init:
        # The others are unblocked when the event loop handles them.
        unblock_signals(signal.SIGTERM, signal.SIGCHLD)
    # pydantic would load the plugins of all installed packages. Components do not inherit this variable.
    os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"
    # Imported here because it takes long: the init process does not need it, and SIGTERM must be handled before.
    with speed_up_imports():
        from yrnode.cli.daemon import run_daemon

    return run_daemon(args, unit, below_init, early_signals)


def _run_init(args: argparse.Namespace) -> int:
    from yrnode.config.paths import INSTALL_DIR, INSTALLED_COMMAND
    from yrnode.node.container.init_process import WATCHDOG_S, InitProcess
    from yrnode.process.python_command import build_yrnode_command
    from yrnode.telemetry.log import configure_logging

    try:
        watchdog_s = parse_duration(args.watchdog) if args.watchdog else WATCHDOG_S
    except ValueError as e:
        raise UsageError(f"yrnode run: --watchdog: {e}") from None
    if watchdog_s < MIN_WATCHDOG_S:
        raise UsageError(f"yrnode run: --watchdog: {args.watchdog} is too short; use {MIN_WATCHDOG_S:g}s or more")
    configure_logging()
    # Through the link, the next daemon has the version that is installed by then.
    is_installed = sys.prefix.startswith(f"{INSTALL_DIR}/venvs/")
    command = [str(INSTALLED_COMMAND)] if is_installed else build_yrnode_command()
    return InitProcess([*command, *sys.argv[1:]], watchdog_s).run()
