"""`yrnode requests` joins the access logs of all relays, and shows their texts as text."""

import json
import os
import threading
import time
from dataclasses import asdict

import pytest

from tests.cli.command_line import run_command
from tests.cli.test_cli_other_nodes import SECRET, PeerApis
from yrnode.cli import requests
from yrnode.cli.request_search import RequestQuery, join_summaries, search_log
from yrnode.relay.protocol.access_log import DIRECTORY, FILE
from yrnode.relay.protocol.request_record import COMPLETED, LOST, REFUSED, AttemptRecord, RequestRecord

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
        ("10.0.0.2", None, 6000, 6000, 0.0, ""),
        ("10.0.0.1", None, 2, 2, 4.0, ""),
        ("10.0.0.1", 1, 2, 0, 18.0, ""),
    ]


async def test_the_overview_has_the_last_hour_of_all_relays(relays):
    relays.write("n0", create_record("old", 4000, duration_s=99.0), create_record("a", key=2, duration_s=0.25))
    relays.write("n1", create_record("b", key=2, outcome=LOST, status=502, code="no_answer", duration_s=3.0))
    code, out, err = await relays.search()
    head, failed, slowest, clients = (part.splitlines() for part in out.split("\n\n"))
    assert (code, err, head[0].endswith(": 2, failed: 1")) == (0, "", True)
    assert " ".join(failed[2].split()[2:]) == "10.0.0.1 (key 2) 502 no_answer - 0 ms - 3.0 s b"
    assert [line.split()[-1] for line in slowest[2:]] == ["b", "a"]
    assert " ".join(clients[2].split()) == "10.0.0.1 (key 2) 2 1 3.2 s"
    _, out, _ = await relays.search("--until", "1h", "-o", "json")
    assert [(each["id"], each["node"]) for each in json.loads(out)["slowest"]] == [("old", "n0")]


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
    monkeypatch.setattr(requests, "search_log", lambda *_: is_thawed.wait(60))
    monkeypatch.setattr(requests, "TIMEOUT_S", 0.1)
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
        (["unknown"], 1, "request unknown is not in the access log"),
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
