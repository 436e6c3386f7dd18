"""`yrnode status --watch`: a status page that is updated on a terminal, and a line for each change elsewhere."""

from __future__ import annotations

import contextlib
import json
import signal
import sys
import threading
import time
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.segment import SegmentLines
from rich.table import Table
from rich.text import Text

from yrnode.api.card_text import list_card_lines
from yrnode.api.cards import describe_place
from yrnode.cli import broken_pipe
from yrnode.cli.client import DaemonClient, DaemonLocation
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.status_summary import WRITER, format_summary
from yrnode.cli.status_tables import StatusTable, list_tables
from yrnode.cli.table import format_title
from yrnode.model.errors import CommandFailed
from yrnode.model.text import sanitize_text
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.commands import UnknownStatusJson
    from yrnode.interface.status import StatusJson

PERIOD_S = 1.0
STATUS_TIMEOUT_S = 3.0

_STYLES = {
    **dict.fromkeys(("ready", "up"), "green"),
    **dict.fromkeys(("failed", "unreachable", "absent", "fenced"), "bold red"),
    **dict.fromkeys(("unhealthy", "backoff", "stopping", "unknown"), "yellow"),
    **dict.fromkeys(("starting", "restarting", "recovering", "cleaning"), "cyan"),
}
"""Colours of states. Each state is also a word."""


class StatusPoller:
    """Reads the daemon's status, also after the daemon has restarted."""

    def __init__(self, location: DaemonLocation) -> None:
        self._client = DaemonClient(location, STATUS_TIMEOUT_S)
        self.status: StatusJson | None = None
        self.error = ""
        self._answered_at = time.monotonic()

    def poll(self) -> None:
        try:
            self.status = self._client.get_json("/status?traffic=1")
            self._answered_at = time.monotonic()
            self.error = ""
        except CommandFailed as e:
            self.error = str(e)

    @property
    def outage(self) -> str:
        """How long the daemon has not responded, and why. Empty while it responds."""
        duration = format_time_span(time.monotonic() - self._answered_at)
        return f"no response for {duration}: {self.error}" if self.error else ""


def watch_status(location: DaemonLocation, output: str) -> int:
    """Show the status and its changes until Ctrl-C, and then return 0."""
    broken_pipe.exit_on_broken_pipe()
    poller = StatusPoller(location)
    with contextlib.suppress(KeyboardInterrupt):
        if output == "text" and sys.stdout.isatty():
            _update_terminal(poller)
        else:
            _print_changes(poller, output)
    return 0


def _print_changes(poller: StatusPoller, output: str) -> None:
    previous: dict[str, str] = {}
    while True:
        poller.poll()
        states = list_states(poller.status, poller.error)
        changes = [f"{name}: {state}" for name, state in states.items() if previous.get(name) != state]
        changes += [f"{name}: no longer listed" for name in previous if name not in states and not poller.error]
        if changes and output == "json":
            unknown: UnknownStatusJson = {"ready": False, "error": poller.error}
            print(json.dumps(unknown if poller.error else poller.status), flush=True)
        elif changes:
            at = time.strftime("%Y-%m-%d %H:%M:%S")
            print("\n".join(f"{at} {sanitize_text(line)}" for line in changes), flush=True)
        previous = states
        time.sleep(PERIOD_S)


def list_states(status: StatusJson | None, error: str = "") -> dict[str, str]:
    """Return the states whose changes are printed.

    They have no numbers that change all the time, such as durations.
    """
    if error or status is None:
        return {"yrnode": f"no response: {error}"}
    states = {
        f"cluster {status['cluster']}": status["service"]["state"].replace("-", " ").upper(),
        status["node"]: "ready" if status["ready"] else "NOT READY",
    }
    for incident in status["incidents"]:
        states[f"incident {incident['name']}"] = f"{incident['cause']}; {incident['advice']['text']}"
    for problem in status["problems"]:
        place = describe_place(problem) or "cluster"
        states[f"problem {problem['kind']} ({place})"] = problem["advice"]["text"]
    for notice in status["config"]["notices"]:
        lines = list_card_lines(WRITER.write_notice(notice), status["at"])
        states[f"config ({notice['target'] or notice['kind']})"] = "; ".join(lines)
    for name, component in status["components"].items():
        slow = ", slower than usual" if component["progress"] and component["progress"]["is_slow"] else ""
        reason = "" if component["state"] in ("ready", "starting") else f": {component['reason']}"
        states[name] = f"{component['state']}{slow}{reason}"
    for name, group in status["cluster_groups"].items():
        states[f"group {name}"] = f"{group['state']} (generation {group['generation'] or 'unknown'})"
    return states | {f"node {name}": status["nodes"][name]["state"] for name in status["peers"]}


def _update_terminal(poller: StatusPoller) -> None:
    # Characters that the terminal's encoding does not have are replaced.
    sys.stdout.reconfigure(errors="replace")  # type: ignore[union-attr]
    console = Console(highlight=False, emoji=False, markup=False)
    redraw = threading.Event()
    done = threading.Event()

    def poll() -> None:
        while not done.is_set():
            poller.poll()
            redraw.set()
            done.wait(PERIOD_S)

    signal.signal(signal.SIGWINCH, lambda number, frame: redraw.set())
    # In a thread, so that the page is updated while the daemon hangs.
    threading.Thread(target=poll, daemon=True).start()
    # An exit restores the terminal.
    with exit_on_signals(), Live(console=console, screen=True, auto_refresh=False, transient=True) as live:
        try:
            while True:
                live.update(_render_screen(console, poller), refresh=True)
                redraw.wait(PERIOD_S)
                redraw.clear()
        finally:
            done.set()


def _render_screen(console: Console, poller: StatusPoller) -> SegmentLines:
    """Render the status page in the terminal's present size. Lines that do not fit are counted."""
    lines = console.render_lines(render_live_view(poller.status, poller.outage), pad=False)
    height = max(1, console.height - 1)
    if len(lines) > height:
        more = Text(f"… {len(lines) - height + 1} more lines: enlarge the terminal, or run yrnode status")
        lines = [*lines[: height - 1], *console.render_lines(more, pad=False)[:1]]
    return SegmentLines(lines, new_lines=True)


def render_live_view(status: StatusJson | None, outage: str) -> RenderableType:
    """Render the status page, with a warning above it if the daemon does not respond.

    `status` is the last one, or None before the first. `outage` is why there is no response, or empty.
    """
    last = "; last known status:" if status else ""
    parts: list[RenderableType] = [Text(f"{sanitize_text(outage)}{last}", style="bold red")] if outage else []
    if status is None:
        return Group(*parts, Text("" if outage else "connecting to yrnode …"))
    headline, *notes = (Text(line) for line in format_summary(status))
    headline.stylize({"serving": "green", "not-serving": "bold red"}.get(status["service"]["state"], "yellow"))
    for note in notes:
        note.stylize("yellow")
    parts += [headline, *notes]
    for table in list_tables(status):
        parts += [Text(""), _render_table(table)]
    return Group(*parts)


def _render_table(table: StatusTable) -> Table:
    """Render a table whose last column takes the rest of the terminal's width."""
    rendered = Table(box=None, pad_edge=False, show_edge=False, expand=True, header_style="bold")
    for column in table.columns[:-1]:
        rendered.add_column(format_title(column), no_wrap=True)
    rendered.add_column(format_title(table.columns[-1]), ratio=1, overflow="fold")
    for row in table.rows:
        cells = [Text(sanitize_text(cell), style=_STYLES.get(str(cell), "")) for cell in row]
        if row[1] == "ready":
            # A component without a problem needs one line only.
            cells[-1].no_wrap = True
            cells[-1].overflow = "ellipsis"
        rendered.add_row(*cells)
    return rendered
