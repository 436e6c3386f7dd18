"""When an engine gets a long test prompt."""

from dataclasses import replace

import pytest
from aiohttp import web

from tests.programs.checks.test_checks_answers import AnsweringServers
from yrnode.model.message import to_chinese
from yrnode.programs.vllm.client import cache_counters
from yrnode.programs.vllm.client.engine_metrics import EngineSample, parse_engine_metrics
from yrnode.programs.vllm.client.own_requests import NoRoom, OwnRequests
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS

BUSY = EngineSample(True, running=4, cache_usage=0.5, has_waiting_reasons=True)
OLD = replace(BUSY, waiting=3, has_waiting_reasons=False)
CASES = {
    "busy": (BUSY, {}, ""),
    "nearly full": (replace(BUSY, cache_usage=0.8), {}, "nearly full"),
    "full of stuck requests": (replace(BUSY, cache_usage=0.9), {"are_stuck": True}, "nearly full"),
    "it just fits": (replace(BUSY, cache_tokens=2000), {}, ""),
    "it does not fit": (replace(BUSY, cache_tokens=1900), {}, "free blocks"),
    "an empty small cache": (replace(BUSY, cache_usage=0, cache_tokens=900), {}, ""),
    "a queue": (replace(BUSY, waiting=3, deferred=2), {}, "queue"),
    "stuck transfers": (replace(BUSY, waiting=3, deferred=3), {}, ""),
    "no reasons": (OLD, {}, "queue"),
    "no reasons, and nothing runs": (replace(OLD, running=0), {}, ""),
    "no reasons, and others overtake": (OLD, {"are_stuck": True}, ""),
    "no metrics": (EngineSample(), {}, "no metrics"),
    "no metrics and no clients": (EngineSample(), {"clients": 0}, ""),
}


@pytest.mark.parametrize("name", CASES)
def test_a_long_prompt_needs_room(name):
    sample, facts, reason = CASES[name]
    refusal = ""
    try:
        OwnRequests().admit_long_prompt("x" * 1000, sample, **{"clients": 7, "are_stuck": False} | facts)
    except NoRoom as e:
        refusal = str(e)
    assert reason in refusal if reason else not refusal


@pytest.mark.parametrize("name", ["nearly full", "it does not fit", "a queue", "no metrics"])
def test_the_reason_has_a_chinese_form(name):
    with pytest.raises(NoRoom) as caught:
        OwnRequests().admit_long_prompt("x" * 1000, CASES[name][0], clients=7, are_stuck=False)
    assert not to_chinese(str(caught.value)).isascii()


@pytest.mark.parametrize("check", ["cache", "answers"])
@pytest.mark.parametrize(("usage", "waiting", "has_room"), [(0.1, 0, True), (0.95, 0, False), (0.1, 2, False)])
async def test_the_checks_read_the_metrics_before_a_long_prompt(
    http, serve, tmp_path, monkeypatch, check, usage, waiting, has_room
):
    async def get_metrics(_):
        gauges = {"num_requests_running": 8, "num_requests_waiting": waiting, "kv_cache_usage_perc": usage}
        return web.Response(text="".join(f'vllm:{name}{{engine="0"}} {value}\n' for name, value in gauges.items()))

    monkeypatch.setattr(cache_counters, "COUNT_DELAYS_S", (0.0,))
    lab = AnsweringServers(http, tmp_path / "answers.json")
    lab.url = await serve(web.get("/own/metrics", get_metrics), web.post("/{name}/{path:.*}", lab.handle))
    await lab.run(lab.create(check), 3)
    lengths = [len(body.get("prompt", "").split()) for _, body in lab.requests]
    assert any(length >= FIRST_WORDS for length in lengths) is has_room


@pytest.mark.parametrize(
    ("labels", "tokens"),
    [
        ('block_size="128",mamba_block_size="9",num_gpu_blocks="32",num_gpu_blocks_override="7"', 4096),
        ('block_size="128",kv_cache_size_tokens="1000",num_gpu_blocks="32"', 1000),
        ('block_size="128",kv_cache_size_tokens="None",num_gpu_blocks="None"', float("inf")),
    ],
)
def test_the_size_of_the_cache(labels, tokens):
    assert parse_engine_metrics(f"vllm:cache_config_info{{{labels}}} 1.0".encode()).cache_tokens == tokens
