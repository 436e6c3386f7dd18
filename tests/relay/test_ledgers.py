"""Each request counts once, and has a record or a gap, however its process ends and whatever the disks do."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from aiohttp import web
from msgspec import Raw

from tests.node.revisions.two_revisions import TwoRevisions
from tests.relay.test_retries import relay_before_ranks
from tests.support.access_log import open_access_log, read_access_log, wait_for_entries
from tests.support.freezable_mount import FreezableMount
from tests.support.relay import create_settings
from tests.support.waiting import until
from yrnode.node.reporting import ledger_watch
from yrnode.relay import ledger_keeper
from yrnode.relay.protocol import journal
from yrnode.relay.protocol.access_log import FILE
from yrnode.relay.protocol.journal import NO_LINE, EndedRequest, OpenedRequest, SettledLines
from yrnode.relay.protocol.ledger import DIRECTORY, HOUR_S, find_ledgers, read_ledgers, remove_ledger
from yrnode.relay.protocol.messages import ABORT_SIGNAL

ONE_REQUEST = (1, 100, 64, 10, 0, 0, 0, 0)


class Books:
    """The ledgers of a relay's settings, and a daemon's watch over them."""

    def __init__(self, settings, log_dir=None, monkeypatch=None):
        self.run_dir, self.state_dir, self.log_dir = Path(settings.node_run_dir), Path(settings.state_dir), log_dir
        if monkeypatch:
            log = {"directory": str(log_dir), "max_bytes": 1 << 24}
            monkeypatch.setattr(ledger_watch, "build_log_settings", lambda *_: log)

    def read(self):
        return read_ledgers(self.run_dir, self.state_dir)

    def count(self):
        """Return the numbers of the requests with tokens, and of the lost ones."""
        rows = [row for ledger in self.read() for row in ledger.rows]
        return sum(row.counts[0] for row in rows), sum(row.lost for row in rows)

    def list_gaps(self, kind="gaps"):
        return [(gap.cause, gap.requests) for ledger in self.read() for gap in getattr(ledger, kind)]

    def count_outcomes(self):
        return Counter((entry["outcome"], entry["code"]) for entry in read_access_log(self.log_dir))

    async def run_new_daemon(self):
        """Let it end the ledgers of the dead processes, and return its state."""
        nodes = TwoRevisions({}, {"router.kind": "relay"})
        watch = ledger_watch.LedgerWatch(nodes.state, lambda: nodes.loaded[0].cluster, self)
        await watch.observe()
        await watch.recover()
        return nodes.state


async def respond(request):
    """Hold a stream of the prompt `endless` after its headers."""
    if (await request.json())["prompt"] != "endless":
        event = b'data: {"choices":[{"text":"a"}],"usage":{"prompt_tokens":100,"completion_tokens":1}}\n\n'
        return web.Response(body=event + b"data: [DONE]\n\n", content_type="text/event-stream")
    await web.StreamResponse(headers={"Content-Type": "text/event-stream"}).prepare(request)
    await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def serve_requests(log_dir, monkeypatch, **settings):
    """Yield a relay with three completed requests, and with two open ones."""
    async with relay_before_ranks(respond, **settings) as relay:
        await open_access_log(relay, log_dir)
        streams = [relay.stream(prompt="endless", model="tiny") for _ in range(2)]
        books = Books(relay.settings, log_dir, monkeypatch)
        for _ in range(3):
            await relay.stream(model="tiny")
        await until(lambda: [len(each.state.open) for each in find_ledgers(books.run_dir, books.state_dir)] == [2])
        try:
            yield relay, books, streams
        finally:
            for stream in streams:
                stream.cancel()
            await asyncio.gather(*streams, return_exceptions=True)


async def kill(relay, *, whole=True):
    first = psutil.Process(relay.process.pid)
    victims = [first] * whole + first.children()
    for process in victims:
        process.kill()

    def have_died():
        with contextlib.suppress(psutil.NoSuchProcess):
            return victims[-1].status() == psutil.STATUS_ZOMBIE
        return True

    await until(have_died)


@contextlib.contextmanager
def fill_new_disk(path):
    """Mount a full file system on the path, and yield the file that fills it."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", path], check=True)
    try:
        (path / "filler").write_bytes(bytes(1 << 20))
        (path / DIRECTORY).mkdir()
        yield path / "filler"
    finally:
        subprocess.run(["umount", "-l", path], check=True)


@pytest.mark.parametrize("whole", [False, True], ids=["one process", "the whole relay"])
async def test_a_kill_loses_only_the_open_requests_and_each_has_one_record(tmp_path, monkeypatch, whole):
    async with serve_requests(tmp_path, monkeypatch) as (relay, books, _):
        await kill(relay, whole=whole)
        assert (books.count(), books.list_gaps("pending_gaps")[-1]) == ((3, 2), ("crash", 2))
        assert whole or (await relay.read_counts()).answered == 3
        # This daemon ends after it has written the records, but before the last checkpoint.
        with monkeypatch.context() as patch:
            patch.setattr(ledger_watch.ledger, "write_checkpoint", lambda *_, **__: None)
            state = await books.run_new_daemon()
        assert ([crash.lost for crash in state.relay_crashes], state.relay_losses.count_lost("")) == ([2], 2)
        await until((books.state_dir / ledger_watch.LOSSES_FILE).exists)
        state = await books.run_new_daemon()
        assert (state.relay_crashes, state.relay_losses.count_lost("")) == ((), 2)

        assert books.count_outcomes() == {("completed", ""): 3, ("lost", "relay_crashed"): 2}
        [ended] = [ledger for ledger in books.read() if ledger.has_ended]
        [gap] = ended.gaps
        lost = [entry for entry in read_access_log(tmp_path) if entry["outcome"] == "lost"]
        assert all(entry["model"] == "tiny" and entry["in_ledger"] for entry in lost)
        assert all(gap.since - 1e-6 <= entry["time"] <= gap.until for entry in lost)
        assert (books.count(), sum(row.counts[1] for row in ended.rows), ended.pending_gaps) == ((3, 2), 300, [])
        remove_ledger(books.run_dir, books.state_dir, ended.name)
        assert books.count() == (0, 0)


async def test_after_a_reboot_the_checkpoint_counts_and_a_request_that_has_ended_since_is_not_lost(
    tmp_path, monkeypatch
):
    async with serve_requests(tmp_path, monkeypatch) as (relay, books, streams):
        [checkpoint] = [books.state_dir / DIRECTORY / ledger.name for ledger in books.read()]

        def is_current():
            state = journal.decode_state(checkpoint.read_bytes())
            requests = sum(keys[""]["tiny"][0] for keys in state.sums.values())
            return (len(state.open), requests, state.lines) == (2, 3, [])

        await until(lambda: checkpoint.exists() and is_current())
        saved = checkpoint.read_bytes()
        streams[0].cancel()
        await wait_for_entries(tmp_path, 4)
        await kill(relay)
        shutil.rmtree(books.run_dir)
        checkpoint.write_bytes(saved)
        state = await books.run_new_daemon()
        assert (books.count(), books.list_gaps(), state.relay_crashes) == ((3, 1), [("reboot", 1)], ())
        assert books.count_outcomes() == {("completed", ""): 3, ("cancelled", ""): 1, ("lost", "relay_crashed"): 1}


@pytest.mark.parametrize("damage", [b"", bytes(100), b'{"instance":"a","saved_at":"b"}'])
async def test_a_damaged_ledger_is_a_gap(tmp_path, monkeypatch, damage):
    books = Books(create_settings("", str(tmp_path)), tmp_path, monkeypatch)
    (books.state_dir / DIRECTORY).mkdir(parents=True)
    (books.state_dir / DIRECTORY / f"{'0' * 32}-1-1-0").write_bytes(damage)
    await books.run_new_daemon()
    assert (books.list_gaps(), [ledger.has_ended for ledger in books.read()]) == ([("reboot", 0)], [True])


async def test_a_stopped_relay_ends_its_requests_with_an_error_and_a_record(tmp_path, monkeypatch):
    async with serve_requests(tmp_path, monkeypatch) as (relay, books, streams):
        os.kill(relay.process.pid, signal.SIGTERM)
        os.killpg(relay.process.pid, ABORT_SIGNAL)
        assert [(await stream).error["code"] for stream in streams] == ["relay_stopped"] * 2
        await until(lambda: relay.process.poll() == 0)
        await books.run_new_daemon()
        assert books.count_outcomes() == {("completed", ""): 3, ("lost", "relay_stopped"): 2}
        assert (books.count(), books.list_gaps(), [each.has_ended for each in books.read()]) == ((3, 2), [], [True])
        assert not list((books.run_dir / DIRECTORY).iterdir())


@pytest.mark.parametrize("stops", [False, True], ids=["by the relay", "by the daemon"])
async def test_lines_wait_for_a_full_disk_and_are_written_later(tmp_path, monkeypatch, stops):
    with fill_new_disk(tmp_path) as filler:
        async with relay_before_ranks(respond) as relay:
            await open_access_log(relay, tmp_path)
            books = Books(relay.settings, tmp_path, monkeypatch)
            await asyncio.gather(relay.stream(), relay.stream())
            await until(lambda: books.list_gaps("pending_gaps") == [("disk", 2)])
            if stops:
                os.kill(relay.process.pid, signal.SIGTERM)
                await until(lambda: relay.process.poll() == 0)
                assert [gap.requests for gap in (await books.run_new_daemon()).pending_gaps] == [2]
            filler.unlink()
            state = await books.run_new_daemon()
            await until(lambda: not books.list_gaps("pending_gaps"))
            assert (books.count_outcomes(), books.list_gaps(), state.relay_crashes) == (
                {("completed", ""): 2},
                [],
                (),
            )


@pytest.mark.parametrize(
    ("cause", "change"), [("off", {"max_bytes": 0}), ("disk", {"directory": "/dev/null/absent"})]
)
async def test_the_sums_need_no_access_log(tmp_path, cause, change):
    async with relay_before_ranks(respond) as relay:
        await relay.publish(access_log={"directory": str(tmp_path), "max_bytes": 1 << 20} | change)
        books = Books(relay.settings)
        await asyncio.gather(relay.stream(), relay.stream())
        await until(lambda: books.list_gaps() == [(cause, 2)])
        assert (books.count(), (tmp_path / FILE).exists()) == ((2, 0), False)


@pytest.mark.parametrize("directory", ["node_run_dir", "state_dir"])
async def test_one_full_directory_loses_no_count(tmp_path, directory):
    with fill_new_disk(tmp_path):
        async with relay_before_ranks(respond, **{directory: str(tmp_path)}) as relay:
            await asyncio.gather(relay.stream(), relay.stream())
            await until(lambda: Books(relay.settings).count() == (2, 0))


@pytest.mark.long
async def test_a_frozen_state_dir_delays_no_request(tmp_path):
    with contextlib.closing(FreezableMount(tmp_path / "state", "fuse")) as mount:
        async with relay_before_ranks(respond, state_dir=str(mount.path)) as relay:
            with mount.frozen():
                for _ in range(3):
                    assert (await relay.stream()).error is None
                    await asyncio.sleep(ledger_keeper.CHECKPOINT_PERIOD_S)
            await until(lambda: Books(relay.settings).count() == (3, 0))


async def test_each_hour_has_a_ledger_that_ends_after_its_last_request(tmp_path, monkeypatch):
    now = time.time()
    monkeypatch.setattr(ledger_keeper, "time", SimpleNamespace(time=lambda: now, sleep=time.sleep))
    monkeypatch.setattr(ledger_keeper, "CHECKPOINT_PERIOD_S", 0.01)
    # A small journal must restart again and again.
    monkeypatch.setattr(journal, "HALF_BYTES", 2048)
    settings = replace(create_settings("", str(tmp_path)), state_dir=str(tmp_path / "run"))
    keeper, books = ledger_keeper.LedgerKeeper(settings), Books(settings)
    keeper.start()
    arrival = now
    keeper.open_request(OpenedRequest(1, "m", ("id", arrival, "", None, "a", "", "", "", "m", True, True, 0)))
    for count in range(1, 101):
        keeper.end_request(EndedRequest(2, now, now, "a", "m", ONE_REQUEST, NO_LINE), None)
        assert books.count() == (count, 0)
    now += HOUR_S
    await until(lambda: len(books.read()) == 2)
    keeper.end_request(EndedRequest(2, now, now, "b", "m", ONE_REQUEST, NO_LINE), None)
    keeper.end_request(EndedRequest(1, arrival, now, "a", "m", ONE_REQUEST, Raw(b"{}")), None)
    assert not any(ledger.has_ended for ledger in books.read())
    [(waiting, _)] = keeper.list_batches(10)
    keeper.settle_lines(waiting, SettledLines(1))
    await until(lambda: [ledger.has_ended for ledger in books.read()] == [True, False])
    rows = [(row.hour, row.key, row.counts[0]) for ledger in books.read() for row in ledger.rows]
    assert rows == [(arrival // HOUR_S * HOUR_S, "a", 101), (now // HOUR_S * HOUR_S, "b", 1)]
    keeper.close(30)
    assert ([ledger.has_ended for ledger in books.read()], keeper.waiting_bytes) == ([True, True], 0)
