"""`yrnode requests` joins the access logs of all relays, and shows their texts as text."""

import json
import os
import shlex
import threading
import time
from dataclasses import asdict, replace

import pytest
from pydantic import TypeAdapter

from tests.cli.command_line import run_command
from tests.cli.test_cli_other_nodes import RANK, SECRET, PeerApis
from tests.relay.test_fair_queue import FLOOD, OTHER
from tests.relay.test_open_requests import one_rank
from yrnode.cli import running_config
from yrnode.features.requests import cluster_search, log_search
from yrnode.features.requests.log_search import RequestQuery, join_summaries, search_log
from yrnode.features.requests.request_parser import convert_request, parse_request
from yrnode.model.request_summary import LoggedRequest
from yrnode.process import access_log_reader
from yrnode.process.access_log_reader import MAX_LINE_BYTES, parse_line
from yrnode.relay.protocol.access_log import DIRECTORY, FILE, FIRST_LINE_FILE, append_lines, encode_record
from yrnode.relay.protocol.request_record import COMPLETED, LOST, REFUSED, AttemptRecord, RequestRecord

pytestmark = pytest.mark.usefixtures("forked_programs")

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


def create_record(name, age_s=1.0, address="10.0.0.1", **fields):
    fields = {"outcome": COMPLETED, "status": 200, **fields}
    return RequestRecord(name, time.time() - age_s, address, **fields)


def write_log(directory, *records, name=FILE):
    directory.mkdir(exist_ok=True)
    with (directory / name).open("a") as file:
        file.writelines(json.dumps(asdict(record), ensure_ascii=False) + "\n" for record in records)


def list_ids(found):
    return [request.id for request in found]


class Relays(PeerApis):
    def write(self, node, *records):
        write_log(self.where / node / "log" / DIRECTORY, *records)

    async def search(self, *words):
        return await run_command("requests", *words, *self.on_n0)


@pytest.fixture
async def relays(tmp_path):
    relays = Relays(tmp_path, "router: {kind: relay, nodes: [n0, n1]}\n")
    await relays.start("n1")
    yield relays
    for server in relays.servers.values():
        await server.close()


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ({"id": "job 7/é"}, ["job 7/é"]),
        ({"id": "job_7__"}, ["job 7/é"]),
        ({"id": "job"}, []),
        ({"id": "作业"}, ["作业"]),
        ({"id": '"\\'}, ['"\\']),
        ({"id": TRACE}, ["作业", "old"]),
        ({"client": "10.0.0.2"}, ['"\\']),
        ({"since": -50, "until": -2.5}, ['"\\']),
    ],
)
def test_a_request_is_found_by_each_of_its_names_in_any_file(tmp_path, query, found):
    traceparent = f"00-{TRACE}-00f067aa0ba902b7-01"
    write_log(tmp_path, create_record("old", 100, "10.0.0.22", traceparent=traceparent), name=f"{FILE}.3")
    (tmp_path / FILE).write_bytes(b'{"id": "job", "ti\n\0\0\xff\n[]\n')
    write_log(tmp_path, create_record('"\\', 10, "10.0.0.2"), create_record("job 7/é", 2))
    write_log(tmp_path, create_record("作业", traceparent=traceparent))
    times = {key: time.time() + query[key] for key in ("since", "until") if key in query}
    assert list_ids(search_log(tmp_path, "n0", RequestQuery(10, **query | times)).latest) == found


def test_the_lists_of_a_long_log_are_exact_and_wrong_keys_hide_no_lost_request(tmp_path):
    lost = create_record("lost", 9000, outcome=LOST, status=502, duration_s=2.0)
    slow = create_record("slow", 8000, key=1, duration_s=9.0)
    flood = (create_record(f"r{age}", age, "10.0.0.2", outcome=REFUSED, status=401) for age in range(3000, 0, -1))
    write_log(tmp_path, lost, slow, *flood)
    summary = join_summaries((search_log(tmp_path, node, RequestQuery(2)) for node in ("n0", "n1")), 3)
    assert (summary.count, summary.failed_count) == (6004, 6002)
    assert list_ids(summary.failed) == ["lost", "lost", "r1"]
    assert list_ids(summary.slowest) == ["slow", "slow", "lost"]
    assert [tuple(asdict(client).values()) for client in summary.clients] == [
        ("10.0.0.1", 1, 2, 0, 18.0, "", 0, 0, 0),
        ("10.0.0.1", None, 2, 2, 4.0, "", 0, 0, 0),
        ("10.0.0.2", None, 6000, 6000, 0.0, "", 0, 0, 0),
    ]


def test_only_the_lines_of_the_period_are_parsed_in_whatever_order_they_are(tmp_path, monkeypatch):
    # Long requests are logged late, and the clock has jumped back twice.
    arrivals = [5000.5, 1000.0, 999.999, 9000.0, 10.0, 2000.0, 2000.001, 1500.25, 20.0]
    records = [RequestRecord(f"r{at}", at, "10.0.0.1") for at in arrivals]
    records.append(RequestRecord('","time":1.0,', 1200.0, "10.0.0.1"))
    append_lines(tmp_path, 10**6, b"".join(encode_record(record) + b"\n" for record in records))
    parsed = []
    monkeypatch.setattr(log_search, "parse_request", lambda line: parsed.append(line) or parse_request(line))
    summary = search_log(tmp_path, "n0", RequestQuery(10, since=1000.0, until=2000.0))
    assert [request.time for request in summary.latest] == [2000.0, 1500.25, 1200.0, 1000.0]
    assert len(parsed) == 4


@pytest.mark.parametrize("name", ["size", "duration_s", "model", "digest", "load", "error"])
@pytest.mark.parametrize("value", [b"1", b"1.0", b'"1"', b"NaN", b"1e999", b"null", b"[", b'"\xff"', rb'"\ud800"'])
def test_a_line_with_an_odd_value_is_parsed_as_pydantic_parses_it(name, value):
    record = create_record("a", attempts=[AttemptRecord()])
    setattr(record if hasattr(record, name) else record.attempts[0], name, "odd")
    line = json.dumps(asdict(record)).encode().replace(b'"odd"', value)
    request = parse_request(line)
    assert repr(request and convert_request(request, "")) == repr(parse_line(TypeAdapter(LoggedRequest), line))


def test_only_a_line_above_the_size_limit_is_skipped(tmp_path):
    long = create_record("long", 3, model="m" * (MAX_LINE_BYTES - 1000))
    too_long = create_record("too long", 2, model="m" * MAX_LINE_BYTES)
    write_log(tmp_path, create_record("first", 4), long, too_long, create_record("last"))
    assert list_ids(search_log(tmp_path, "n0", RequestQuery(10)).latest) == ["last", "long", "first"]


def test_a_file_that_was_last_written_after_the_clock_jumped_back_is_searched(tmp_path):
    write_log(tmp_path, create_record("before the jump", 10), create_record("after the jump", 9000))
    os.utime(tmp_path / FILE, (time.time() - 9000,) * 2)
    summary = search_log(tmp_path, "n0", RequestQuery(10, since=time.time() - 3600))
    assert list_ids(summary.latest) == ["before the jump"]


def encode_lines(times):
    return [encode_record(RequestRecord(f"r{at:g}", float(at), "10.0.0.1", model="m" * 400)) + b"\n" for at in times]


@pytest.mark.parametrize("query", [{}, {"client": "10.0.0.1"}, {"since": 15.0}])
@pytest.mark.parametrize(
    "damage",
    [
        lambda line: line[:100],
        lambda line: line[:100] + b"\0" * 5000,
        lambda line: b"\0" * 100_000,
        lambda line: b"\0" * 2 * MAX_LINE_BYTES + line[100:],
        lambda line: line[100:],
        lambda line: line.replace(b"false", b"fa1se"),
    ],
)
def test_a_damaged_line_costs_only_itself_and_is_a_gap(tmp_path, damage, query):
    lines = encode_lines([10, 20, 30, 40, 50])
    lines[2] = damage(lines[2])
    (tmp_path / FILE).write_bytes(b"".join(lines))
    summary = search_log(tmp_path, "n0", RequestQuery(3, **query))
    assert list_ids(summary.latest) == ["r50", "r40", "r20"]
    assert [(gap.since, gap.until) for gap in summary.gaps] == [(20, 40)]
    assert list_ids(search_log(tmp_path, "n0", RequestQuery(3, id="r40")).latest) == ["r40"]


@pytest.mark.parametrize(("tail", "age_s", "gaps"), [(b"", 0, 0), (b"", 60, 1), (b"\0", 0, 1)])
def test_an_unfinished_last_line_is_a_gap_unless_it_is_being_written(tmp_path, tail, age_s, gaps):
    first, last = encode_lines([10, 20])
    (tmp_path / FILE).write_bytes(first + last[:100] + tail)
    os.utime(tmp_path / FILE, (time.time() + 30 - age_s,) * 2)
    summary = search_log(tmp_path, "n0", RequestQuery(3))
    assert (list_ids(summary.latest), [gap.since for gap in summary.gaps]) == (["r10"], [10] * gaps)


@pytest.mark.parametrize("jump_s", [0, 3000, 9000])
def test_a_search_skips_the_parts_before_its_period_also_after_the_clock_jumped_back(tmp_path, monkeypatch, jump_s):
    monkeypatch.setattr(access_log_reader, "_MIN_PART_BYTES", 20_000)
    times = [*range(10_000, 20_000, 2), *range(20_001 - jump_s, 21_000, 2)]
    lines = encode_lines(times)
    (tmp_path / FILE).write_bytes(b"".join(lines))
    summary = search_log(tmp_path, "n0", RequestQuery(1, since=19_000))
    assert (summary.count, summary.gaps) == (sum(at >= 19_000 for at in times), [])
    with access_log_reader.open_log(tmp_path) as files:
        assert sum(block.count(b"\n") for block in access_log_reader.read_blocks(files, 19_000)) < 2 * summary.count


async def test_the_overview_has_the_last_hour_of_all_relays(relays):
    relays.write("n0", create_record("old", 4000, duration_s=99.0), create_record("a", key=2, duration_s=0.25))
    relays.write("n1", create_record("b", key=2, outcome=LOST, status=502, code="no_answer", duration_s=3.0))
    code, out, err = await relays.search()
    head, failed, slowest, clients = (part.splitlines() for part in out.split("\n\n"))
    assert (code, err, head[0].endswith(": 2, failed: 1")) == (0, "", True)
    assert " ".join(failed[2].split()[2:]) == "10.0.0.1 (key 2) 502 no_answer - 0 ms - 3.0 s b"
    assert [line.split()[-1] for line in slowest[2:]] == ["b", "a"]
    assert " ".join(clients[2].split()) == "10.0.0.1 (key 2) 2 1 0 3.2 s -"
    _, out, _ = await relays.search("--until", "1h", "-o", "json")
    assert [(each["id"], each["node"]) for each in json.loads(out)["slowest"]] == [("old", "n0")]


async def test_each_busy_client_has_its_hit_rate_over_all_relays(relays):
    def create(address, cached_tokens, duration_s):
        return create_record("r", 1, address, prompt_tokens=100, cached_tokens=cached_tokens, duration_s=duration_s)

    relays.write("n0", create("10.0.0.1", 90, 3.0), create("10.0.0.1", None, 3.0), create("10.0.0.2", 0, 2.0))
    relays.write("n1", create("10.0.0.1", 70, 3.0), create("10.0.0.3", None, 1.0))
    _, out, _ = await relays.search()
    rows = out.partition("Busiest clients:\n")[2].partition("\n\n")[0].splitlines()
    assert [row.split()[-1] for row in rows] == ["RATE", "80%", "0%", "-"]


async def test_consecutive_periods_share_no_request_but_a_listed_time_includes_its_own(relays):
    async def count(*words):
        return json.loads((await relays.search(*words, "-o", "json"))[1])["count"]

    second = int(time.time()) - 100
    relays.write("n0", replace(create_record("a"), time=second + 0.5))
    exact, listed = (time.strftime(form, time.localtime(second)) for form in ("%Y-%m-%dT%H:%M:%S", "%m-%d %H:%M:%S"))
    assert (await count("--until", exact), await count("--since", exact), await count("--until", listed)) == (0, 1, 1)


async def test_the_open_requests_of_another_node_are_listed_and_cancelled(relays):
    async def list_open(*words):
        code, out, _ = await relays.search(*words, "-o", "json")
        return code, sorted((each["node"], each["address"]) for each in json.loads(out)["open"])

    (run_dir := relays.where / "n1" / "run").mkdir(exist_ok=True)
    async with one_rank(run_dir) as ranks:
        ranks.send(OTHER, "other")
        ranks.send(FLOOD, "endless")
        await ranks.wait_for(arrivals=2, kept=0)
        assert await list_open("--open") == (0, [("n1", FLOOD), ("n1", OTHER)])
        assert await list_open("--cancel", "--client", FLOOD) == (0, [("n1", FLOOD)])
        assert (await ranks.requests["endless"])[0] == 422
        assert await list_open("--open") == (0, [("n1", OTHER)])


@pytest.mark.parametrize(
    ("attempt", "logs"),
    [
        ({"rank": RANK}, [(RANK, "n1")]),
        ({"rank": RANK, "prefill": "rank/serve/0"}, [("rank/serve/0", "n0"), (RANK, "n1")]),
        ({"group": "serve"}, [("rank/serve/0", "n0"), (RANK, "n1")]),
        ({}, [("router", "n1")]),
    ],
)
async def test_a_request_leads_to_the_logs_of_its_ranks(relays, attempt, logs, monkeypatch):
    attempts = [AttemptRecord(**attempt, began_s=began_s, duration_s=30.0) for began_s in (100.0, 130.0)]
    record = create_record("job", 1000, attempts=attempts)
    relays.write("n1", record)
    stamps = {s: time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record.time + s)) for s in (0, 100, 160, 300)}
    relays.log.write_text("".join(f"{stamp} after {s} s\n" for s, stamp in stamps.items()))
    _, out, _ = await relays.search("job")
    commands = [shlex.split(line)[1:] for line in out.splitlines() if line.startswith("  yrnode logs")]
    assert [(words[1], words[-1]) for words in commands] == logs
    if attempt:
        # All nodes of the test have addresses of this host.
        monkeypatch.setenv("YRNODE_NODE", "n0")
        monkeypatch.setattr(running_config, "find_interface", lambda _: None)
        _, out, _ = await run_command(*commands[-1], "--config", relays.file)
        assert [line.partition(" after ")[2] for line in out.splitlines()] == ["100 s", "160 s"]


async def test_the_texts_of_another_node_cannot_control_the_terminal_and_have_no_secret(relays):
    hostile = "\x1b[2J\n\x9b<b>"
    attempts = [AttemptRecord(rank=hostile)]
    relays.write("n1", create_record("--help", api=hostile, model=SECRET, code=hostile, attempts=attempts))
    for words in ((), ("--", "--help")):
        code, out, _ = await run_command("requests", *relays.on_n0, *words)
        assert (code, "[2J  <b>" in out, SECRET in out) == (0, True, False)
        assert out.replace("\n", "").isprintable()


async def test_a_dead_node_and_a_dead_disk_leave_the_results_of_the_others(relays, monkeypatch):
    relays.write("n0", create_record("a"))
    await relays.servers.pop("n1").close()
    code, out, err = await relays.search("a")
    assert (code, "at the relay of n0" in out) == (0, True)
    assert err.startswith("warning: the requests of n1 are missing: 127.0.0.3:")
    assert (await relays.search())[0] == 1

    is_thawed = threading.Event()
    monkeypatch.setattr(cluster_search, "search_log", lambda *_: is_thawed.wait(60))
    monkeypatch.setattr(cluster_search, "TIMEOUT_S", 0.1)
    code, _, err = await relays.search("a")
    is_thawed.set()
    assert (code, err.startswith("no access log can be read; that of n0: no result after 0.1 s")) == (1, True)


async def test_a_link_or_a_pipe_of_the_relays_user_is_not_read(relays):
    relays.write("n0")
    os.mkfifo(relays.where / "n0/log" / DIRECTORY / f"{FILE}.1")
    code, _, err = await relays.search()
    assert (code, err.endswith(f"{FILE}.1: not a regular file\n")) == (1, True)


async def test_each_mistake_gets_one_line(relays, tmp_path):
    cases = [
        (["unknown"], 1, "request unknown is neither open nor in the access log"),
        (["--cancel"], 2, "--cancel needs an ID, --client or --key"),
        ([" "], 2, "it is empty"),
        (["--since", "1h", "--until", "2h"], 2, "--since is after --until"),
        (["--query", "{}"], 2, "not a valid query"),
    ]
    for words, expected, text in cases:
        code, _, err = await relays.search(*words)
        assert (code, text in err, err.count("\n")) == (expected, True, 1)
    relays.file.write_text(relays.file.read_text().partition("router:")[0])
    code, _, err = await relays.search()
    assert (code, "only a relay records requests" in err) == (2, True)


def create_usage(name, key_name, tokens=(100, 64, 10), age_s=1.0, **fields):
    counts = dict(zip(("prompt_tokens", "cached_tokens", "completion_tokens"), tokens, strict=True))
    fields = {"method": "POST", "api": "/v1/messages", "attempts": [AttemptRecord()], **counts, **fields}
    return create_record(name, age_s, key_name=key_name, **fields)


async def test_tokens_are_summed_by_key_over_all_relays_and_unknown_ones_are_not_0(relays):
    unknown = (None, None, None)
    relays.write(
        "n0", create_usage("a", "团队"), create_usage("b", "team-b", unknown), create_usage("c", "", (1, 0, 1))
    )
    relays.write("n1", create_usage("d", "团队", (50, None, 5), address="10.0.0.9", outcome="cancelled"))
    relays.write("n1", create_usage("e", "团队", unknown, outcome="rejected"), create_usage("f", "团队", age_s=4000))
    of_earlier_relay = [create_usage("g", "", key=2), create_usage("h", "", key=2, api="/v1/messages/count_tokens")]
    with (relays.where / "n1/log" / DIRECTORY / FILE).open("a") as file:
        for line in map(asdict, of_earlier_relay):
            del line["key_name"], line["cached_tokens"]
            print(json.dumps(line), file=file)
    code, out, err = await relays.search("-n", "3")
    assert (code, err) == (0, "")
    assert [" ".join(line.split()) for line in out.partition("Tokens by key:\n")[2].splitlines()] == [
        "KEY REQUESTS PROMPT CACHED COMPLETION",
        "团队 2 150 64 (unknown for 1 request) 15",
        "key 2 1 100 unknown 10",
        "(no key) 1 1 0 1",
        "4 keys have used tokens; --usage shows all of them",
    ]
    for name, count, sums in (
        ("团队", 3, [2, 150, 64, 15, {"cached": 1}]),
        ("key 2", 2, [1, 100, None, 10, {"cached": 1}]),
        ("team-b", 1, [1, None, None, None, {"prompt": 1, "cached": 1, "completion": 1}]),
    ):
        found = json.loads((await relays.search("--key", name.upper(), "-o", "json"))[1])
        [(*fields, models)] = (usage.values() for usage in found["keys"])
        assert (found["count"], fields) == (count, [name, *sums, 0])
        assert [list(usage.values()) for usage in models] == [["other", *sums, 0]]
    assert "50 prompt, cached unknown, 5 completion" in (await relays.search("d"))[1]


def append_records(directory, ages, max_bytes):
    for age_s in ages:
        line = json.dumps(asdict(create_usage(f"r{age_s}", "a", age_s=age_s))).encode()
        append_lines(directory, max_bytes, line + b"\n")


def list_gaps(directory, since_s, until_s=0):
    now = time.time()
    gaps = search_log(directory, "n0", RequestQuery(1, since=now - since_s, until=now - until_s)).gaps
    return [(round((now - gap.since) / 100), round((now - gap.until) / 100)) for gap in gaps]


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_only_a_log_that_has_lost_lines_of_the_period_has_a_gap(tmp_path, is_from_earlier_release):
    """Each file takes one line."""
    assert list_gaps(tmp_path, 9000) == []
    append_records(tmp_path, (900, 800, 700), max_bytes=4)
    if is_from_earlier_release:
        (tmp_path / FIRST_LINE_FILE).unlink()
    assert list_gaps(tmp_path, 9000) == []
    append_records(tmp_path, (600, 500), max_bytes=4)
    assert (list_gaps(tmp_path, 9000), list_gaps(tmp_path, 9000, 2000)) == ([(90, 8)], [(90, 20)])
    assert list_gaps(tmp_path, 750) == []
    (tmp_path / f"{FILE}.1").unlink()
    assert list_gaps(tmp_path, 9000) == [(90, 5)]


async def test_a_removed_log_of_another_node_gets_a_warning(relays):
    directory = relays.where / "n1/log" / DIRECTORY
    directory.mkdir()
    append_records(directory, (900,), max_bytes=1 << 20)
    (directory / FILE).unlink()
    append_records(directory, (600,), max_bytes=1 << 20)
    code, _, err = await relays.search()
    assert (code, err.count("\n")) == (0, 1)
    assert err.startswith("warning: the sums of n1 may be too low from ")
    assert (await relays.search("--since", "5m"))[2] == ""
