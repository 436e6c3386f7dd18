"""`yrnode requests` reports the usage of any period once, from ledgers, databases, copies and access logs."""

import asyncio
import json
import shutil
import subprocess
import sys
import threading
import time
from dataclasses import asdict

import pytest

from tests.cli.test_cli_requests import Relays
from tests.interface.described_json import list_violations
from tests.support.usage import HOUR, MARCH, StoppedRelay, create_request
from yrnode.cli.peer_client import PeerClient
from yrnode.features.requests import node_usage
from yrnode.features.requests.node_usage import convert_ledgers
from yrnode.features.requests.usage_database import FILE, Sender, open_database
from yrnode.model.request_summary import KeyUsage, RequestSummary
from yrnode.relay.protocol.journal import LedgerGap
from yrnode.relay.protocol.ledger import read_ledgers
from yrnode.relay.protocol.request_record import LOST

pytestmark = pytest.mark.usefixtures("forked_programs")

NOON = MARCH + 12 * HOUR
AROUND_NOON = [(-600, 1), (600, 2), (1500, 4), (2400, 8), (4200, 16)]
"""The seconds after noon at which requests arrive, and their tokens."""


class UsageRelays(Relays):
    def __init__(self, where):
        super().__init__(where, "router: {kind: relay, nodes: [n0, n1]}\n")
        self.n0, self.n1 = (StoppedRelay(where / name) for name in ("n0", "n1"))

    async def report(self, since, until=None, *words, code=0):
        limits = [f"--{name}={name_time(at)}" for name, at in (("since", since), ("until", until)) if at is not None]
        found, out, err = await self.search("--usage", *limits, *words, "-o", "json")
        assert found == code, err
        assert not list_violations("requests --usage", [json.loads(out)])
        return json.loads(out)

    def store(self, source, *targets):
        """Store the ledgers of a node in the databases of these nodes."""
        ledgers = read_ledgers(source.directories.run_dir, source.state_dir)
        for target in targets:
            with open_database(target.state_dir, create=True) as database, database.transaction():
                database.merge(convert_ledgers(ledgers, source.state_dir.name))


def name_time(at):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))


def sum_tokens(report):
    return sum(key["completion_tokens"] for key in report["keys"])


@pytest.fixture
async def relays(tmp_path):
    relays = UsageRelays(tmp_path)
    await relays.start("n1")
    yield relays
    for server in relays.servers.values():
        await server.close()


@pytest.fixture
def zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    set_zone("UTC")
    yield set_zone
    monkeypatch.undo()
    time.tzset()


async def test_each_request_counts_once_under_its_key_and_model_wherever_it_is_kept(relays, zone):
    relays.n0.serve(create_request(NOON, tokens=1), create_request(NOON, model="small", tokens=2))
    relays.n1.write_ledger(create_request(NOON + 40 * 24 * HOUR, tokens=100), create_request(NOON - HOUR, tokens=4))
    relays.store(relays.n0, relays.n0, relays.n1)
    relays.store(relays.n1, relays.n0, relays.n1)
    shutil.rmtree(relays.n1.state_dir / "ledgers")
    lost = create_request(NOON, "团队", outcome=LOST)
    relays.n1.serve(lost, gaps=[LedgerGap(NOON, NOON + 9, "crash", 1), LedgerGap(NOON, NOON + 5, "off", 1)])
    code, out, err = await relays.search("--usage", "--since", "2026-03-01", "--until", "2026-04-01")
    assert [" ".join(line.split()) for line in out.splitlines()] == [
        "usage from 2026-03-01 00:00:00 to 2026-04-01 00:00:00",
        "",
        "Tokens by key and model:",
        "KEY MODEL REQUESTS PROMPT CACHED COMPLETION LOST",
        "team-a m 2 50 0 5 0",
        "team-a small 1 20 0 2 0",
        "团队 m 0 0 0 0 1",
    ]
    period = "2026-03-01 12:00:00 to 2026-03-01 12:00:09"
    reason = "a process of its relay has crashed or was killed (requests: 1)"
    gap, copies = err.splitlines()
    assert (code, gap) == (0, f"warning: the sums of n1 may be too low from {period}: {reason}")
    assert copies.startswith("warning: n2 was not read, and may have copies")
    summary = json.loads((await relays.search("--since", "2026-03-01", "--key", "TEAM-A", "-o", "json"))[1])
    assert not list_violations("requests", [summary])
    assert (summary["count"], sum_tokens(summary), summary["lost_count"]) == (2, 107, 0)
    assert [gap["lacks_tokens"] for gap in summary["gaps"]] == [True, False]


@pytest.mark.parametrize(
    ("logged", "gap", "limit", "before"),
    [
        pytest.param([0, 1, 2, 3, 4], None, 1200, 3, id="whole"),
        pytest.param([0, 1, 2, 3, 4], (0, 3000, "crash"), 1200, 3, id="recovered after a crash"),
        pytest.param([0, 2, 3, 4], (600, 600, "disk"), 1200, 3, id="a gap before"),
        pytest.param([0, 1, 2, 4], (2400, 2400, "disk"), 1200, 3, id="a gap after"),
        pytest.param([0, 3, 4], (600, 1500, "off"), 0, 1, id="a gap around"),
        pytest.param([0, 2, 3, 4], None, 0, 1, id="a line was removed"),
        pytest.param([], None, 0, 1, id="no log"),
    ],
)
async def test_a_partial_hour_is_exact_or_rounded_and_consecutive_periods_add_up(relays, logged, gap, limit, before):
    requests = [create_request(NOON + offset, tokens=tokens) for offset, tokens in AROUND_NOON]
    gaps = [LedgerGap(NOON + gap[0], NOON + gap[1], gap[2], 1)] if gap else []
    relays.n1.write_ledger(*requests, gaps=gaps)
    relays.n1.write_log(*(requests[number] for number in logged))
    first, second = await relays.report(MARCH, NOON + 1200), await relays.report(NOON + 1200)
    assert (sum_tokens(first), sum_tokens(second)) == (before, 31 - before)
    assert first["usage_until"] == second["usage_since"] == NOON + limit
    assert first["is_rounded"] == second["is_rounded"] == (not limit)


async def test_a_rotated_log_splits_only_the_times_that_it_still_has(relays, zone):
    requests = [create_request(NOON + offset, tokens=tokens) for offset, tokens in [*AROUND_NOON, (4300, 32)]]
    relays.n0.write_ledger(*requests)
    relays.n0.write_log(*requests, max_bytes=4)
    assert sum_tokens(await relays.report(NOON + 2000, NOON + 4250)) == 24
    _, out, err = await relays.search("--since", name_time(NOON + 1200))
    assert "usage from 2026-03-01 12:00:00 to " in out
    assert "rounded down to whole hours" in out
    assert "which affects only the lists and counts" in err
    assert (await relays.report(NOON + 1200))["gaps"] == []


@pytest.mark.parametrize(
    ("name", "has_log", "days"),
    [
        ("UTC", False, [("2026-03-01", 0, 7)]),
        ("CST-8", False, [("2026-03-01", -8, 1), ("2026-03-02", 16, 6)]),
        ("IST-5:30", True, [("2026-03-01", -5.5, 3), ("2026-03-02", 18.5, 4)]),
        ("IST-5:30", False, [("2026-03-01", -5.5, 1), ("2026-03-02", 18, 6)]),
    ],
)
async def test_days_are_local_and_state_their_limits(relays, zone, name, has_log, days):
    zone(name)
    requests = [create_request(MARCH + at * HOUR, tokens=tokens) for at, tokens in ((1, 1), (18.25, 2), (18.75, 4))]
    relays.n1.write_ledger(*requests)
    relays.n1.write_log(*requests if has_log else ())
    report = await relays.report(0, None, "--by-day")
    assert [(day["day"], (day["since"] - MARCH) / HOUR, sum_tokens(day)) for day in report["days"]] == days
    assert (sum_tokens(report), report["is_rounded"]) == (7, name.startswith("IST") and not has_log)


async def test_the_tokens_of_a_client_come_from_the_log(relays):
    own = [create_request(NOON + offset, tokens=tokens, address="10.0.0.2") for offset, tokens in AROUND_NOON]
    relays.n1.serve(*own, create_request(NOON + 700, tokens=100))
    report = await relays.report(NOON + 500, NOON + 2400, "--client", "10.0.0.2")
    assert (sum_tokens(report), report["is_rounded"]) == (6, False)
    assert "come from the access logs" in (await relays.search("--client", "10.0.0.2"))[2]


async def test_the_share_of_a_dead_node_comes_from_its_copy_and_is_named(relays, zone):
    relays.n0.serve(create_request(NOON))
    relays.n1.serve(create_request(NOON + 60, tokens=2))
    await relays.servers.pop("n1").close()
    report = await relays.report(MARCH, code=1)
    assert (sum_tokens(report), list(report["missing_nodes"]), report["copied_nodes"]) == (1, ["n1"], {})
    relays.store(relays.n1, relays.n0)
    with open_database(relays.n0.state_dir) as database:
        database.save_sender(Sender("n1", "id", 1, NOON + 90, is_recording=True))
    report = await relays.report(NOON + 30, code=1)
    assert (sum_tokens(report), report["usage_since"], report["copied_nodes"]) == (3, NOON, {"n1": NOON + 90})
    assert "its usage until 2026-03-01 12:01:30, from a copy" in (await relays.search("--usage"))[2]


async def test_a_node_of_the_last_release_adds_the_sums_of_its_log(relays, monkeypatch):
    answer = asdict(RequestSummary(count=1, keys=[KeyUsage("team-a", 1, 20, None, 2, {"cached": 1})]))
    monkeypatch.setattr(PeerClient, "stream", lambda _, node, *__, **___: [answer if node == "n1" else {}])
    relays.n0.serve(create_request(NOON))
    [key] = (await relays.report(MARCH))["keys"]
    assert (key["completion_tokens"], [model["model"] for model in key["models"]]) == (3, ["(unknown)", "m"])


async def test_a_log_that_does_not_respond_delays_the_usage_only_briefly(relays, monkeypatch):
    relays.n0.serve(create_request(NOON + 60))
    is_thawed = threading.Event()
    monkeypatch.setattr("yrnode.process.access_log_reader.list_log_files", lambda _: is_thawed.wait(60) and [])
    monkeypatch.setattr(node_usage, "LOG_TIMEOUT_S", 0.05)
    report = await relays.report(NOON + 30)
    is_thawed.set()
    assert (sum_tokens(report), report["is_rounded"]) == (1, True)


async def test_a_damaged_database_is_named_and_the_copies_answer(relays):
    relays.n0.serve(create_request(NOON))
    relays.store(relays.n0, relays.n1)
    with open_database(relays.n1.state_dir) as database:
        database.save_sender(Sender("n0", "id", 1, NOON + 90, is_recording=True))
    shutil.rmtree(relays.n0.state_dir / "ledgers")
    (relays.n0.state_dir / FILE).write_bytes(b"not a database" * 100)
    report = await relays.report(MARCH, code=1)
    assert (sum_tokens(report), "is damaged" in report["missing_nodes"]["n0"]) == (1, True)
    assert report["copied_nodes"] == {"n0": NOON + 90}


async def test_a_node_that_cannot_read_its_copies_gets_them_from_their_source(relays):
    relays.n1.serve(create_request(NOON))
    relays.store(relays.n1, relays.n0, relays.n1)
    shutil.rmtree(relays.n1.state_dir / "ledgers")
    with open_database(relays.n1.state_dir) as source, open_database(relays.n0.state_dir) as copy:
        copy.save_sender(Sender("n1", source.read_id(), source.read_position(), NOON + 90, is_recording=True))
        copy._connection.execute("UPDATE entries SET version = -1")
    assert sum_tokens(await relays.report(MARCH, code=1)) == 1


async def test_an_export_restores_the_report_however_often_it_is_merged(relays):
    async def merge(text):
        argv = [sys.executable, "-m", "yrnode.cli.main", "requests", "--merge", "-ojson", *map(str, relays.on_n0)]
        # The command also queries the socket of n1, which this loop serves.
        done = await asyncio.to_thread(subprocess.run, argv, input=text, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout.strip() if not done.returncode else done.stderr.count("\n")

    relays.n0.serve(create_request(NOON), gaps=[LedgerGap(NOON, NOON + 9, "crash", 1)])
    relays.n1.write_log(create_request(NOON, "team-b", in_ledger=False))
    report = await relays.report(MARCH, NOON + HOUR)
    code, export, _ = await relays.search("--export")
    shutil.rmtree(relays.n0.state_dir / "ledgers")
    shutil.rmtree(relays.n1.log)
    assert (code, sum_tokens(report), await merge(export[:-20])) == (0, 2, (2, 1))
    assert not (relays.n0.state_dir / FILE).exists()
    assert [await merge(export), await merge(export)] == [(0, '{"changed": 3}'), (0, '{"changed": 0}')]
    assert await relays.report(MARCH, NOON + HOUR) | {"unread_copies": {}} == report


@pytest.mark.parametrize("words", [("--usage", "--open"), ("--by-day", "job")])
async def test_the_usage_is_only_for_a_period(relays, words):
    code, _, err = await relays.search(*words)
    assert (code, err.count("\n")) == (2, 1)
