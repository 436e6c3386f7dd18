"""The fake vLLM alone: its own options and failures, and timeouts that take a real vLLM minutes."""

import json
import os
import signal
import time

import psutil
import pytest

from tests.fake_vllm.servers import Background, stat, unique
from tests.support.etcd import free_port
from tests.support.waiting import scale, wait_until
from yrnode.fake_vllm.text_model import continue_text

pytestmark = pytest.mark.usefixtures("forked_programs")

FAST = ["--fake-load-time", 0]
LOAD = "--enable-server-load-tracking"


def test_a_rank_has_a_server_an_engine_and_a_worker_for_each_device(vllm_lab):
    server = vllm_lab.start(*FAST, "--tensor-parallel-size", 2).ready()
    titles = sorted(comm for comm in server.members().values())
    assert titles == ["VLLM::EngineCor", "VLLM::Worker_TP", "VLLM::Worker_TP", "vllm"]
    assert server.serves()


def test_it_uses_only_its_directory_and_its_host(vllm_lab, tmp_path):
    before = set(os.listdir(tmp_path))
    server = vllm_lab.start(*FAST, cwd="/", host="127.0.0.3", env={"TMPDIR": str(tmp_path)}).ready()
    assert server.serves()
    listening = {c.laddr.ip for c in psutil.Process(server.pid).net_connections() if c.status == "LISTEN"}
    assert listening == {"127.0.0.3"}
    server.proc.terminate()
    assert server.gone(5) == 0
    assert set(os.listdir(tmp_path)) == before


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--kv-transfer-config", "{broken"], "cannot be converted"),
        (["--data-parallel-size", 2, "--data-parallel-rank", 2], "data_parallel_rank must be in range"),
        (["--port"], "expected one argument"),
    ],
)
def test_usage_errors(vllm_lab, flags, message):
    server = vllm_lab.start(*flags)
    assert server.gone(5) == 2
    assert message in server.text()


def test_the_flags_of_the_guides_are_accepted(vllm_lab):
    flags = (
        "--seed 1024 --max_model_len 133K --quantization ascend --trust-remote-code --no-enable-prefix-caching "
        "--gpu-memory-utilization 0.92 --enable-expert-parallel --enable-chunked-prefill --async-scheduling "
        "--tool-call-parser glm47 --reasoning-parser glm45 --enable-auto-tool-choice --enforce-eager "
        "--enable-prompt-tokens-details --tokenizer x --speculative-config {} --compilation-config={} "
        "--additional-config {}"
    )
    server = vllm_lab.start(*FAST, *flags.split()).ready()
    (model,) = json.loads(server.get("/v1/models")[1])["data"]
    assert model["max_model_len"] == 133 * 1024
    server.complete([1] * 64)
    assert server.metric("vllm:prefix_cache_queries_total") == 0


def test_tools_need_their_flags(vllm_lab):
    chat = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 1, "tools": [{"type": "function"}]}
    without = vllm_lab.start(*FAST).ready()
    status, text = without.request("POST", "/v1/chat/completions", chat)
    assert status == 400
    assert "--enable-auto-tool-choice" in str(text)
    assert without.request("POST", "/v1/chat/completions", chat | {"tool_choice": "none"})[0] == 200
    server = vllm_lab.start(*FAST, "--enable-auto-tool-choice", "--tool-call-parser", "hermes").ready()
    assert server.request("POST", "/v1/chat/completions", chat)[0] == 200


def test_a_socket_path_that_is_too_long(vllm_lab, tmp_path):
    deep = tmp_path / ("d" * 100)
    deep.mkdir()
    server = vllm_lab.start(*FAST, env={"VLLM_RPC_BASE_PATH": str(deep)})
    assert server.gone(5) == 1
    assert "is longer than 107 characters" in server.text()
    assert not server.mapped()


def test_a_root_path_and_a_pooling_model(vllm_lab):
    server = vllm_lab.start(*FAST, "--root-path", "/engine/one", "--runner", "pooling").ready()
    assert server.get("/engine/one/health")[0] == 200
    assert server.complete()[0] == 404
    assert server.request("POST", "/engine/one/v1/embeddings", {"input": "hello"})[0] == 200
    assert server.metric("vllm:request_success_total", finished_reason="stop") == 1
    assert server.metric("vllm:generation_tokens_total") == 0


def test_the_api_key_can_come_from_the_environment(vllm_lab):
    server = vllm_lab.start(*FAST, env={"VLLM_API_KEY": "k"}).ready()
    assert server.complete()[0] == 401
    assert server.complete(headers={"Authorization": "Bearer k"})[0] == 200


def test_a_long_prefill_changes_the_cache_usage_but_no_token_counter(vllm_lab):
    flags = ["--max-model-len", 8192, "--max-num-batched-tokens", 256, "--fake-prefill-rate", 2000]
    server = vllm_lab.start(*FAST, LOAD, *flags).ready()
    call = Background(lambda: server.complete([5] * 4096, timeout=30))
    usage, tokens, used = set(), set(), psutil.Process(server.worker()).cpu_times().user
    while not call.done():
        usage.add(server.metric("vllm:kv_cache_usage_perc"))
        if not call.done():
            # both of one moment: the prompt may end between two pages
            page = server.get("/metrics")[1]
            both = ("vllm:prompt_tokens_total", "vllm:generation_tokens_total")
            tokens.add(tuple(server.metric(name, page=page) for name in both))
            tokens.add((server.metric("vllm:iteration_tokens_total_count", page=page), 0))
        time.sleep(0.02)
    assert call.result()[0] == 200
    assert len(usage) > 8  # 16 chunks
    assert {(0.0, 0.0)} <= tokens <= {(0.0, 0.0), (4096.0, 1.0), (1.0, 0.0)}
    assert server.metric("vllm:prompt_tokens_total") == 4096
    assert psutil.Process(server.worker()).cpu_times().user > used


def test_requests_above_the_limit_wait(vllm_lab):
    server = vllm_lab.start(*FAST, "--max-num-seqs", 1, "--fake-token-time", 0.01).ready()
    calls = [Background(lambda: server.complete(unique(), max_tokens=50)) for _ in range(3)]
    wait_until(lambda: server.metric("vllm:num_requests_waiting") == 2, 30)
    assert server.metric("vllm:num_requests_running") == 1
    assert [call.result()[0] for call in calls] == [200] * 3
    assert server.metric("vllm:kv_cache_usage_perc") == 0


def test_a_reasoning_parser_leaves_a_short_answer_without_content(vllm_lab):
    server = vllm_lab.start(*FAST, "--reasoning-parser", "glm45").ready()
    body = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
    status, text = server.request("POST", "/v1/chat/completions", body)
    answer = json.loads(text)
    message = answer["choices"][0]["message"]
    assert (status, message["content"], bool(message["reasoning_content"])) == (200, None, True)
    assert answer["usage"]["completion_tokens"] == 2
    assert answer["choices"][0]["finish_reason"] == "length"


def test_one_stuck_request_while_others_are_answered(vllm_lab):
    server = vllm_lab.start(*FAST, LOAD).ready()
    call = Background(lambda: server.complete("say [fake:stuck] please", timeout=1.5))
    wait_until(lambda: server.metric("vllm:num_requests_waiting") == 1, 30)
    assert server.load() == 1
    assert server.serves()
    assert server.metric("vllm:num_requests_waiting") == 1
    with pytest.raises(TimeoutError):
        call.result()
    wait_until(lambda: server.metric("vllm:num_requests_running") == 0, 30)
    assert server.metric("vllm:kv_cache_usage_perc") == 0


def test_an_engine_in_a_busy_loop_looks_healthy(vllm_lab):
    server = vllm_lab.start(*FAST, LOAD).ready()
    engine = psutil.Process(server.engine())
    os.kill(engine.pid, signal.SIGUSR2)
    call = Background(lambda: server.complete(unique(), timeout=30))
    wait_until(lambda: server.load() == 1, 30)
    before = engine.cpu_times().user
    wait_until(lambda: engine.cpu_times().user > before + 0.2, 30)
    assert server.get("/health")[0] == 200
    assert not call.done()
    assert stat(engine.pid)[3] == "R"
    os.kill(engine.pid, signal.SIGUSR2)
    assert call.result()[0] == 200


def test_the_start_continues_after_an_ignored_term(vllm_lab):
    server = vllm_lab.start("--fake-load-time", 0.7)
    wait_until(lambda: "VLLM::EngineCor" in server.members().values(), 30)
    server.proc.terminate()
    assert server.ready().serves()
    server.proc.terminate()
    assert server.gone(5) == 0


def test_a_killed_session_leaves_shared_memory_and_semaphores(vllm_lab):
    server = vllm_lab.start(*FAST).ready()
    os.killpg(server.pid, signal.SIGKILL)
    server.gone(5)
    assert server.leftovers() == server.shm
    assert sorted({path[9:13] for path in server.shm}) == ["psm_", "sem."]


def test_a_client_without_a_response_can_delay_the_stop(vllm_lab):
    server = vllm_lab.start(*FAST, LOAD, "--fake-hang-on-term", "--fake-token-time", 0.02).ready()
    call = server.in_flight(timeout=3)
    server.proc.terminate()
    wait_until(lambda: set(server.members().values()) == {"vllm"}, 30)
    assert not server.listening()
    with pytest.raises(TimeoutError):
        call.result()
    assert server.gone(5) == 0


def test_an_engine_in_a_busy_loop_can_be_stopped(vllm_lab):
    server = vllm_lab.start(*FAST).ready()
    os.kill(server.engine(), signal.SIGUSR2)
    server.proc.terminate()
    assert server.gone(5) == 0


def test_term_to_the_whole_session_drains_too(vllm_lab):
    server = vllm_lab.start(*FAST, LOAD, "--shutdown-timeout", 10, "--fake-token-time", 0.005).ready()
    call = Background(lambda: server.complete(unique(), max_tokens=100, ignore_eos=True))
    wait_until(lambda: server.load() == 1, 30)
    os.killpg(server.pid, signal.SIGTERM)
    assert call.result()[1]["usage"]["completion_tokens"] == 100
    assert server.gone(5) == 0
    assert not server.leftovers()


def test_a_frozen_engine_ends_after_the_shutdown_timeout(vllm_lab):
    server = vllm_lab.start(*FAST, LOAD, "--shutdown-timeout", 1).ready()
    os.kill(server.engine(), signal.SIGSTOP)
    Background(lambda: server.complete(unique()))
    wait_until(lambda: server.load() == 1, 30)
    start = time.monotonic()
    server.proc.terminate()
    assert server.gone(5) == 0
    assert time.monotonic() - start > 1


def test_the_execution_timeout_ends_a_hung_worker(vllm_lab):
    server = vllm_lab.start(*FAST, env={"VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS": "0.5"}).ready()
    worker = server.worker()
    os.kill(worker, signal.SIGSTOP)
    assert server.complete(unique())[0] == 500
    assert server.proc.wait(scale(30)) == 0
    os.kill(worker, signal.SIGCONT)
    server.gone(5)


# groups


def test_a_rank_without_rank_0_exits_after_the_handshake_timeout(vllm_lab):
    flags = [
        "--data-parallel-size",
        2,
        "--data-parallel-rank",
        1,
        "--data-parallel-rpc-port",
        free_port(),
    ]
    server = vllm_lab.start(*flags, "--fake-handshake-timeout", 0.5)
    assert server.gone(5) == 1
    assert "Did not receive response from front-end process within 5 minutes" in server.text()
    assert "Engine core initialization failed. See root cause above." in server.text()


def test_rank_0_waits_for_the_others_without_a_timeout(vllm_lab):
    flags = [
        "--data-parallel-size",
        2,
        "--data-parallel-rank",
        0,
        "--data-parallel-rpc-port",
        free_port(),
    ]
    server = vllm_lab.start(*flags, *FAST, "--fake-handshake-timeout", 0.2)
    wait_until(lambda: "Started DP Coordinator process" in server.text(), 30)
    time.sleep(1)  # Nothing should happen.
    assert server.proc.poll() is None
    assert not server.listening()
    assert "ERROR" not in server.text()


def test_a_restarted_rank_cannot_join_a_running_group(vllm_lab):
    rpc_port = free_port()
    ranks = vllm_lab.group(rpc_port=rpc_port, fake_flags=FAST)
    for r in ranks:
        r.ready()
    os.killpg(ranks[1].pid, signal.SIGKILL)
    flags = ["--data-parallel-size", 2, "--data-parallel-rank", 1, "--data-parallel-rpc-port", rpc_port]
    late = vllm_lab.start(*flags, *FAST, "--fake-handshake-timeout", 0.5)
    assert late.gone(5) == 1
    assert ranks[0].get("/health")[0] == 200


def test_ranks_with_different_sizes_do_not_start(vllm_lab):
    rpc_port = free_port()
    flags = ["--data-parallel-size", 2, "--data-parallel-rpc-port", rpc_port, *FAST]
    zero = vllm_lab.start(*flags, "--data-parallel-rank", 0)
    one = vllm_lab.start(*flags, "--data-parallel-rank", 1, "--tensor-parallel-size", 2)
    assert zero.gone(5) == 1
    assert "Configuration mismatch detected for engine 1" in zero.text()
    assert one.proc.poll() is None  # it waits for its handshake


def test_a_rank_that_dies_while_loading_fails_the_others(vllm_lab):
    ranks = vllm_lab.group(fake_flags=["--fake-load-time", 0.7])
    wait_until(lambda: all(any("Worker" in c for c in r.members().values()) for r in ranks), 30)
    os.killpg(ranks[1].pid, signal.SIGKILL)
    assert ranks[0].gone(5) == 1


def test_a_busy_group_detects_a_death_at_once(vllm_lab):
    ranks = vllm_lab.group(size=3, fake_flags=[*FAST, "--fake-token-time", 0.01])
    for r in ranks:
        r.ready()
    calls = [Background(lambda r=r: r.complete(max_tokens=400, ignore_eos=True)) for r in ranks[:2]]
    wait_until(lambda: all(r.load() == 1 for r in ranks[:2]), 30)
    os.killpg(ranks[2].pid, signal.SIGKILL)
    assert [call.result(scale(30))[0] for call in calls] == [500, 500]
    assert [r.gone(5) for r in ranks[:2]] == [0, 0]


def test_with_a_collective_timeout_the_healthy_rank_exits(vllm_lab):
    ranks = vllm_lab.group(flags=["--cpu-distributed-timeout-seconds", 0.5], fake_flags=FAST)
    for r in ranks:
        r.ready()
    guilty = ranks[1].engine()
    os.kill(guilty, signal.SIGSTOP)
    assert ranks[0].complete(unique())[0] == 500
    assert ranks[0].gone(5) == 0
    assert ranks[1].get("/health")[0] == 200
    os.kill(guilty, signal.SIGCONT)
    assert ranks[1].complete(unique())[0] == 500
    assert ranks[1].gone(5) == 0


def test_a_frozen_worker_of_an_idle_rank_hangs_the_group(vllm_lab):
    ranks = vllm_lab.group(fake_flags=FAST)
    for r in ranks:
        r.ready()
    worker = ranks[1].worker()
    os.kill(worker, signal.SIGSTOP)
    assert ranks[0].hangs()
    os.kill(worker, signal.SIGCONT)
    wait_until(ranks[0].serves, 30)


def test_several_engines_behind_one_server(vllm_lab):
    server = vllm_lab.start(*FAST, "--data-parallel-size", 3, LOAD).ready()
    calls = [Background(server.serves) for _ in range(9)]
    assert all(call.result() for call in calls)
    for n in range(3):
        assert server.metric("vllm:generation_tokens_total", engine=str(n)) == 3
    assert sorted(server.members().values()).count("VLLM::EngineCor") == 3
    os.kill(next(pid for pid, comm in server.members().items() if comm == "VLLM::Worker_DP"), signal.SIGKILL)
    assert server.gone(5) == 0


def test_hybrid_balancing_has_a_server_on_each_node(vllm_lab):
    both = ["--data-parallel-size", 2, "--data-parallel-size-local", 1, "--data-parallel-hybrid-lb", *FAST]
    both += ["--data-parallel-rpc-port", free_port()]
    first = vllm_lab.start(*both)
    second = vllm_lab.start(*both, "--data-parallel-start-rank", 1).ready()
    assert first.ready().serves()
    assert second.serves()
    assert second.metric("vllm:generation_tokens_total", engine="1") == 1


# The prompts that the fake vLLM answers rightly.


@pytest.mark.parametrize(
    ("prompt", "beginning"),
    [
        ("17, 18, 19, 20,", " 21, 22, 23"),
        ("10 20 30", " 40 50"),
        ("red green blue; red green blue; red green", " blue; red green blue;"),
        ("Name: Ada Lovelace\nSome other text.\nName: Ada", " Lovelace\n"),
        ("Rome is in Italy.\nOslo is in", " Norway."),
        ("What is the capital of Kenya?", " Nairobi."),
    ],
)
def test_evident_continuation(prompt, beginning):
    assert "".join(continue_text(prompt)).startswith(beginning)


@pytest.mark.parametrize("prompt", ["", "a", "hello", "1, 2, 7,", "canary 1766741129305718462"])
def test_other_prompts_have_no_answer(prompt):
    assert continue_text(prompt) == []
