"""`yrnode status --watch` on a terminal: any width, with and without colour, while the daemon restarts."""

import asyncio
import fcntl
import io
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import termios

import pytest
from rich.console import Console

from tests.api.fake_node_handle import PROVEN, FakeNodeHandle, snapshot, spec, view
from tests.cli.command_line import INCIDENT
from tests.support.waiting import scale, until
from yrnode.api.routes import get_current_status
from yrnode.api.server import ApiServer
from yrnode.cli.status_tables import build_check_table
from yrnode.cli.status_watch import render_live_view
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail
from yrnode.model.facts import StartTimes
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.rank_start import RankStart, StartMarker, StartPhase

KILLED = Cause(Reason.EXITED, "was killed by SIGKILL", "\x1b[31mwait status 9", "rank/serve/1", "n1")
SGR = re.compile(r"\x1b\[([\d;]*)m")
OTHER = re.compile(r"\x1b[\[(][?\d;]*[a-ln-zA-Z]")


def draw(status, width=80, outage="", **env):
    """The lines as a terminal receives them."""
    out = io.StringIO()
    console = Console(file=out, width=width, force_terminal=True, highlight=False, _environ={"TERM": "xterm", **env})
    console.print(render_live_view(status, outage))
    return out.getvalue().splitlines()


def remove_styles(lines):
    return [SGR.sub("", line).rstrip() for line in lines]


def get_starting_status(tmp_path, **values):
    """A node whose rank has been loading its weights for four times as long as usual."""
    node = FakeNodeHandle(tmp_path)
    rank = view(
        "rank/serve/0",
        Tier.ENGINE,
        ComponentState.STARTING,
        cause=PROVEN,
        since=600.0,
        generation=3,
        checks={"health": CheckHistory()},
    )
    loading = RankStart(rank.instance, position=StartMarker(StartPhase.WEIGHTS, 33))
    starts = StartTimes({"rank/serve/0": 100.0}, {}, {"rank/serve/0": (loading,)})
    node.state = snapshot(
        rank, start_times=starts, record=GroupRecord(3, GroupState.RUNNING, KILLED, incident=INCIDENT), **values
    )
    return get_current_status(node)


def test_80_columns_have_the_important_facts(tmp_path):
    lines = remove_styles(draw(get_starting_status(tmp_path)))
    assert max(map(len, lines)) <= 80
    text = " ".join(" ".join(lines).split())
    assert "cluster lab: NOT SERVING" in text
    assert "rank/serve/0 starting" in text
    assert "loading weights: 33 %; SLOW: a start usually takes 1 min 40 s" in text
    assert "rank/serve/1 on n1" in text
    assert "etcd ready" in text
    assert "serve restarting 3 - rank/serve/0 (starting)" in text


@pytest.mark.parametrize("width", [20, 40, 79, 80, 110, 250])
def test_no_line_is_wider_than_the_terminal(tmp_path, width):
    status = get_starting_status(tmp_path)
    status["components"]["worker"]["reason"] = "权重加载中" * 40
    lines = draw(status, width)
    from rich.cells import cell_len

    assert max(cell_len(SGR.sub("", line)) for line in lines) <= width


def test_states_are_readable_without_colour(tmp_path):
    status = get_starting_status(tmp_path)
    coloured, plain = draw(status), draw(status, NO_COLOR="1")
    assert remove_styles(coloured) == remove_styles(plain)
    colours = [code for line in plain for codes in SGR.findall(line) for code in codes.split(";")]
    assert not [c for c in colours if c and 30 <= int(c) <= 49], "bold is no colour"
    assert any("32" in code for line in coloured for code in SGR.findall(line))


def test_output_of_other_programs_does_not_control_the_terminal(tmp_path):
    status = get_starting_status(tmp_path)
    status["components"]["worker"] |= {"state": "backoff", "reason": "died: \x1b[2J\x1b[31mboo\r\n[bold]x[/bold]"}
    lines = draw(status, 160)
    assert not OTHER.search("".join(lines))
    assert "[bold]x[/bold]" in "".join(remove_styles(lines)), "it is not interpreted as markup"


def test_the_worst_check_is_the_first():
    checks = {
        "a": {"status": "ok", "detail": "", "consecutive_failures": 0, "failing": False, "age_s": 1.0},
        "b": {"status": "fail", "detail": "HTTP 503", "consecutive_failures": 9, "failing": False, "age_s": 1.0},
        "c": {"status": "fail", "detail": "no progress", "consecutive_failures": 3, "failing": True, "age_s": 1.0},
        "d": {"status": "unknown", "detail": "", "consecutive_failures": 0, "failing": False, "age_s": None},
    }
    assert [row[0] for row in build_check_table(checks).rows] == ["c", "b", "a", "d"]


def test_a_failing_check_of_a_ready_component(tmp_path):
    node = FakeNodeHandle(tmp_path)
    bad = CheckHistory(
        fail("one that only observes"), last_run_at=999.0, consecutive_failures=3, failing=True, passed=True
    )
    own = spec("worker", Tier.CACHE)
    node.state = snapshot(view("worker", Tier.CACHE, checks={own.checks[0].name: bad}))
    status = get_current_status(node)
    text = " ".join(" ".join(remove_styles(draw(status, 160))).split())
    assert "worker on n0: check health fails" in text
    assert "one that only observes" in text


def test_without_an_answer_the_last_status_is_kept(tmp_path):
    assert remove_styles(draw(None)) == ["connecting to yrnode …"]
    assert remove_styles(draw(None, outage="no response for 5s: gone")) == ["no response for 5s: gone", ""]
    lines = remove_styles(draw(get_starting_status(tmp_path), outage="no response for 5s: gone"))
    assert lines[0] == "no response for 5s: gone; last known status:"
    assert any("cluster lab" in line for line in lines)


class Terminal:
    """`yrnode` on a terminal of its own."""

    def __init__(self, *words, rows=24, columns=80, **env):
        self.ours, theirs = pty.openpty()
        self.resize(rows, columns)
        os.set_blocking(self.ours, False)
        self.seen = ""
        self.child = subprocess.Popen(
            [sys.executable, "-m", "yrnode.cli.main", *map(str, words)],
            stdin=theirs,
            stdout=theirs,
            stderr=subprocess.PIPE,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),  # noqa: PLW1509
            # what the caller says of a size goes before the terminal's own
            env={k: v for k, v in os.environ.items() if k not in ("COLUMNS", "LINES")}
            | {"TERM": "xterm-256color", **env},
        )
        os.close(theirs)

    def resize(self, rows, columns):
        fcntl.ioctl(self.ours, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    async def until(self, words, seconds=15):
        """What was sent up to these words (a pattern), from the last call on."""

        def find_words():
            match = re.search(words, self.text())
            assert match or self.child.poll() is None, (words, self.text()[-2000:], self.child.stderr.read())
            return match

        match = await until(find_words, seconds, lambda: (words, self.text()[-2000:]))
        found, self.seen = self.text()[: match.end()], self.text()[match.end() :]
        return found

    def text(self):
        try:
            while data := os.read(self.ours, 65536):
                self.seen += data.decode("utf-8", "replace")
        except (BlockingIOError, OSError):
            pass
        # a cursor that goes home begins another picture
        return re.sub(r" *\r?\n", "\n", OTHER.sub("", SGR.sub("", self.seen)))

    async def end(self, number):
        self.child.send_signal(number)
        code = await asyncio.to_thread(self.child.wait, 10)
        raw = self.seen
        try:
            while data := os.read(self.ours, 65536):
                raw += data.decode("utf-8", "replace")
        except (BlockingIOError, OSError):
            pass
        return code, raw, self.child.stderr.read()

    def close(self):
        if self.child.poll() is None:
            self.child.kill()
            self.child.wait(scale(30))
        self.child.stderr.close()
        os.close(self.ours)


@pytest.fixture
async def serve(node, port, tmp_path):
    """Starts the daemon's API, also repeatedly."""
    apis = []

    async def start():
        api = ApiServer(node, "127.0.0.1", port, tmp_path / "run" / "yrnode.sock")
        await api.start()
        apis.append(api)
        return api

    yield start
    for api in apis:
        await api.close()


@pytest.fixture
def terminal(file):
    opened = []

    def make(**more):
        opened.append(Terminal("status", "--watch", "--config", file, **more))
        return opened[-1]

    yield make
    for one in opened:
        one.close()


async def test_it_continues_while_the_daemon_restarts_and_ends_with_0(node, serve, terminal):
    api = await serve()
    t = terminal()
    assert "cluster lab" in await t.until(r"router +ready")
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=KILLED))
    await t.until(r"worker +backoff")
    await api.close()
    await t.until("no response for ")
    await t.until(r"last\s+known\s+status")
    node.state = snapshot()
    await serve()
    await t.until(r"worker +ready")
    code, raw, err = await t.end(signal.SIGINT)
    assert (code, err) == (0, b"")
    assert "\x1b[?1049l" in raw, "the terminal is as before"
    assert "\x1b[?25h" in raw


async def test_it_waits_for_a_daemon_that_does_not_run_yet(serve, terminal):
    t = terminal()
    await t.until("no response for ")
    await serve()
    await t.until("cluster lab: SERVING")
    assert (await t.end(signal.SIGTERM))[0] == 128 + signal.SIGTERM


async def test_it_is_drawn_again_in_a_new_size_and_counts_hidden_lines(node, serve, terminal):
    await serve()
    t = terminal(rows=6)
    await t.until("more lines: enlarge the terminal")
    t.resize(50, 160)
    t.child.send_signal(signal.SIGWINCH)
    await t.until(r"router +ready")


async def test_without_colour_and_with_a_plain_encoding(serve, terminal):
    await serve()
    t = terminal(rows=6, NO_COLOR="1", LC_ALL="C", PYTHONIOENCODING="ascii", PYTHONUTF8="0", PYTHONCOERCECLOCALE="0")
    await t.until("more lines")
    code, raw, err = await t.end(signal.SIGINT)
    assert (code, err) == (0, b"")
    codes = [int(c) for found in SGR.findall(raw) for c in found.split(";") if c]
    assert not [c for c in codes if 30 <= c <= 49]


def test_other_commands_do_not_import_rich():
    code = "import sys, yrnode.cli.main, yrnode.cli.status, yrnode.cli.run, yrnode.node.daemon.supervisor\n"
    code += "print('rich' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout == b"False\n"
