"""The faults of the fake vLLM, and the states that only look like faults."""

import json

import pytest

from tests.fake_vllm.servers import Background, unique
from tests.support.waiting import scale, wait_until
from yrnode.fake_vllm.faults import Fault, Faults

pytestmark = pytest.mark.usefixtures("forked_programs")


def start(lab, *flags):
    return lab.start("--fake-faults", lab.faults, *flags)


def test_a_start_cures_the_faults_of_its_rank_that_do_not_last(tmp_path):
    files = {"0.api": "raise no memory", "0.engine": "lasting spin", "0.worker-start": "die", "1.api": "silence"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    faults = Faults(str(tmp_path), 0)
    assert faults.read("api") == Fault("raise", "no memory")
    faults.cure()
    assert {path.name for path in tmp_path.iterdir()} == set(files) - {"0.api"}
    assert faults.read("engine") == Fault("spin", is_lasting=True)


@pytest.mark.parametrize(
    ("place", "effect"),
    [("api", "silence"), ("engine", "spin"), ("worker", "hang"), ("scheduler", "leak"), ("scheduler", "lose")],
)
def test_a_silent_fault_lasts_as_long_as_its_file(vllm_lab, place, effect):
    server = start(vllm_lab).ready()
    (vllm_lab.faults / f"0.{place}").write_text(effect)
    assert server.hangs()
    assert server.get("/health")[0] == 200
    (vllm_lab.faults / f"0.{place}").unlink()
    assert server.serves()


def test_errors_and_wrong_answers(vllm_lab):
    server = start(vllm_lab).ready()
    (vllm_lab.faults / "0.engine").write_text("garbage")
    assert server.complete(max_tokens=3)[1]["choices"][0]["text"] == "!!!"
    (vllm_lab.faults / "0.api").write_text("empty")
    assert server.complete() == (200, "")
    (vllm_lab.faults / "0.api").write_text("raise")
    assert server.complete()[0] == 500
    assert server.metric("http_requests_total", status="5xx") == 1


def test_a_worker_that_raises_ends_its_engine(vllm_lab):
    server = start(vllm_lab).ready()
    (vllm_lab.faults / "0.worker").write_text("raise out of memory")
    assert server.fails()
    assert server.gone(30) == 0
    assert "Worker failed with error 'out of memory'" in server.text()


@pytest.mark.parametrize("place", ["engine-start", "worker-start"])
def test_a_fault_of_the_start_acts_once(vllm_lab, place):
    (vllm_lab.faults / f"0.{place}").write_text("raise")
    assert start(vllm_lab).gone(30) == 1
    assert start(vllm_lab).ready().serves()


def test_a_chunked_prefill_shows_only_in_the_flops(vllm_lab):
    server = start(vllm_lab, "--enable-mfu-metrics", "--max-num-batched-tokens", 2, "--fake-token-time", 0.5).ready()
    Background(lambda: server.complete(unique(2000), timeout=60))
    wait_until(lambda: server.metric("vllm:estimated_flops_per_gpu_total") > 0, 30)
    assert server.metric("vllm:generation_tokens_total") == server.metric("vllm:prompt_tokens_total") == 0


def test_with_balance_scheduling_a_full_rank_holds_back_the_others(vllm_lab):
    env = {"VLLM_ASCEND_BALANCE_SCHEDULING": "1", "FAKE_VLLM_VERSION": "0.26.0"}
    flags = ("--max-num-seqs", 1, "--fake-token-time", 0.1)
    full, other = (r.ready() for r in vllm_lab.group(flags=flags, env=env))
    full.in_flight(timeout=120, max_tokens=2000)
    wait_until(lambda: full.metric("vllm:generation_tokens_total") > 0, 30)
    Background(lambda: other.complete(unique(), timeout=120))
    wait_until(lambda: other.metric("vllm:num_requests_waiting_by_reason", reason="capacity") == 1, 30)
    assert other.hangs()
    assert other.metric("vllm:generation_tokens_total") == 0


def test_transfers_fail_hang_and_go_stale(vllm_lab):
    def start_rank(role):
        config = json.dumps({"kv_connector": "MooncakeConnectorV1", "kv_role": role})
        return start(vllm_lab, "--kv-transfer-config", config).ready()

    def send_through(prefill):
        place = prefill.complete(kv_transfer_params={"do_remote_decode": True})[1]["kv_transfer_params"]
        return decode.complete(kv_transfer_params=place, timeout=60)[0]

    known, new, decode = (start_rank(role) for role in ("kv_producer", "kv_producer", "kv_consumer"))
    fault = vllm_lab.faults / "0.transfer"
    assert send_through(known) == 200
    fault.write_text("stale")
    assert (send_through(known), send_through(new)) == (200, 500)
    fault.write_text("raise")
    assert send_through(known) == 500
    assert decode.metric("vllm:request_success_total", finished_reason="error") == 2
    fault.write_text("hang")
    call = Background(lambda: send_through(known))
    wait_until(lambda: decode.metric("vllm:num_requests_waiting_by_reason", reason="deferred") == 1, 30)
    fault.unlink()
    assert call.result(scale(60)) == 200
