"""The HTTP API: the read-only TCP port, and the control socket for the operator."""

import asyncio
import contextlib
import errno
import json
import os
import pwd
import shutil
import socket
import stat
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from tests.api.fake_node_handle import START, run_api, snapshot, view
from tests.support.waiting import scale, until, wait_until
from yrnode.api import event_streams
from yrnode.api.event_streams import MAX_STREAMS_PER_CLIENT
from yrnode.api.hostnames import HostNames
from yrnode.api.routes import create_read_app
from yrnode.api.server import ApiServer
from yrnode.api.socket_peer import SocketPeer
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import UsageError
from yrnode.model.event import EventType
from yrnode.model.lifecycle import ComponentState, Tier

pytestmark = pytest.mark.virtual_time


async def get(session, path, **more):
    async with session.get(path, **more) as r:
        return r.status, await r.json()


async def test_livez_reports_whether_the_reconcile_loop_runs(node, tcp):
    assert await get(tcp, "/livez") == (200, {"alive": True})
    node.beating = False
    assert await get(tcp, "/livez") == (503, {"alive": False})


@pytest.mark.parametrize("path", ["/readyz", "/health"])
async def test_readiness_has_the_reasons(node, tcp, unix, path):
    assert await get(tcp, path) == await get(unix, path) == (200, {"ready": True, "reasons": []})
    node.state = snapshot(
        view("worker", Tier.CACHE, ComponentState.FAILED, cause=Cause(Reason.EXITED, "exit code 1"))
    )
    code, answer = await get(tcp, path)
    assert code == 503
    assert answer["ready"] is False
    assert "exit code 1" in answer["reasons"][0]


async def test_the_port_and_the_socket_have_the_same_status(tcp, unix):
    (code, one), (_, other) = await get(tcp, "/status"), await get(unix, "/status")
    assert code == 200
    assert one["components"].keys() == other["components"].keys() == {"etcd", "worker", "rank/serve/0", "router"}
    assert one["node"] == "n0"


async def test_times_in_the_status_are_wall_times(node, tcp):
    now = time.monotonic()
    node.state = snapshot(view("etcd", Tier.ETCD, since=now - 60))
    _, found = await get(tcp, "/status")
    assert found["components"]["etcd"]["since"][:4] == str(time.gmtime(time.time() - 60).tm_year)


async def test_metrics_are_prometheus_text(tcp):
    async with tcp.get("/metrics") as r:
        assert r.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        text = await r.text()
    assert 'yrnode_component_ready{component="etcd",node="n0",tier="etcd"} 1.0' in text


def emit(node, *names):
    """Emit an event for each name, which becomes its target."""
    for name in names:
        node.events.emit(name, EventType.READY, START)


async def test_events_since(node, tcp):
    emit(node, *(f"e{i}" for i in range(5)))
    code, events = await get(tcp, "/events")
    assert (code, [e["seq"] for e in events]) == (200, [1, 2, 3, 4, 5])
    assert [e["target"] for e in (await get(tcp, "/events?since=3"))[1]] == ["e3", "e4"]
    assert (await get(tcp, "/events?since=5"))[1] == []
    assert (await get(tcp, "/events?since=99"))[1] == []


@pytest.mark.parametrize("query", ["since=x", "since=-1", "since=1e3", "wait=%C2%B2", f"since={'9' * 30}"])
async def test_events_rejects_invalid_numbers(tcp, query):
    code, answer = await get(tcp, f"/events?{query}")
    assert code == 400
    assert query.partition("=")[0] in answer["error"]


async def test_events_with_wait_returns_the_next_event(node, tcp):
    emit(node, "old")
    asking = asyncio.create_task(get(tcp, "/events?since=1&wait=30"))
    await until(lambda: node.events.readers)
    emit(node, "new")
    _, events = await asyncio.wait_for(asking, scale(30))
    assert [e["target"] for e in events] == ["new"]
    assert (await asyncio.wait_for(get(tcp, "/events?since=2&wait=1"), scale(30)))[1] == []
    await until(lambda: not node.events.readers)


async def test_an_event_stream_resumes_after_the_last_event_id(node, tcp):
    emit(node, "one", "two")
    headers = {"Accept": "text/event-stream", "Last-Event-ID": "1"}
    async with tcp.get("/events", headers=headers) as r:
        assert r.headers["Content-Type"] == "text/event-stream"
        assert await sse(r) == ("2", "two")
        node.events.emit("three", EventType.STOPPING, Cause(Reason.EXITED, "line\nbreak"))
        assert await sse(r) == ("3", "three")
    await until(lambda: not node.events.readers)


async def test_streams_of_one_client_are_bounded_and_end_with_the_server(node, api, tcp, monkeypatch):
    headers = {"Accept": "text/event-stream"}
    async with contextlib.AsyncExitStack() as stack:
        streams = [
            await stack.enter_async_context(tcp.get("/events", headers=headers))
            for _ in range(MAX_STREAMS_PER_CLIENT)
        ]
        code, answer = await get(tcp, "/events", headers=headers)
        assert code == 503
        assert "from this host" in answer["error"]
        with monkeypatch.context() as patch:
            patch.setattr(event_streams, "_get_client", lambda request: "10.0.0.9")
            async with tcp.get("/events", headers=headers) as other:
                assert other.status == 200
        # aiohttp would wait a minute for the streams.
        await asyncio.wait_for(api.close(), scale(30))
        with contextlib.suppress(aiohttp.ClientError):
            assert await streams[0].content.read() == b""
    assert not node.events.readers


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:8470", "10.0.0.1", "10.0.0.1:80", "[::1]:80", "n0.", ""])
async def test_requests_with_a_name_of_this_node_are_accepted(tcp, host):
    assert (await get(tcp, "/status", headers={"Host": host}))[0] == 200


async def test_monitoring_may_use_any_host_name(tcp):
    """Such as a DNS alias, or the name of a proxy."""
    for path in ("/livez", "/readyz", "/health", "/metrics"):
        async with tcp.get(path, headers={"Host": "monitoring.example"}) as answer:
            assert answer.status == 200


async def test_the_names_of_the_cluster_files_nodes_are_accepted(node, tmp_path):
    group = replace(node.state.groups["serve"], nodes=("n0", "n1"))
    node.state = replace(node.state, groups={"serve": group})
    async with (
        run_api(node, tmp_path / "run" / "y.sock") as server,
        aiohttp.ClientSession(f"http://127.0.0.1:{server.port}") as session,
    ):
        assert (await get(session, "/status", headers={"Host": "n1:8470"}))[0] == 200


@pytest.mark.parametrize("host", ["attacker.example", "localhost.attacker.example:80", "[x]", "127.0.0.1.nip.io"])
async def test_other_host_names_are_rejected(tcp, host):
    code, answer = await get(tcp, "/status", headers={"Host": host})
    assert code == 421
    assert host in answer["error"]


def test_the_hosts_full_name_is_accepted(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "Node7")
    monkeypatch.setattr(socket, "getfqdn", lambda: "node7.lab.example")
    names = HostNames("n0")
    wait_until(lambda: names.accept("node7.lab.example:8470"), 30)
    assert names.accept("node7")


async def test_the_page_escapes_texts_of_other_programs(node, tcp):
    evil = Cause(Reason.EXITED, "<script>alert(1)</script>", '"><img src=x>')
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=evil))
    node.events.emit("<b>t</b>", EventType.STOPPING, evil)
    async with tcp.get("/") as r:
        text = await r.text()
        assert r.content_type == "text/html"
        assert "default-src 'none'" in r.headers["Content-Security-Policy"]
    main = text[text.index("<main") : text.index("</main>")]
    assert "<script" not in main
    assert "<img" not in main
    assert "<b>" not in main
    assert "&lt;script&gt;alert(1)" in main
    assert text.count("<script") == 1
    assert '<noscript><meta http-equiv="refresh"' in text


async def test_logs_lists_the_files_of_a_component(tcp):
    code, answer = await get(tcp, "/logs?name=etcd")
    assert code == 200
    assert [p.rsplit("/", 1)[1] for p in answer["paths"]] == ["etcd.log.1", "etcd.log"]
    code, answer = await get(tcp, "/logs?name=nobody")
    assert code == 400
    assert "there are etcd, worker" in answer["error"]


async def test_the_tcp_port_is_read_only(node, tcp):
    assert {r.method for r in create_read_app(node).router.routes()} == {"GET", "HEAD"}
    for method in ("POST", "PUT", "DELETE", "PATCH", "OPTIONS"):
        for path in ("/control/stop", "/status", "/", "/nowhere", "/control/stop/../pause"):
            async with tcp.request(method, path, json={"target": "worker"}) as r:
                assert (r.status, r.headers["Allow"]) == (405, "GET, HEAD")
                assert "read-only" in (await r.json())["error"]
    assert node.asked == []


async def test_the_owner_may_control_the_node(node, unix):
    body = {"target": "worker", "reason": "maintenance"}
    async with unix.post("/control/restart", json={**body, "dry_run": True}) as r:
        assert (r.status, (await r.json())["components"]) == (200, ["worker", "rank/serve/0"])
    assert node.asked == []
    async with unix.post("/control/restart", json=body) as r:
        assert (r.status, (await r.json())["accepted"]) == (200, True)
    verb, target, who, why = node.asked[0]
    assert (verb, target, why) == ("restart", "worker", "maintenance")
    assert who.startswith(pwd.getpwuid(os.geteuid()).pw_name)
    assert f"(uid {os.geteuid()}, pid {os.getpid()}: " in who
    assert who == (await SocketPeer(os.getpid(), os.geteuid()).identify()).identity


async def test_a_drill_is_an_event(node, unix):
    body = {"target": "worker", "reason": "to see"}
    async with unix.post("/control/drill-kill", json={**body, "dry_run": True}) as r:
        assert (r.status, (await r.json())["components"]) == (200, ["worker"])
    assert node.asked == []
    async with unix.post("/control/drill-daemon-kill", json={"target": "yrnode"}) as r:
        assert (r.status, (await r.json())["seq"]) == (200, 1)
    async with unix.post("/control/drill-kill", json=body) as r:
        assert (r.status, (await r.json())["seq"]) == (200, 2)
    assert [(verb, why) for verb, _, _, why in node.asked] == [("drill-daemon-kill", ""), ("drill-kill", "to see")]
    async with unix.post("/control/drill-explode", json=body) as r:
        assert r.status == 404


async def test_a_drain_has_a_timeout_of_its_own(node, unix):
    body = {"target": "n0", "reason": "upgrade"}
    async with unix.post("/control/drain", json={**body, "dry_run": True}) as r:
        assert (r.status, (await r.json())["accepted"]) == (200, False)
    async with unix.post("/control/drain", json=body) as r:
        assert r.status == 200
    async with unix.post("/control/drain", json={**body, "timeout_s": 2.5}) as r:
        assert r.status == 200
    assert node.asked == [("drain", "n0", "300", "upgrade"), ("drain", "n0", "2.5", "upgrade")]


@pytest.mark.parametrize(
    ("verb", "body", "code", "error"),
    [
        ("explode", b"{}", 404, "explode"),
        ("stop", b"", 400, "not JSON"),
        ("stop", b"[" * 60000, 400, "not JSON"),
        ("stop", b"[]", 400, "JSON object"),
        ("stop", b'{"target": "worker", "why": "repair"}', 400, "unknown field 'why'"),
        ("reload", b"{}", 404, 'there is no request "reload"'),
        ("stop", b"{}", 400, "target is missing"),
        ("stop", b'{"target": 1}', 400, "target"),
        ("restart", b'{"target": "worker", "reason": "\\udcc9\\udcfd"}', 400, "reason is not UTF-8"),
        ("drill-kill", b'{"target": "\\ud800"}', 400, "target is not UTF-8"),
        ("stop", b'{"target": "worker", "dry_run": "yes"}', 400, "dry_run"),
        ("stop", b'{"target": "worker", "force": true}', 400, "force"),
        ("stop", b'{"target": "nobody"}', 400, 'no component or group "nobody"'),
        ("stop", b" " * 70000, 413, ""),
        ("start", b'{"target": "worker", "timeout_s": 1}', 400, "timeout_s"),
        ("drain", b'{"target": "n0", "timeout_s": "5m"}', 400, "timeout_s"),
        ("drain", b'{"target": "n0", "timeout_s": true}', 400, "timeout_s"),
        ("drain", b"[]", 400, "JSON object"),
        ("drain", b'{"target": "n1"}', 400, "this is n0"),
    ],
)
async def test_control_rejects_invalid_requests(node, unix, verb, body, code, error):
    async with unix.post(f"/control/{verb}", data=body) as r:
        assert r.status == code
        assert error in (await r.json())["error"]
    assert node.asked == []


async def test_a_request_that_never_ends_times_out(node, unix, monkeypatch):
    monkeypatch.setattr("yrnode.api.control.BODY_TIMEOUT_S", 0.2)

    async def slowly():
        yield b'{"target": '
        await asyncio.sleep(20)

    async with unix.post("/control/stop", data=slowly()) as r:
        assert r.status == 408


@pytest.mark.parametrize("sent", [b"", b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX-Slow: "])
async def test_a_connection_without_a_complete_request_is_closed(node, tmp_path, monkeypatch, sent):
    monkeypatch.setattr("yrnode.api.server.IDLE_TIMEOUT_S", 0.3)
    async with run_api(node, tmp_path / "y.sock") as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(sent)
        assert await asyncio.wait_for(reader.read(), scale(5)) == b""
        writer.close()


async def test_a_stream_without_events_sends_heartbeats(tcp, monkeypatch):
    monkeypatch.setattr("yrnode.api.event_streams.HEARTBEAT_S", 0.5)
    monkeypatch.setattr("yrnode.telemetry.events.IDLE_PERIOD_S", 0.1)
    async with tcp.get("/events", headers={"Accept": "text/event-stream"}) as r:
        assert (await asyncio.wait_for(r.content.readline(), scale(5))).startswith(b": ")


_AS_NOBODY = """
import os, socket, sys
os.setgroups([]); os.setgid(65534); os.setuid(65534)
def ask(text):
    s = socket.socket(socket.AF_UNIX); s.settimeout(5)
    try:
        s.connect(sys.argv[1])
    except PermissionError:
        return b"closed"
    s.sendall(text.encode()); return s.recv(65536)
body = '{"target": "worker"}'
head = "Host: localhost\\r\\nConnection: close\\r\\n"
sys.stdout.buffer.write(ask(f"POST /control/stop HTTP/1.1\\r\\n{head}Content-Length: {len(body)}\\r\\n\\r\\n{body}"))
sys.stdout.buffer.write(b"\\n=====\\n" + ask(f"GET /livez HTTP/1.1\\r\\n{head}\\r\\n"))
"""


async def as_nobody(path):
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _AS_NOBODY, str(path), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, err = await asyncio.wait_for(child.communicate(), scale(20))
    assert child.returncode == 0, err
    return out.decode().split("\n=====\n")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
async def test_another_user_may_not_change_anything(node, short_dir):
    path = short_dir / "y.sock"
    async with run_api(node, path):
        assert await as_nobody(path) == ["closed", "closed"]
        # Even if the mode of the socket is changed, the kernel reports the user.
        path.chmod(0o666)
        change, read = await as_nobody(path)
        assert change.startswith("HTTP/1.1 403")
        assert "use sudo" in change
        assert read.startswith("HTTP/1.1 200")
        assert node.asked == []
        (event,) = node.events.list_events_after(0)
        assert event.type is EventType.REQUEST_REJECTED
        assert f"POST /control/stop by {pwd.getpwuid(65534).pw_name} (uid 65534, pid " in event.message


@pytest.fixture
def short_dir():
    with tempfile.TemporaryDirectory(prefix="yr") as where:
        Path(where).chmod(0o755)
        yield Path(where)


async def test_the_socket_is_private_and_removed_on_shutdown(node, tmp_path):
    path = tmp_path / "run" / "y.sock"
    server = ApiServer(node, "127.0.0.1", 0, path)
    await server.start()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    await server.close()
    assert not path.exists()


async def test_a_stale_socket_is_replaced_but_not_one_in_use(node, api, tmp_path):
    live = tmp_path / "run" / "y.sock"
    second = ApiServer(node, "127.0.0.1", 0, live)
    with pytest.raises(UsageError, match="another yrnode"):
        await second.start()
    assert live.exists()
    await second.close()
    assert live.exists(), "closing the one that never started removed the other's socket"
    stale = tmp_path / "stale.sock"
    with socket.socket(socket.AF_UNIX) as s:
        s.bind(str(stale))
    third = ApiServer(node, "127.0.0.1", 0, stale)
    await third.start()
    await third.close()


async def test_a_removed_socket_is_created_again(node, tmp_path, monkeypatch):
    monkeypatch.setattr("yrnode.api.server.SOCKET_CHECK_PERIOD_S", 0.02)
    run_dir = tmp_path / "run"
    async with run_api(node, run_dir / "yrnode.sock"):
        for _ in range(3):
            shutil.rmtree(run_dir)
            await until((run_dir / "yrnode.sock").exists)
            assert stat.S_IMODE((run_dir / "yrnode.sock").stat().st_mode) == 0o600
            async with aiohttp.ClientSession(
                base_url="http://x", connector=aiohttp.UnixConnector(str(run_dir / "yrnode.sock"))
            ) as unix:
                await until(lambda: is_answered(unix), 2)
        shutil.rmtree(run_dir)
        run_dir.write_text("in the way")
        await asyncio.sleep(0.1)
        run_dir.unlink()
        await until((run_dir / "yrnode.sock").exists)
        async with aiohttp.ClientSession(
            base_url="http://x", connector=aiohttp.UnixConnector(str(run_dir / "yrnode.sock"))
        ) as unix:
            await until(lambda: is_answered(unix), 2)
    assert list(run_dir.iterdir()) == []


async def test_creating_a_removed_socket_is_retried(node, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("yrnode.api.server.SOCKET_CHECK_PERIOD_S", 0.01)
    path = tmp_path / "run" / "yrnode.sock"
    api = ApiServer(node, "127.0.0.1", 0, path)
    await api.start()
    loop = asyncio.get_running_loop()
    real, refused = loop.create_server, []

    async def create_server(*args, **more):
        if len(refused) < 3:
            refused.append(more["sock"])
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return await real(*args, **more)

    monkeypatch.setattr(loop, "create_server", create_server)
    try:
        path.unlink()
        await until(lambda: len(refused) == 3 and path.exists())
        connector = aiohttp.UnixConnector(str(path))
        async with aiohttp.ClientSession(base_url="http://x", connector=connector) as unix:
            await until(lambda: is_answered(unix), 2)
    finally:
        await api.close()
    assert not path.exists()
    assert [s.fileno() for s in refused] == [-1] * 3
    warnings = [r for r in caplog.records if "control socket" in r.getMessage()]
    assert len(warnings) == 2, "one for the error, one for the new socket"


async def is_answered(unix):
    with contextlib.suppress(aiohttp.ClientError):
        assert (await get(unix, "/livez"))[0] == 200
        return True


async def test_a_file_in_place_of_the_socket_is_kept(node, tmp_path):
    path = tmp_path / "y.sock"
    path.write_text("precious")
    with pytest.raises(UsageError, match="is not a socket"):
        await ApiServer(node, "127.0.0.1", 0, path).start()
    assert path.read_text() == "precious"


async def test_a_run_dir_that_is_too_long(node, tmp_path):
    with pytest.raises(UsageError, match="107 bytes"):
        await ApiServer(node, "127.0.0.1", 0, tmp_path / ("x" * 100) / "y.sock").start()


async def test_a_port_in_use_is_served_once_it_is_free(node, tmp_path):
    path = tmp_path / "y.sock"
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        server = ApiServer(node, "127.0.0.1", port, path)
        await server.start()
        async with aiohttp.ClientSession("http://localhost", connector=aiohttp.UnixConnector(str(path))) as session:
            assert (await get(session, "/status"))[0] == 200
        (event,) = [e for e in node.events.list_events_after(0) if e.type is EventType.API_PORT_IN_USE]
        assert f"127.0.0.1:{port} is used by pid {os.getpid()} (" in event.message
    await until(lambda: any(e.type is EventType.API_LISTENING for e in node.events.list_events_after(0)))
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        assert (await get(session, "/livez"))[0] == 200
    await server.close()
    assert not path.exists()


@pytest.mark.parametrize("host", ["192.0.2.1", "nowhere"])
async def test_an_address_that_this_host_does_not_have(node, tmp_path, host):
    with pytest.raises(UsageError, match=f"{host}.*127.0.0.1"):
        await ApiServer(node, host, 0, tmp_path / "y.sock").start()


async def test_ipv6(node, tmp_path):
    server = ApiServer(node, "::1", 0, tmp_path / "y.sock")
    try:
        await server.start()
    except UsageError:
        pytest.skip("this machine has no IPv6 loopback")
    async with aiohttp.ClientSession(f"http://[::1]:{server.port}") as session:
        assert (await get(session, "/livez"))[0] == 200
    await server.close()


async def sse(response):
    number = (await asyncio.wait_for(response.content.readline(), scale(30))).decode().strip().removeprefix("id: ")
    data = json.loads(
        (await asyncio.wait_for(response.content.readline(), scale(30))).decode().removeprefix("data: ")
    )
    assert await response.content.readline() == b"\n"
    return number, data["target"]
