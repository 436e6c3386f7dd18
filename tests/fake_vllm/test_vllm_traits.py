"""What a supervisor can observe: the same tests run with the fake vLLM and with real ones.

Those that share an engine run with a vLLM on a CPU and with each release of vllm-ascend. Those that start their own
take a minute each, and run with the newest release.
"""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import time
from pathlib import Path

import pytest

from tests.fake_vllm.servers import Background, stat, unique
from tests.support.ascend_releases import NEWEST, RELEASES
from tests.support.etcd import free_port
from tests.support.exits import explain_exit
from tests.support.waiting import scale, wait_until
from yrnode.model.cause import Reason
from yrnode.model.rank_start import StartPhase
from yrnode.process.exit import ProcessExit
from yrnode.programs.base.preflight.versions import is_at_least
from yrnode.programs.vllm.client.cache_counters import parse_cache_counters
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics
from yrnode.programs.vllm.logs.engine_errors import find_fatal_exception
from yrnode.programs.vllm.logs.start_log import find_start_markers

FAKE = pytest.param("fake", marks=pytest.mark.long)
ON_CPU = pytest.param("vllm", marks=[pytest.mark.vllm, pytest.mark.foreign, pytest.mark.timeout(900)])
IN_LAB = [pytest.mark.ascend, pytest.mark.foreign, pytest.mark.timeout(900)]


def pytest_generate_tests(metafunc):
    if "shared_engine" in metafunc.fixturenames:
        releases = [pytest.param(release, marks=IN_LAB) for release in RELEASES]
        metafunc.parametrize("shared_engine", ["fake", ON_CPU, *releases], indirect=True, scope="module")
    if "vllm_lab" in metafunc.fixturenames:
        metafunc.parametrize("vllm_lab", [FAKE, pytest.param(NEWEST, marks=IN_LAB)], indirect=True)


def explain(server, ready=False):
    """Wait for the end of a server. Return the cause that yrnode reports."""
    code = server.gone(server.lab.patience)
    return explain_exit("rank", ProcessExit(code=code), ready, server.text().splitlines())


def has_exited_with_0(server):
    """Or with 1, if vLLM's last look at who has its port finds the forked engine that it has just killed."""
    code = server.gone(server.lab.grace)
    return code == 0 or (code == 1 and re.search(r"psutil\.(ZombieProcess|NoSuchProcess)", server.text()))


def refuses_requests(server, **options):
    with contextlib.suppress(TimeoutError):
        return server.complete(timeout=1, **options)[0] == 500
    return False


@contextlib.contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def is_free(port):
    with socket.socket() as s, contextlib.suppress(OSError):
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        s.bind(("127.0.0.1", port))
        return True
    return False


# one healthy rank


def test_all_processes_are_in_one_session_and_have_titles(shared_engine):
    members = shared_engine.members()
    engine, worker = shared_engine.engine(), shared_engine.worker()
    assert members[shared_engine.pid] == "vllm"
    assert members[engine] == "VLLM::EngineCor"
    assert stat(engine)[0] == shared_engine.pid
    assert stat(worker)[0] == engine
    assert {stat(pid)[1:3] for pid in members} == {(shared_engine.pid, shared_engine.pid)}
    titles = [Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0 ") for pid in (engine, worker)]
    assert titles == [b"VLLM::EngineCore", b"VLLM::Worker"]
    assert not any("DPCoord" in comm for comm in members.values())


def test_environment_variables_stay_readable_in_all_processes(shared_engine):
    for pid in (shared_engine.pid, shared_engine.engine(), shared_engine.worker()):
        assert b"\0MARK=of-this-rank\0" in b"\0" + Path(f"/proc/{pid}/environ").read_bytes()


def test_it_maps_shared_memory_and_has_sockets_in_its_rpc_directory(shared_engine):
    assert any("psm_" in path for path in shared_engine.shm)
    assert any("sem.mp-" in path for path in shared_engine.shm)
    sockets = [p for p in shared_engine.rpc.iterdir() if p.is_socket()]
    assert len(sockets) >= 2


def test_endpoints_without_completions(shared_engine):
    assert "INFO:     Application startup complete.\n" in shared_engine.text()
    assert shared_engine.get("/health")[0] == 200
    assert shared_engine.get("/ping")[0] == 200
    assert json.loads(shared_engine.get("/version")[1])["version"].startswith(shared_engine.lab.version)
    (model,) = json.loads(shared_engine.get("/v1/models")[1])["data"]
    assert (model["id"], model["max_model_len"], model["object"]) == ("tiny", 2048, "model")
    assert json.loads(shared_engine.get("/load")[1]) == {"server_load": 0}
    assert shared_engine.get("/pause")[0] in (404, 405)
    has_route = is_at_least(shared_engine.lab.version, "0.35.0")
    assert shared_engine.get("/health_generate")[0] == (200 if has_route else 404)
    assert shared_engine.get("/nothing")[0] == 404


def test_the_log_shows_the_last_phases_of_the_start(shared_engine):
    phases = [marker.phase for marker in find_start_markers(shared_engine.text())]
    assert phases[-2:] == [StartPhase.WARM_UP, StartPhase.FIRST_ANSWER]


def test_yrnode_reads_progress_and_cache_counters_from_the_metrics(shared_engine):
    def read_page():
        return shared_engine.get("/metrics")[1].encode()

    before = read_page()
    assert parse_engine_metrics(read_page()) == parse_engine_metrics(before)
    shared_engine.complete(unique(10), max_tokens=3, ignore_eos=True)
    after = read_page()
    old, new = parse_engine_metrics(before), parse_engine_metrics(after)
    assert (new.tokens, new.successes) == (old.tokens + 3, old.successes + 1)
    assert new.answered_wait_s > old.answered_wait_s
    ((old_start, old_counts),), ((new_start, new_counts),) = parse_cache_counters(before), parse_cache_counters(after)
    assert len(new_start) == 3
    assert new_start == old_start
    assert new_counts.local_queries == old_counts.local_queries + 10


def test_a_completion(shared_engine):
    prompt = unique(10)
    status, answer = shared_engine.complete(prompt, max_tokens=4, ignore_eos=True, field_of_the_future=1)
    assert status == 200
    assert answer["choices"][0]["finish_reason"] == "length"
    usage = {key: answer["usage"][key] for key in ("prompt_tokens", "completion_tokens", "total_tokens")}
    assert usage == {"prompt_tokens": 10, "completion_tokens": 4, "total_tokens": 14}
    assert answer["model"] == "tiny"


def test_a_chat_completion(shared_engine):
    body = {"model": "tiny", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 3, "ignore_eos": True}
    status, text = shared_engine.request("POST", "/v1/chat/completions", body)
    answer = json.loads(text)
    assert status == 200
    assert answer["object"] == "chat.completion"
    assert answer["choices"][0]["message"]["role"] == "assistant"
    assert answer["choices"][0]["finish_reason"] == "length"
    assert answer["usage"]["completion_tokens"] == 3


@pytest.mark.parametrize("chat", [False, True])
def test_a_streamed_completion(shared_engine, chat):
    path = "/v1/chat/completions" if chat else "/v1/completions"
    prompt = {"messages": [{"role": "user", "content": "hello"}]} if chat else {"prompt": "hello"}
    body = {"model": "tiny", "stream": True, "max_tokens": 4, "ignore_eos": True, **prompt}
    status, text = shared_engine.request("POST", path, {**body, "stream_options": {"include_usage": True}})
    events = [line.removeprefix("data: ") for line in text.splitlines() if line]
    assert status == 200
    assert events.pop() == "[DONE]"
    chunks = [json.loads(event) for event in events]
    assert chunks[-1]["usage"]["completion_tokens"] == 4
    reasons = [chunk["choices"][0]["finish_reason"] for chunk in chunks[:-1]]
    assert reasons[-1] == "length"
    assert not any(reasons[:-1])


def test_an_unknown_model_and_a_prompt_too_long(shared_engine):
    status, answer = shared_engine.complete(model="another")
    assert (status, answer["error"]["type"]) == (404, "NotFoundError")
    assert shared_engine.complete([7] * 2100)[0] == 400


def test_token_counters_and_gauges(shared_engine):
    names = {
        "vllm:prompt_tokens_total": 10,
        "vllm:generation_tokens_total": 5,
        "vllm:iteration_tokens_total_count": 5,
        "vllm:iteration_tokens_total_sum": 15,
    }
    before = {name: shared_engine.metric(name, engine="0", model_name="tiny") for name in names}
    done = shared_engine.metric("vllm:request_success_total", finished_reason="length")
    shared_engine.complete(unique(10), max_tokens=5, ignore_eos=True)
    for name, delta in names.items():
        assert shared_engine.metric(name, engine="0", model_name="tiny") - before[name] == delta, name
    assert shared_engine.metric("vllm:request_success_total", finished_reason="length") == done + 1
    for name in ("num_requests_running", "num_requests_waiting", "kv_cache_usage_perc"):
        assert shared_engine.metric(f"vllm:{name}", engine="0") == 0
    assert abs(shared_engine.metric("process_start_time_seconds") - time.time()) < 900


def test_gauges_during_a_request(shared_engine):
    call = shared_engine.in_flight()
    wait_until(lambda: shared_engine.metric("vllm:num_requests_running") == 1, 30)
    wait_until(lambda: shared_engine.metric("vllm:kv_cache_usage_perc") > 0, 30)
    before = shared_engine.metric("vllm:generation_tokens_total")
    wait_until(lambda: shared_engine.metric("vllm:generation_tokens_total") > before, 30)
    assert call.result(scale(300))[0] == 200


def test_the_prefix_cache_counts_tokens_by_whole_blocks(shared_engine):
    names = ("vllm:prefix_cache_queries_total", "vllm:prefix_cache_hits_total")
    prompt, seen = unique(270), []
    for _ in range(2):
        before = [shared_engine.metric(name) for name in names]
        shared_engine.complete(prompt)
        seen.append([shared_engine.metric(name) - b for name, b in zip(names, before, strict=True)])
    assert seen == [[270, 0], [270, 256]]
    assert shared_engine.metric("vllm:external_prefix_cache_queries_total") == 0


def test_load_counts_active_requests(shared_engine):
    assert shared_engine.in_flight().result(scale(300))[0] == 200
    wait_until(lambda: shared_engine.load() == 0, 30)


def test_the_request_of_a_disconnected_client_is_aborted(shared_engine):
    done = shared_engine.metric("vllm:request_success_total", finished_reason="abort")
    with pytest.raises(TimeoutError):
        shared_engine.complete(unique(), timeout=0.3, max_tokens=2000, ignore_eos=True)
    wait_until(lambda: shared_engine.load() == 0, 30)
    wait_until(lambda: shared_engine.metric("vllm:num_requests_running") == 0, 30)
    counted = shared_engine.metric("vllm:request_success_total", finished_reason="abort") - done
    # vllm-ascend does not count it, but the later vLLM on a CPU may.
    assert counted in ((0, 1) if shared_engine.lab.kind == "vllm" else (0,))


@pytest.mark.parametrize("title", ["VLLM::EngineCor", "VLLM::Worker"])
def test_a_frozen_engine_looks_healthy_but_completes_nothing(shared_engine, title):
    assert shared_engine.serves()
    with stopped(shared_engine.one(title)):
        calls = [Background(lambda: shared_engine.complete(unique(), timeout=60)) for _ in range(3)]
        wait_until(lambda: shared_engine.load() == 3, 30)
        assert [shared_engine.get(p)[0] for p in ("/health", "/ping", "/v1/models", "/metrics")] == [200] * 4
        assert not any(call.done() for call in calls)
        if title == "VLLM::EngineCor":  # the gauges are the engine's own: they do not know
            assert (
                shared_engine.metric("vllm:num_requests_running")
                == shared_engine.metric("vllm:num_requests_waiting")
                == 0
            )
    assert [call.result(scale(30))[0] for call in calls] == [200] * 3


def test_without_statistics_and_load_tracking_it_shows_no_requests(vllm_lab):
    server = vllm_lab.start("--disable-log-stats").ready()
    with stopped(server.engine()):
        assert server.hangs()
        assert server.load() == 0
    assert server.serves()
    assert not parse_engine_metrics(server.get("/metrics")[1].encode()).has_metrics


# starts that fail


def test_an_unknown_flag_is_a_usage_error(vllm_lab):
    server = vllm_lab.start("--no-such-flag")
    assert server.gone(vllm_lab.patience) == 2
    assert explain(server).reason is Reason.CONFIGURATION
    assert explain(server).detail == "vllm: error: unrecognized arguments: --no-such-flag"


def test_a_model_path_that_does_not_exist(vllm_lab):
    server = vllm_lab.start(model="/nonexistent/model")
    assert server.gone(vllm_lab.patience) == 1
    assert "'/nonexistent/model'" in explain(server).detail


def test_a_dense_model_cannot_have_external_data_parallelism(vllm_lab):
    flags = [
        "--data-parallel-size",
        2,
        "--data-parallel-rank",
        1,
        "--data-parallel-rpc-port",
        free_port(),
    ]
    server = vllm_lab.start(*flags, fake_flags=["--fake-dense"])
    if vllm_lab.version == "0.18.0":
        # This release still accepts it.
        wait_until(lambda: "VLLM::EngineCor" in server.members().values(), vllm_lab.patience)
        return
    assert server.gone(vllm_lab.patience) == 1
    assert "Non-MoE models do not support external data parallel mode" in explain(server).detail


def test_the_exception_of_a_loading_worker_is_the_cause(vllm_lab):
    fault = vllm_lab.faults / "load"
    fault.write_text("raise")
    server = vllm_lab.start(fake_flags=["--fake-busy-file", fault])
    assert server.gone(vllm_lab.patience) == 1
    assert "WorkerProc failed to start." in server.text()
    assert ("injected fault at load" if vllm_lab.real else "Free memory on device") in explain(server).detail


def test_a_port_in_use(vllm_lab):
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        server = vllm_lab.start(port=port)
        assert server.gone(vllm_lab.patience) == 1
    assert "OSError: [Errno 98] Address already in use" in server.text()
    assert explain(server).reason is Reason.PORT_IN_USE


def test_a_cache_that_is_too_small_fails_the_start(vllm_lab):
    server = vllm_lab.start("--num-gpu-blocks-override", 2, "--block-size", 128)
    if vllm_lab.version == "0.18.0":
        # This release does not compare the override with the model's length.
        assert server.ready().serves()
        return
    assert server.gone(vllm_lab.patience) == 1
    assert "Engine core initialization failed. See root cause above. Failed core proc(s): {" in server.text()
    assert "(EngineCore pid=" in server.text()
    assert "ValueError: To serve at least one request" in explain(server).detail
    assert not server.mapped()


# ends


def test_term_during_the_imports_works_at_once(vllm_lab):
    server = vllm_lab.start(fake_flags=["--fake-import-time", 30])
    wait_until(lambda: b"serve" in Path(f"/proc/{server.pid}/cmdline").read_bytes(), 30)
    server.proc.terminate()
    assert server.gone(vllm_lab.grace) == -signal.SIGTERM


def test_term_while_loading_is_ignored(vllm_lab):
    server = vllm_lab.start(fake_flags=["--fake-load-time", 30])
    wait_until(lambda: "VLLM::EngineCor" in server.members().values(), vllm_lab.patience)
    server.proc.terminate()
    time.sleep(2)  # Nothing should happen. A real vLLM may also hang, if SIGTERM comes early.
    assert server.proc.poll() is None
    assert not server.listening()


def test_term_aborts_active_requests(vllm_lab):
    server = vllm_lab.start("--enable-server-load-tracking", fake_flags=["--fake-token-time", 0.02]).ready()
    call = server.in_flight(timeout=8)
    server.proc.terminate()
    wait_until(lambda: not server.listening(), 30)
    assert has_exited_with_0(server)  # the real one may wait for the client, which gives up after 8 s
    try:
        status, answer = call.result(scale(30))
    except (OSError, http.client.HTTPException):
        pass  # no answer at all
    else:
        assert status == 500 or answer["usage"]["completion_tokens"] < vllm_lab.long
    assert server.shm
    # Without a shutdown timeout, the newer releases of vllm-ascend kill the engine before it removes its files.
    assert not server.leftovers() or "force killing remaining processes" in server.text()


def test_with_a_shutdown_timeout_active_requests_finish(vllm_lab):
    flags = ["--shutdown-timeout", 30, "--api-key", "secret", "--enable-server-load-tracking"]
    server = vllm_lab.start(*flags, fake_flags=["--fake-token-time", 0.005])
    key = {"Authorization": "Bearer secret"}
    server.ready()
    assert server.complete(headers=key)[0] == 200
    assert server.complete()[0] == 401
    assert server.get("/v1/models")[0] == 401
    assert [server.get(path)[0] for path in ("/metrics", "/load", "/version")] == [200] * 3
    call = server.in_flight(headers=key)
    server.proc.terminate()
    wait_until(lambda: refuses_requests(server, headers=key), 30)
    assert server.get("/health")[0] == 200
    status, answer = call.result(scale(60))
    assert (status, answer["usage"]["completion_tokens"]) == (200, vllm_lab.long)
    assert has_exited_with_0(server)
    assert not server.leftovers()


def test_an_exception_of_the_engine_ends_the_wait_for_active_requests(vllm_lab):
    """As when the peer of a data-parallel rank has failed."""
    flags = ["--shutdown-timeout", 3600, "--enable-server-load-tracking"]
    server = vllm_lab.start(*flags, fake_flags=["--fake-token-time", 0.02]).ready()
    call = server.in_flight()
    os.kill(server.worker(), signal.SIGSTOP)
    server.proc.terminate()
    wait_until(lambda: refuses_requests(server), 30)
    os.kill(server.worker(), signal.SIGKILL)
    assert call.result(scale(30))[0] == 500
    assert has_exited_with_0(server)


@pytest.mark.parametrize("title", ["VLLM::EngineCor", "VLLM::Worker"])
def test_after_the_death_of_an_engine_it_exits_with_0(vllm_lab, title):
    server = vllm_lab.start().ready()
    os.kill(server.one(title), signal.SIGKILL)

    def unwell():
        try:
            return server.get("/health")[0] == 503
        except (OSError, http.client.HTTPException):
            return True

    wait_until(unwell, 30)
    assert has_exited_with_0(server)
    assert "Application shutdown complete." in server.text()
    assert not server.leftovers() or "force killing remaining processes" in server.text()


def test_the_exception_of_a_serving_engine_is_the_cause(vllm_lab):
    server = vllm_lab.start().ready()
    (vllm_lab.faults / "step").write_text("bad")
    assert server.complete("[fake:crash]")[0] == 500
    assert has_exited_with_0(server)
    exception = "KeyError" if vllm_lab.real else "RuntimeError: the device has failed"
    assert exception in explain(server, ready=True).detail
    assert find_fatal_exception(server.text().splitlines()).startswith(exception)


def test_after_the_death_of_a_loading_engine_it_exits_with_1(vllm_lab):
    server = vllm_lab.start(fake_flags=["--fake-load-time", 1])
    wait_until(lambda: "VLLM::EngineCor" in server.members().values(), vllm_lab.patience)
    os.kill(server.engine(), signal.SIGKILL)
    assert server.gone(vllm_lab.grace) == 1


def test_without_spt_noenv_the_environment_of_the_children_is_not_readable(vllm_lab):
    server = vllm_lab.start(unset=["SPT_NOENV"]).ready()
    first = {pid: Path(f"/proc/{pid}/environ").read_bytes()[:32] for pid in server.members()}
    assert b"=" in first[server.pid]
    assert not first[server.engine()].strip(b"\0")
    assert not first[server.worker()].strip(b"\0")


def test_a_killed_leader_leaves_orphans_and_shared_memory(vllm_lab):
    server = vllm_lab.start().ready()
    engine, worker = server.engine(), server.worker()
    server.proc.kill()
    assert server.proc.wait(scale(30)) == -signal.SIGKILL
    # vllm-ascend forks its processes, which inherit the socket.
    assert is_free(server.port) == (vllm_lab.ascend is None)
    time.sleep(1)  # Nothing should happen.
    assert {engine, worker} <= set(server.members())
    os.killpg(server.pid, signal.SIGKILL)
    server.gone(vllm_lab.grace)
    # The last threads of a process close its sockets after it has become a zombie.
    wait_until(lambda: is_free(server.port), 30)
    assert any("psm_" in path for path in server.leftovers())


@pytest.mark.parametrize("title", ["VLLM::EngineCor", "VLLM::Worker"])
def test_a_frozen_engine_can_be_stopped(vllm_lab, title):
    server = vllm_lab.start().ready()
    os.kill(server.one(title), signal.SIGSTOP)
    server.proc.terminate()
    assert has_exited_with_0(server)


# groups


def test_the_ranks_of_a_group_become_ready_and_hang_together(vllm_lab):
    rpc_port = free_port()
    fake_flags = ["--fake-load-time", 0.5]
    ranks = vllm_lab.group(order=[1, 0], rpc_port=rpc_port, fake_flags=fake_flags)
    wait_until(lambda: "VLLM::EngineCor" in ranks[0].members().values(), vllm_lab.patience)
    assert not any(r.listening() for r in ranks)
    for r in ranks:
        r.ready()
    # vllm-ascend forks its processes, which inherit the socket.
    assert is_free(rpc_port) == (vllm_lab.ascend is None)
    for n, r in enumerate(ranks):
        assert Path(f"/proc/{r.engine()}/cmdline").read_bytes().rstrip(b"\0 ") == b"VLLM::EngineCore_DP%d" % n
        assert Path(f"/proc/{r.worker()}/cmdline").read_bytes().rstrip(b"\0 ") == b"VLLM::Worker_DP%d" % n
        assert any("DPCoord" in comm for comm in r.members().values()) == (n == 0)
        assert r.serves()
        assert r.metric("vllm:generation_tokens_total", engine=str(n)) == 1
    with stopped(ranks[1].engine()):
        calls = [Background(lambda r=r: r.complete(unique(), timeout=60)) for r in ranks]
        wait_until(lambda: all(r.load() == 1 for r in ranks), 30)
        time.sleep(1)  # Nothing should happen.
        assert not any(call.done() for call in calls)
        assert [r.get("/health")[0] for r in ranks] == [200, 200]
    assert [call.result(scale(30))[0] for call in calls] == [200, 200]


@pytest.mark.parametrize("victim", [1, 0])
def test_the_death_of_a_rank_is_detected_by_the_next_request(vllm_lab, victim):
    ranks = vllm_lab.group()
    for r in ranks:
        r.ready()
    survivor = ranks[1 - victim]
    os.killpg(ranks[victim].pid, signal.SIGKILL)
    ranks[victim].gone(vllm_lab.grace)
    time.sleep(1)  # Nothing should happen.
    assert survivor.get("/health")[0] == 200
    assert survivor.complete(unique())[0] == 500
    assert has_exited_with_0(survivor)


def test_a_rank_that_was_stopped_fails_the_others_too(vllm_lab):
    ranks = vllm_lab.group()
    for r in ranks:
        r.ready()
    ranks[1].proc.terminate()
    assert has_exited_with_0(ranks[1])
    assert ranks[0].get("/health")[0] == 200
    assert ranks[0].complete(unique())[0] == 500
    assert has_exited_with_0(ranks[0])


def test_an_orphan_can_keep_its_group_alive(vllm_lab):
    ranks = vllm_lab.group()
    for r in ranks:
        r.ready()
    ranks[0].proc.kill()
    ranks[0].proc.wait(scale(30))
    assert ranks[1].serves()
    os.kill(ranks[0].engine(), signal.SIGKILL)
    assert ranks[1].fails()
    assert has_exited_with_0(ranks[1])


# prefill and decode


def start_with_mooncake(lab, role, kv_port, *flags):
    sizes = {"dp_size": 1, "tp_size": 1}
    connector = {"kv_connector": "MooncakeConnectorV1", "kv_role": role, "kv_port": kv_port}
    connector["kv_connector_extra_config"] = {"prefill": sizes, "decode": sizes}
    return lab.start("--kv-transfer-config", json.dumps(connector), *flags, fake_flags=["--fake-decode-only"])


@pytest.mark.parametrize("fatal", [None, {"do_remote_prefill": True}], ids=["prompt", "incomplete"])
def test_a_decode_rank_answers_after_the_handshake_and_dies_without_it(vllm_lab, fatal):
    (vllm_lab.faults / "prompt").write_text("" if fatal else "raise")
    prefill = start_with_mooncake(vllm_lab, "kv_producer", free_port())
    decode = start_with_mooncake(vllm_lab, "kv_consumer", free_port())
    prompt = unique(20)
    assert prefill.ready().complete(prompt)[1]["kv_transfer_params"] is None
    request = {"do_remote_decode": True, "do_remote_prefill": False}
    blocks = prefill.complete(prompt, min_tokens=1, kv_transfer_params=request)[1]["kv_transfer_params"]
    assert (blocks["do_remote_prefill"], blocks["remote_host"]) == (True, "127.0.0.1")
    assert blocks["remote_block_ids"]
    status, answer = decode.ready().complete(prompt, max_tokens=2, kv_transfer_params=blocks)
    assert (status, answer["usage"]["completion_tokens"]) == (200, 2)
    assert decode.complete(unique(20), kv_transfer_params=fatal)[0] == 500
    assert has_exited_with_0(decode)


def test_held_blocks_stop_a_prefill_rank_until_they_are_fetched(vllm_lab):
    sizes = ("--block-size", 128, "--num-gpu-blocks-override", 20)
    prefill = start_with_mooncake(vllm_lab, "kv_producer", free_port(), *sizes)
    decode = start_with_mooncake(vllm_lab, "kv_consumer", free_port(), *sizes)
    prompt = unique(1500)
    request = {"do_remote_decode": True, "do_remote_prefill": False}
    blocks = prefill.ready().complete(prompt, min_tokens=1, kv_transfer_params=request)[1]["kv_transfer_params"]
    decode.ready()
    call = Background(lambda: prefill.complete(unique(1500), timeout=120))
    time.sleep(1)  # Nothing should happen.
    assert not call.done()
    assert prefill.metric("vllm:kv_cache_usage_perc") > 0.5
    assert prefill.metric("vllm:generation_tokens_total") == 1
    assert decode.complete(prompt, max_tokens=2, kv_transfer_params=blocks)[0] == 200
    assert call.result(scale(60))[0] == 200


# signs of work and of success


def test_only_an_answered_request_is_a_success_but_an_abandoned_one_is_2xx(vllm_lab):
    flags = ("--enable-mfu-metrics", "--enable-server-load-tracking")
    server = vllm_lab.start(*flags, fake_flags=["--fake-token-time", 0.02]).ready()
    assert server.metric("vllm:estimated_flops_per_gpu_total") == 0
    assert server.complete(unique(), ignore_eos=True)[0] == 200
    assert server.complete(unique(3000))[0] == 400
    with stopped(server.engine()):
        assert server.hangs(2)

    def count(status):
        return server.metric("http_requests_total", handler="/v1/completions", method="POST", status=status)

    wait_until(lambda: count("2xx") == 2, 30)
    # In this release, the handler of the exception runs outside the code that counts.
    assert count("5xx" if vllm_lab.version == "0.18.0" else "4xx") == 1
    assert server.metric("vllm:request_success_total", finished_reason="length") == 1
    assert server.metric("vllm:request_success_total") == 1
    assert server.metric("vllm:estimated_flops_per_gpu_total") > 0
    assert 'handler="/health"' not in server.get("/metrics")[1]


def test_without_statistics_only_the_metrics_of_the_web_server_remain(vllm_lab):
    server = vllm_lab.start("--disable-log-stats").ready()
    assert server.serves()
    assert server.metric("http_requests_total", handler="/v1/completions") == 1
    assert "engine=" not in server.get("/metrics")[1]


def test_a_request_waits_while_the_engine_sleeps(vllm_lab):
    server = vllm_lab.start(env={"VLLM_SERVER_DEV_MODE": "1"}).ready()
    # Level 0 moves no memory, so it needs no device.
    assert server.request("POST", "/sleep?level=0")[0] == 200
    assert json.loads(server.get("/is_sleeping")[1]) == {"is_sleeping": True}
    assert server.metric("vllm:engine_sleep_state", sleep_state="awake") == 0
    call = Background(lambda: server.complete(unique(), timeout=120))
    time.sleep(1)  # Nothing should happen.
    assert not call.done()
    assert server.get("/health")[0] == 200
    assert server.request("POST", "/wake_up?tags=scheduling")[0] == 200
    assert call.result(scale(60))[0] == 200
    assert server.metric("vllm:engine_sleep_state", sleep_state="awake") == 1


# a head and a headless server


def headless_pair(lab, model="moe", fake_flags=()):
    both = ["--data-parallel-size", 2, "--data-parallel-size-local", 1, "--data-parallel-address", "127.0.0.1"]
    both += ["--data-parallel-rpc-port", free_port()]
    head = lab.start(*both, "--api-server-count", 1, model=model, fake_flags=fake_flags)
    headless = lab.start(*both, "--headless", "--data-parallel-start-rank", 1, model=model, fake_flags=fake_flags)
    head.ready()
    return head, headless


def idle_pair(lab):
    """Both engines have generated, and have come to rest: ranks step on for a while, which does not show outside."""
    head, headless = headless_pair(lab)
    assert [head.complete(unique(), headers=RANK[n])[0] for n in (0, 1)] == [200, 200]
    time.sleep(1)
    return head, headless


RANK = [{"X-data-parallel-rank": str(n)} for n in range(3)]


def test_a_headless_engine_outlives_its_head(vllm_lab):
    head, headless = headless_pair(vllm_lab)
    assert not headless.listening()
    assert "(MainProcess pid=" in headless.text()
    calls = [Background(head.serves) for _ in range(4)]
    assert all(call.result() for call in calls)
    wait_until(lambda: head.metric("vllm:generation_tokens_total", engine="1") > 0, 30)
    time.sleep(1)  # ranks step on for a while after the last request, which does not show outside
    head.proc.terminate()
    assert has_exited_with_0(head)
    time.sleep(1)  # Nothing should happen.
    assert headless.engine() in headless.members()
    headless.proc.terminate()
    assert headless.gone(vllm_lab.grace) == 0


def test_a_request_can_select_its_engine(vllm_lab):
    head, _ = headless_pair(vllm_lab)
    count = lambda n: head.metric("vllm:generation_tokens_total", engine=str(n))  # noqa: E731
    assert [head.complete(unique(), headers=RANK[1])[0] for _ in range(3)] == [200] * 3
    assert (count(0), count(1)) == (0, 3)
    assert head.complete(unique(), headers=RANK[0])[0] == 200
    assert (count(0), count(1)) == (1, 3)
    assert head.complete(unique(), headers=RANK[2])[0] == 400


def test_the_death_of_a_headless_engine_fails_the_head_at_the_next_request(vllm_lab):
    head, headless = idle_pair(vllm_lab)
    engine = headless.engine()
    os.kill(engine, signal.SIGKILL)
    wait_until(lambda: engine not in headless.members(), 30)
    assert headless.proc.poll() is None, "the server outlives its engine for a moment"
    assert headless.gone(vllm_lab.grace) == 0
    assert "Shutting down." in headless.text()
    assert head.get("/health")[0] == 200
    assert head.complete(unique())[0] == 500
    assert has_exited_with_0(head)


def test_a_frozen_headless_engine_blocks_the_head(vllm_lab):
    head, headless = idle_pair(vllm_lab)
    with stopped(headless.engine()):
        calls = [Background(lambda n=n: head.complete(unique(), 60, RANK[n])) for n in (0, 1)]
        time.sleep(1)  # Nothing should happen.
        assert not any(call.done() for call in calls)
        assert head.get("/health")[0] == 200
    assert [call.result(scale(30))[0] for call in calls] == [200, 200]


def test_engines_of_a_dense_model_are_independent(vllm_lab):
    head, headless = headless_pair(vllm_lab, model="dense", fake_flags=["--fake-dense"])
    with stopped(headless.engine()):
        lost = Background(lambda: head.complete(unique(), 60, RANK[1]))
        assert [head.complete(unique(), headers=RANK[0])[0] for _ in range(2)] == [200] * 2
        assert head.get("/health")[0] == 200
        assert not lost.done()
    assert lost.result(scale(30))[0] == 200


def test_a_headless_server_can_be_stopped_while_loading(vllm_lab):
    flags = ["--data-parallel-size", 2, "--data-parallel-size-local", 1, "--data-parallel-address", "127.0.0.1"]
    flags += ["--data-parallel-rpc-port", free_port(), "--headless", "--data-parallel-start-rank", 1]
    server = vllm_lab.start(*flags, model="moe")
    wait_until(lambda: "VLLM::EngineCor" in server.members().values(), vllm_lab.patience)
    server.proc.terminate()
    assert has_exited_with_0(server)


# a rank on two nodes, and hybrid balancing


def split_rank(lab):
    """Both halves, after a request."""
    port = free_port()
    flags = ("--tensor-parallel-size", 2, "--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", port)
    first, second = lab.start(*flags), lab.start(*flags, "--node-rank", 1, "--headless")
    assert first.ready().serves()
    second.shm = second.mapped()
    return first, second


def test_the_second_half_of_a_rank_is_missed_only_by_the_next_request(vllm_lab):
    first, second = split_rank(vllm_lab)
    assert not second.listening()
    assert not any("Engine" in comm for comm in second.members().values())
    assert stat(second.worker())[0] == second.pid
    os.kill(second.worker(), signal.SIGKILL)
    assert second.gone(vllm_lab.grace) == 0
    assert first.get("/health")[0] == 200
    assert first.fails()
    assert has_exited_with_0(first)


def test_the_second_half_of_a_rank_outlives_the_first(vllm_lab):
    first, second = split_rank(vllm_lab)
    with stopped(second.worker()):
        assert first.hangs()
    os.kill(first.engine(), signal.SIGKILL)
    assert has_exited_with_0(first)
    time.sleep(3 if vllm_lab.real else 0.5)  # Nothing should happen.
    assert second.worker()
    # The worker of a real one would outlive its server too.
    os.killpg(second.pid, signal.SIGKILL)
    assert second.gone(vllm_lab.grace) == -signal.SIGKILL


def test_a_hybrid_server_counts_engines_from_its_own_but_not_in_its_metrics(vllm_lab):
    flags = ("-dp", 4, "-dpl", 2, "-dpa", "127.0.0.1", "-dpp", free_port(), "--data-parallel-hybrid-lb")
    flags += ("--api-server-count", 1, "--distributed-executor-backend", "uni")
    servers = [vllm_lab.start(*flags, "-dpr", first, model="moe") for first in (0, 2)]
    second = [server.ready() for server in servers][1]
    assert second.complete(unique(), 60, RANK[1])[0] == 200
    assert [second.metric("vllm:generation_tokens_total", engine=str(n)) for n in (2, 3)] == [0, 1]
    assert second.complete(unique(), 60, RANK[2])[0] == 400
