"""Each response has an ID, and the access log has one true line for it, whatever the client and the disk do."""

import asyncio
import contextlib
import json
import os
import resource
import signal
import subprocess
import sys

import psutil
import pytest
from aiohttp import web
from yarl import URL

from tests.relay.test_guard import bearer, create_rules, group
from tests.relay.test_relay import WHOLE, count_up
from tests.relay.test_retries import create_error, read_prompt, relay_before_ranks
from tests.support.access_log import (
    TRACEPARENT,
    count_dropped_lines,
    open_access_log,
    read_access_log,
    wait_for_entries,
)
from tests.support.cluster_file import cluster_file
from tests.support.freezable_mount import FreezableMount
from tests.support.relay import create_settings, relay_before
from tests.support.streams import TEXT
from tests.support.waiting import scale, until
from yrnode.config.layout import get_node_directories
from yrnode.config.load import parse_cluster_file
from yrnode.deploy.hosts.own_files import list_data_entries
from yrnode.relay import request_log
from yrnode.relay.protocol.access_log import DIRECTORY, FILE, FIRST_LINE_FILE, append_lines, list_log_files
from yrnode.relay.protocol.messages import NODE_HEADER
from yrnode.relay.protocol.request_id import ID_HEADER, MAX_NAME_LENGTH, read_traceparent
from yrnode.relay.protocol.request_record import LOST, REFUSED, RequestRecord

RULES = create_rules({"blue": group("sk-key", model="tiny"), "green": group("sk-key", model="tiny")})
KEY = bearer("sk-key")


async def answer_by_prompt(request):
    prompt = await read_prompt(request) if request.body_exists else ""
    if prompt in ("400", "500"):
        return create_error(int(prompt))
    if prompt == "error event":
        response = await count_up(request, 2)
        await response.write(b": yr1 end\n\ndata: %s\n\n" % create_error(422).body)
        return response
    if prompt == "endless":
        await count_up(request, 2)
        await asyncio.Event().wait()
    if prompt == "stream":
        return await count_up(request)
    headers = {ID_HEADER: "of the rank"} if prompt == "own ID" else {}
    return web.json_response({"traceparent": request.headers.get("traceparent")}, headers=headers)


@pytest.fixture(params=[{"router_url": ""}, {}], ids=["kind: relay", "before a router"])
async def relay(request, tmp_path):
    async with relay_before(answer_by_prompt, **request.param) as relay:
        backends = [{"url": f"{relay.upstream_url}/{name}", "group": name} for name in RULES["groups"]]
        models = {name: ["tiny"] for name in RULES["groups"]}
        kind = "relay" if request.param else "vllm-router"
        await relay.publish(
            groups=list(models), is_complete=True, backends=backends, models=models, router_kind=kind, access=RULES
        )
        await open_access_log(relay, tmp_path)
        yield relay


async def send(relay, path=TEXT, headers=KEY, method="POST", **fields):
    """Return the ID of the response."""
    url = URL(relay.url + path, encoded=True)
    async with relay.http.request(method, url, headers=headers, json=fields or None) as response:
        await (response.content.readline() if fields.get("prompt") == "endless" else response.read())
        [request_id] = response.headers.getall(ID_HEADER)
        return request_id


async def test_each_kind_of_response_has_the_id_of_exactly_one_true_line(relay, tmp_path):
    expected = {
        await send(relay, prompt="a secret"): ("completed", 200, ""),
        await send(relay, prompt="own ID"): ("completed", 200, ""),
        await send(relay, prompt="stream", stream=True): ("completed", 200, ""),
        await send(relay, prompt="400"): ("rejected", 400, ""),
        await send(relay, prompt="error event", stream=True): ("rejected", 422, ""),
        await send(relay, prompt="endless", stream=True): ("cancelled", 200, ""),
        await send(relay, prompt="a", model="another"): ("refused", 404, "model_not_found"),
        await send(relay, prompt="a", headers=bearer("sk-wrong")): ("refused", 401, "invalid_api_key"),
        await send(relay, "/sleep?key=secret"): ("refused", 403, "path_closed"),
        await send(relay, "/v1/%0Amodels"): ("refused", 403, "path_closed"),
        await send(relay, "/v1/models", method="GET"): ("completed", 200, ""),
        await send(relay, "/version", method="GET"): ("completed", 200, ""),
        await send(relay, "/tokenize", prompt="500"): ("lost", 500, ""),
    }
    entries = await wait_for_entries(tmp_path, 13)
    assert {each["id"]: (each["outcome"], each["status"], each["code"]) for each in entries} == expected
    assert len(entries) == len(expected)
    assert "of the rank" in expected
    text = (tmp_path / FILE).read_text()
    assert ("secret" in text, "sk-" in text) == (False, False)


async def test_only_health_checks_and_the_daemons_requests_are_left_out(relay, tmp_path):
    await send(relay, "/health", method="GET")
    await send(relay, f"{TEXT}?probe=yrnode", prompt="a")
    await send(relay, "/version", KEY | {NODE_HEADER: "node-secret"}, "GET")
    disguised = [
        await send(relay, f"{TEXT}?probe=yrnode", KEY | {"X-Forwarded-For": "192.0.2.7"}, prompt="a"),
        await send(relay, TEXT, KEY | {NODE_HEADER: "guessed"}, prompt="a"),
    ]
    assert [each["id"] for each in await wait_for_entries(tmp_path, 2)] == disguised


async def test_a_traceparent_is_passed_on_and_recorded(relay, tmp_path):
    for header in (TRACEPARENT, "<b>"):
        headers = KEY | {"traceparent": header}
        async with relay.http.post(relay.url + TEXT, json={"prompt": "a"}, headers=headers) as response:
            assert await response.json() == {"traceparent": header}
    assert [each["traceparent"] for each in await wait_for_entries(tmp_path, 2)] == [TRACEPARENT, ""]


@pytest.mark.parametrize(
    ("header", "recorded"),
    [
        (f"01{TRACEPARENT[2:]}-a later field", f"01{TRACEPARENT[2:]}"),
        (f"ff{TRACEPARENT[2:]}", ""),
        (f"00-{'0' * 32}-00f067aa0ba902b7-01", ""),
        (f"{TRACEPARENT[:36]}{'0' * 16}-01", ""),
        (TRACEPARENT.upper(), ""),
        (f"{TRACEPARENT}0", ""),
    ],
)
def test_only_a_valid_traceparent_counts(header, recorded):
    assert read_traceparent(header) == recorded


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        (b'<script>"\\n</script>', '<script>"\\n</script>'),
        ("a\u2028b\x85c\x9b2J\u202ed\te".encode(), "a_b_c_2J_d_e"),
        (b"\xff\xfe", "__"),
        (b"x" * 60_000, "x" * MAX_NAME_LENGTH),
    ],
    ids=["HTML", "control characters", "no UTF-8", "too long"],
)
async def test_the_texts_of_a_client_stay_on_one_line(tmp_path, sent, shown):
    body = json.dumps({"model": "a\r\n\x1b[2J\ud800"}).encode()
    async with relay_before_ranks(count_up) as relay:
        await open_access_log(relay, tmp_path)
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.settings.port)
        with contextlib.closing(writer):
            head = b"POST /%1b%0a/v1/completions HTTP/1.1\r\nHost: a\r\nX-Request-Id: " + sent
            writer.write(head + b"\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            assert f"\r\n{ID_HEADER}: {shown}\r\n".encode() in await reader.readuntil(b"\r\n\r\n")
        [entry] = await wait_for_entries(tmp_path, 1)
    assert (entry["id"], entry["api"], entry["model"]) == (shown, "/__/v1/completions", "a___[2J_")


async def test_a_page_that_may_read_the_response_may_read_its_id():
    async def rank(request):
        allowed = {"Access-Control-Allow-Origin": "*"} if "Origin" in request.headers else {}
        return web.json_response({}, headers=allowed)

    async with relay_before(rank) as relay:
        for headers, exposed in (({"Origin": "https://a.example"}, ID_HEADER), ({}, None)):
            async with relay.http.post(relay.url + TEXT, json={}, headers=headers) as response:
                assert response.headers.get("Access-Control-Expose-Headers") == exposed
                assert response.headers["Request-Id"] == response.headers[ID_HEADER]


async def test_a_flood_of_wrong_keys_hides_no_other_request(monkeypatch, tmp_path):
    monkeypatch.setattr(request_log, "BURST_LINES", 2.5)
    monkeypatch.setattr(request_log, "LINES_PER_S", 0.001)
    output = tmp_path / "relay.log"
    with output.open("w") as file, contextlib.redirect_stdout(file):
        log = request_log.RequestLog(create_settings("", str(tmp_path)))
        log.start()
        log.update({"directory": str(tmp_path), "max_bytes": 1 << 20})
        for end in [(401, REFUSED, "invalid_api_key")] * 50 + [(502, LOST, "stream_lost")] * 4:
            log.add(0, RequestRecord("id", 0.0, "127.0.0.1", status=end[0], outcome=end[1], code=end[2]), "", ())
        await until(lambda: "not logged: 47 invalid_api_key, 1 stream_lost" in output.read_text())
    codes = [line.split()[-1] for line in output.read_text().splitlines()[:-1]]
    assert codes == ["invalid_api_key"] * 3 + ["stream_lost"] * 3
    assert [each["status"] for each in await wait_for_entries(tmp_path, 7)] == [401] * 3 + [502] * 4
    assert log.report_drops() == {"flood": 47, "disk": 0, "error": ""}
    log.close()


def test_processes_rotate_one_log_within_its_limit_and_lose_only_the_oldest_lines(tmp_path):
    script = """
import pathlib, sys
from yrnode.relay.protocol.access_log import append_lines
input()
for number in range(3000):
    append_lines(pathlib.Path(sys.argv[1]), 80_000, b"[%s, %d]\\n" % (sys.argv[2].encode(), number))
"""
    writers = [subprocess.Popen([sys.executable, "-c", script, tmp_path, n], stdin=subprocess.PIPE) for n in "012"]
    for writer in writers:
        with writer.stdin:
            writer.stdin.write(b"\n")
    assert [writer.wait(scale(60)) for writer in writers] == [0, 0, 0]
    assert sorted(tmp_path.iterdir()) == [tmp_path / FIRST_LINE_FILE, *list_log_files(tmp_path)]
    assert 60_000 < sum(path.stat().st_size for path in list_log_files(tmp_path)) <= 80_000
    for process in range(3):
        numbers = [number for writer, number in read_access_log(tmp_path) if writer == process]
        assert numbers == list(range(3000 - len(numbers), 3000))


def test_a_purge_finds_every_file_of_the_log(tmp_path):
    cluster = parse_cluster_file(str(cluster_file(1)).encode(), "cluster.yaml", tmp_path).cluster
    own = list_data_entries(cluster, "n0")
    directory = get_node_directories(cluster, "n0").log_dir / DIRECTORY
    for path in (*list_log_files(directory), directory / FIRST_LINE_FILE):
        assert any(entries.directory == path.parent and entries.matches(path.name) for entries in own)


def test_a_link_in_place_of_the_log_is_not_followed(tmp_path):
    (tmp_path / FILE).symlink_to(tmp_path / "foreign")
    with pytest.raises(OSError, match="symbolic links"):
        append_lines(tmp_path, 1 << 20, b"{}\n")
    assert not (tmp_path / "foreign").exists()


@pytest.mark.parametrize("torn", [b'{"id":"cut', b"\0\0\0"])
def test_a_line_after_a_torn_one_begins_anew(tmp_path, torn):
    (tmp_path / FILE).write_bytes(torn)
    for _ in range(2):
        append_lines(tmp_path, 1 << 20, b"{}\n")
    assert (tmp_path / FILE).read_bytes() == torn + b"\n{}\n{}\n"


async def test_a_full_disk_costs_only_whole_lines_which_are_counted(tmp_path):
    async def has_counted_all():
        return len(read_access_log(tmp_path)) + await count_dropped_lines(relay, "disk") == 10

    async with relay_before_ranks(count_up) as relay:
        await open_access_log(relay, tmp_path)
        [worker] = psutil.Process(relay.process.pid).children()
        worker.rlimit(resource.RLIMIT_FSIZE, (2000, resource.RLIM_INFINITY))
        for _ in range(10):
            assert (await relay.stream()).parts == WHOLE
        await until(has_counted_all)
        kept = len(read_access_log(tmp_path))
        assert kept < 10
        assert "too large" in (await relay.publish())[0]["dropped_lines"]["error"]

        worker.rlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
        request_id = await send(relay, prompt="a", stream=True)
        assert (await wait_for_entries(tmp_path, kept + 1))[-1]["id"] == request_id


@pytest.mark.long
@pytest.mark.parametrize("kind", ["ext4", "fuse"])
async def test_a_frozen_log_dir_delays_no_stream(tmp_path, kind):
    """The relay's own log is there too. A refusal and a malformed request each write to it."""
    count = request_log.MAX_WAITING_BYTES // 500

    async def send_refused(count):
        for _ in range(count):
            await send(relay, model="another")

    async def has_counted_all():
        return len(read_access_log(mount.path)) + await count_dropped_lines(relay, "disk") == count + 2

    with contextlib.closing(FreezableMount(tmp_path / "log", kind)) as mount:
        async with relay_before_ranks(count_up, log=mount.path / "relay.log") as relay:
            await open_access_log(relay, mount.path)
            assert (await relay.stream()).parts == WHOLE
            await wait_for_entries(mount.path, 1)
            with mount.frozen():
                reader, writer = await asyncio.open_connection("127.0.0.1", relay.settings.port)
                with contextlib.closing(writer):
                    writer.write(b"GET / HTTP/1.1\r\nHost: \x1b\r\n\r\n")
                    assert b" 400 " in await asyncio.wait_for(reader.readline(), scale(30))
                await asyncio.wait_for(send_refused(count), scale(120))
                assert (await asyncio.wait_for(relay.stream(), scale(30))).parts == WHOLE
                assert await count_dropped_lines(relay, "disk") > 0
            await until(has_counted_all)


async def test_the_log_can_be_turned_off_and_is_complete_after_a_stop(tmp_path):
    async with relay_before_ranks(count_up, processes=2) as relay:
        await open_access_log(relay, tmp_path, max_bytes=0)
        await send(relay, prompt="a", stream=True)
        await open_access_log(relay, tmp_path)
        ids = await asyncio.gather(*(send(relay, prompt="a", stream=True) for _ in range(20)))
        os.kill(relay.process.pid, signal.SIGTERM)
        await until(lambda: relay.process.poll() == 0)
    assert sorted(each["id"] for each in read_access_log(tmp_path)) == sorted(ids)
