"""The checks `answers`, `speed` and `template` against a server whose answers each test controls."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.cached_ranks import format_counts
from tests.programs.checks.conftest import create_context
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.fake_vllm.text_model import continue_text
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.policy.ranks.calibration import REQUIRED_RIGHT, Calibration, Outcome
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks.answer_probes import _PARAPHRASES, AnswerProbe
from yrnode.programs.vllm.checks.answer_records import AnswerRecords
from yrnode.programs.vllm.checks.answer_requests import evaluate_answer
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.checks.speed import SLOW_TIMINGS
from yrnode.programs.vllm.client import cache_counters
from yrnode.programs.vllm.client.completion import TRANSFER, ModelServer

SUBJECT = CheckSubject("rank/serve/0", "i1", 1)
KINDS = ("words", "digits", "count", "facts", "chat", "cache")
PLACE = dict.fromkeys(("do_remote_prefill", "remote_engine_id", "remote_host", "remote_port"), 1)


class AnsweringServers:
    """`spoil(name, prompt, is_repeated)`: whether the server of that name answers wrongly. Time is virtual.
    `block`: a shorter prompt has no cache hit, and does not count as repeated. `count`: changes what a request adds
    to the counters."""

    def __init__(self, http: aiohttp.ClientSession, file: Path) -> None:
        self.spoil: Callable[[str, str, bool], bool] = lambda *_: False
        self.embed: Callable[[str], list[float]] | None = None
        self.requests: list[tuple[str, dict[str, Any]]] = []
        self.seconds, self.tokens, self.status = {"own": 0.2, "other": 0.2}, [1, 2, 3], 200
        self.now, self.is_on_trial, self.url, self._prompts = 1.0, False, "", set[str]()
        self.block, self.max_words = 16, 10**6
        self.counts = {"own": CacheCounts(), "other": CacheCounts()}
        self.count = lambda rise: rise
        self._local = set[tuple[str, str]]()
        self.context = create_context(
            http,
            answer_records=AnswerRecords(file),
            is_on_trial=lambda _: self.is_on_trial,
            list_servers=lambda _: [ModelServer(f"{self.url}/other", "m", "")],
            list_prefill_servers=lambda _: [ModelServer(f"{self.url}/other", "m", "")],
        )

    async def handle(self, request: web.Request) -> web.Response:
        name, path = request.match_info["name"], request.match_info["path"]
        if path == "metrics":
            return web.Response(text='vllm:num_requests_running{engine="0"} 0.0\n' + format_counts(self.counts[name]))
        if path == "tokenize":
            return web.json_response({"tokens": self.tokens})
        self.requests.append((name, body := await request.json()))
        if self.embed is not None:
            reply = {"data": [{"embedding": self.embed(body.get("input"))}]}
            return web.json_response(reply, status=200 if "input" in body else 404)
        if "input" in body:
            return web.Response(status=404)
        self.now += self.seconds[name]
        prompt = body.get("prompt") or body["messages"][0]["content"]
        if (words := len(prompt.split())) > self.max_words:
            return web.Response(status=400)
        hits = words * (prompt in self._prompts and words > self.block)
        local = hits * ((name, prompt) in self._local)
        self.counts[name] += self.count(CacheCounts(words, local, words - local, hits - local))
        is_wrong = self.spoil(name, prompt, hits > 0)
        self._local.add((name, prompt))
        self._prompts.add(prompt)
        text = "!!!!" if is_wrong else "".join(continue_text(prompt)[: body["max_tokens"]])
        choice = {"text": text, "message": {"content": text}, "finish_reason": "length"}
        reply = {"choices": [choice], TRANSFER: {**PLACE, "remote_block_ids": [1]}}
        return web.json_response(reply, status=self.status)

    def create(self, name: str = "answers", **params: Any) -> Check:
        defaults = {"url": f"{self.url}/own", "model": "m", "key": "", "group": "serve", "is_prefill": False}
        defaults |= {"idle_s": 0.001, "answer_s": 60.0, "weights": "/m", "nodes": 1}
        defaults |= {"uses_external_cache": False, "shares_cache": False, "command": "c", "replicas": ()}
        check = create_check(
            "rank", CheckSpec(name, period_s=1.0, timeout_s=1.0, params=defaults | params), self.context
        )
        check.get_time = lambda: self.now
        return check

    @property
    def longest(self) -> int:
        return max(len(body.get("prompt", "").split()) for _, body in self.requests)

    async def run(self, check: Check, periods: int = 1) -> CheckResult:
        for _ in range(periods):
            self.now += 30
            result = await check.probe(SUBJECT)
        return result

    def calibrate(self, *more: str) -> None:
        self.context.get_shared(RankContext).answer_records.save_calibrations(
            "/m", dict.fromkeys(KINDS + more, Calibration(REQUIRED_RIGHT))
        )


@pytest.fixture
async def lab(http, serve, tmp_path, monkeypatch) -> AnsweringServers:
    monkeypatch.setattr(cache_counters, "COUNT_DELAYS_S", (0.0,))
    lab = AnsweringServers(http, tmp_path / "answers.json")
    lab.url = await serve(web.route("*", "/{name}/{path:.*}", lab.handle))
    return lab


async def test_the_calibration_is_saved_and_then_one_probe_is_sent_in_a_period(
    lab: AnsweringServers, tmp_path: Path
) -> None:
    check = lab.create()
    assert (await lab.run(check, REQUIRED_RIGHT)).detail == f"calibrated: {', '.join(KINDS)}"
    lab.requests.clear()
    await lab.run(check, len(KINDS))
    assert len(lab.requests) == len(KINDS) + 1
    assert not any("logprobs" in key for _, body in lab.requests for key in body)
    lab.context.get_shared(RankContext).answer_records._file._lane.flush()
    assert AnswerRecords(tmp_path / "answers.json").get_calibration("/m", "chat").has_passed


@pytest.mark.parametrize(
    ("spoil", "kinds", "collapsed"),
    [
        (lambda *_: True, "words, digits, count, facts, chat", True),
        (lambda _, prompt, __: "capital" in prompt, "facts, chat", False),
        (lambda _, prompt, is_repeated: is_repeated and "Nothing" in prompt, "cache", True),
    ],
)
async def test_a_fault_is_found_within_a_round_and_its_end_too(
    lab: AnsweringServers, spoil: Any, kinds: str, collapsed: bool
) -> None:
    lab.calibrate()
    await lab.run(check := lab.create())
    lab.spoil = spoil
    result = await lab.run(check, len(KINDS))
    assert f"of kind {kinds}, " in result.detail
    assert ("such as '!!!!'" in result.detail) is (kinds != "cache"), "a wrong cache hit may show a user's text"
    assert (result.status, result.measurements["collapsed"]) == (CheckStatus.FAIL, collapsed)
    lab.spoil = lambda *_: False
    assert (await lab.run(check, len(KINDS))).status is CheckStatus.OK


async def test_wrong_blocks_of_another_rank(lab: AnsweringServers) -> None:
    lab.calibrate("shared-cache")
    await lab.create(url=f"{lab.url}/other").probe(replace(SUBJECT, component="rank/serve/1"))
    lab.spoil = lambda name, prompt, _: (
        name == "own" and ("other", prompt) in {(n, b.get("prompt")) for n, b in lab.requests}
    )
    assert "of kind shared-cache, only" in (await lab.run(lab.create(shares_cache=True))).detail


@pytest.mark.parametrize("kind", ["cache", "shared-cache"])
async def test_wrong_blocks_are_found_whatever_their_size(lab, kind):
    lab.block = 2048
    lab.calibrate("shared-cache")
    await lab.create(url=f"{lab.url}/other").probe(replace(SUBJECT, component="rank/serve/1"))
    check = lab.create(shares_cache=kind != "cache")
    assert f"{kind}: not tested, because no prompt has had a hit yet" in (await lab.run(check)).detail
    assert lab.longest < 400, "a rollout waits for these"
    assert (await lab.run(check, 40)).detail.endswith(f", {kind}")
    lab.spoil = lambda _, prompt, is_repeated: is_repeated
    assert f"{kind}, only when the prompt comes from the cache" in (await lab.run(check, 7)).detail


async def test_a_cache_probe_without_a_hit_is_not_tested_and_does_not_prolong_the_calibration(lab):
    lab.block, lab.max_words = 2048, 2000
    result = await lab.run(check := lab.create(), REQUIRED_RIGHT)
    untested = "cache: not tested, because no prompt that the model accepts had a hit"
    assert result.detail == f"calibrated: {', '.join(KINDS[:-1])}; {untested}"
    lab.requests.clear()
    await lab.run(check, len(KINDS))
    assert len(lab.requests) == len(KINDS) + 1


@pytest.mark.parametrize("uses_external_cache", [False, True])
async def test_without_prefix_caching_only_an_external_cache_lengthens_the_probe(lab, uses_external_cache):
    lab.count = lambda rise: CacheCounts(0, 0, rise.local_queries, 0)
    result = await lab.run(lab.create(uses_external_cache=uses_external_cache), 2 * len(KINDS))
    assert (lab.longest > 400) is uses_external_cache
    assert ("count no lookups" in result.detail) is not uses_external_cache


async def test_a_wrong_short_answer_is_confirmed_without_long_prompts(lab):
    lab.block = 600
    lab.calibrate()
    await lab.run(check := lab.create(), 5 * len(KINDS))
    assert lab.longest > lab.block
    lab.spoil = lambda _, prompt, __: "capital" in prompt
    for _ in KINDS:
        lab.requests.clear()
        if (result := await lab.run(check)).status is CheckStatus.FAIL:
            break
    assert (result.status, lab.longest < lab.block) == (CheckStatus.FAIL, True)


async def test_wrong_blocks_of_a_busy_rank_are_found_and_their_end_too(lab):
    lab.count = lambda rise: rise + CacheCounts(9000, 1000, 0, 0)
    lab.calibrate()
    lab.spoil = lambda _, prompt, is_repeated: is_repeated and "Nothing" in prompt
    assert "of kind cache, only" in (await lab.run(check := lab.create())).detail
    lab.spoil = lambda *_: False
    assert (await lab.run(check, len(KINDS))).status is CheckStatus.OK


async def test_single_wrong_answers_and_errors_are_no_alarm(lab: AnsweringServers) -> None:
    lab.calibrate()
    lab.spoil = lambda *_: len(lab.requests) % 50 == 1
    assert (await lab.run(check := lab.create(), 10)).status is CheckStatus.OK
    lab.status = 500
    assert (await lab.run(check, 10)).status is CheckStatus.OK


async def test_a_collapse_during_the_calibration_is_reported_and_does_not_spoil_it(lab: AnsweringServers) -> None:
    await lab.run(check := lab.create(), 3)
    lab.spoil = lambda *_: True
    assert (await lab.run(check, 5)).measurements["collapsed"]
    assert (await lab.run(lab.create())).measurements["collapsed"]


@pytest.mark.parametrize(("status", "requests"), [(200, 2 * len(KINDS)), (404, len(KINDS) + 2)])
async def test_a_model_that_never_passes_gets_no_more_probes_until_its_next_start(
    lab: AnsweringServers, status: int, requests: int
) -> None:
    lab.spoil, lab.status = lambda *_: True, status
    result = await lab.run(lab.create(), 20)
    assert (result.status, result.passes_gate, len(lab.requests)) == (CheckStatus.UNKNOWN, True, requests)
    lab.spoil, lab.status = lambda *_: False, 200
    assert "calibrating (1 of 59)" in (await lab.run(lab.create())).detail


@pytest.mark.parametrize(("is_on_trial", "status"), [(True, CheckStatus.FAIL), (False, CheckStatus.UNKNOWN)])
async def test_another_model_must_pass_the_same_kinds_in_a_rollout(
    lab: AnsweringServers, is_on_trial: bool, status: Any
) -> None:
    lab.calibrate()
    await lab.run(lab.create())
    lab.spoil, lab.is_on_trial = lambda *_: True, is_on_trial
    assert (await lab.run(lab.create(weights="/new"))).status is status


async def test_a_first_round_without_answers_is_repeated(lab: AnsweringServers) -> None:
    lab.status = 500
    assert not (await lab.run(check := lab.create(), 2)).passes_gate
    assert (await lab.run(check)).passes_gate


async def test_a_decode_rank_gets_only_prompts_that_prefill_has_computed(lab: AnsweringServers) -> None:
    assert (await lab.run(lab.create(is_decode=True))).status is CheckStatus.OK
    assert [body[TRANSFER]["do_remote_prefill"] for name, body in lab.requests if name == "own"] == [1] * 5


async def test_a_prefill_rank_generates_one_token(lab: AnsweringServers) -> None:
    assert "unknown" not in (await lab.run(lab.create(is_prefill=True), 3)).detail
    assert {body["max_tokens"] for _, body in lab.requests} == {1}


async def test_embeddings_that_lose_their_meaning(lab: AnsweringServers) -> None:
    lab.embed = lambda text: [0.1 + (text in pair) for pair in _PARAPHRASES]
    assert (await lab.run(check := lab.create(), REQUIRED_RIGHT)).detail == "calibrated: meaning"
    lab.embed = lambda _: [1.0, 2.0]
    assert "wrong answers to probes of kind meaning" in (await lab.run(check)).detail


async def test_an_incomplete_group_gets_no_probe(lab: AnsweringServers) -> None:
    lab.context.get_shared(RankContext).is_group_ready = lambda _: False
    await lab.run(lab.create())
    await lab.run(lab.create("speed"))
    assert lab.requests == []


@pytest.mark.parametrize(
    ("choice", "outcome"),
    [
        ({"message": {"content": "It is Oslo."}}, Outcome.RIGHT),
        ({"message": {"content": None, "reasoning": "Oslo, I think"}}, Outcome.RIGHT),
        ({"message": {"content": None, "reasoning_content": "Let me see"}}, Outcome.UNFIT),
        ({"message": {"content": "<think>Let me see"}}, Outcome.UNFIT),
        ({"message": {"content": ""}}, Outcome.WRONG),
        ({"message": {"content": ""}, "finish_reason": "abort"}, Outcome.UNANSWERED),
        ({"message": {"content": 7}}, Outcome.UNANSWERED),
        ({}, Outcome.UNANSWERED),
    ],
)
def test_answers_to_a_chat(choice: dict[str, Any], outcome: Outcome) -> None:
    body = {"choices": [{"finish_reason": "length", **choice}]}
    assert evaluate_answer(AnswerProbe("?", "Oslo", 16, is_chat=True), 200, body).outcome is outcome


@pytest.mark.parametrize("content", ["", "[]", '{"models": {"m": {"chat": {"right": "x"}}}}', '{"groups": 1}'])
def test_a_damaged_file_counts_as_empty(tmp_path: Path, content: str) -> None:
    (file := tmp_path / "answers.json").write_text(content)
    assert AnswerRecords(file)._saved.models == {}


@pytest.mark.parametrize(
    ("replicas", "replica_s", "status"),
    [((), 0.2, CheckStatus.FAIL), (("b",), 0.2, CheckStatus.FAIL), (("b",), 0.9, CheckStatus.OK)],
)
async def test_a_slow_rank(
    lab: AnsweringServers, replicas: tuple[str, ...], replica_s: float, status: CheckStatus
) -> None:
    await lab.run(check := lab.create("speed", replicas=replicas), 10)
    lab.seconds = {"own": 1.0, "other": replica_s}
    assert (await lab.run(check, SLOW_TIMINGS - 1)).status is CheckStatus.OK
    assert (await lab.run(check)).status is status
    assert (await lab.run(lab.create("speed", command="another"), 2 * SLOW_TIMINGS)).status is CheckStatus.OK


async def test_another_template_is_reported_until_its_revision_is_good(lab: AnsweringServers) -> None:
    await lab.run(check := lab.create("template"))
    lab.is_on_trial = True
    assert (await lab.run(check)).status is CheckStatus.OK
    lab.tokens = [1, 2]
    assert (await lab.run(check)).status is CheckStatus.FAIL
    lab.is_on_trial = False
    assert (await lab.run(check)).status is CheckStatus.OK


async def test_the_collapse_of_another_group_requests_one_round_at_once(lab: AnsweringServers) -> None:
    lab.calibrate()
    check = lab.create(idle_s=10**6)
    assert "requested_at" not in (await lab.run(check, 2)).measurements
    lab.requests.clear()
    shared = lab.context.get_shared(RankContext)
    shared.find_probe_request = lambda _: 7.0
    result = await lab.run(check, 3)
    assert (result.status, result.measurements, len(lab.requests)) == (CheckStatus.OK, {"requested_at": 7.0}, 6)

    shared.find_probe_request = lambda _: 8.0
    lab.status = 500
    assert (await lab.run(check)).measurements == {"requested_at": 7.0}
    lab.status, lab.spoil = 200, lambda *_: True
    measurements = (await lab.run(check)).measurements
    assert (measurements["collapsed"], measurements["requested_at"]) == (True, 8.0)


@pytest.mark.parametrize("block", [16, 2048])
async def test_wrong_cache_hits_complete_a_requested_round_also_when_the_hits_end(lab, block):
    lab.block = block
    lab.calibrate()
    await lab.run(check := lab.create(), 40)
    shared = lab.context.get_shared(RankContext)
    lab.spoil = lambda _, prompt, is_repeated: is_repeated and "Nothing" in prompt
    assert (await lab.run(check, 60)).measurements["collapsed"]
    for request, lab.block in ((7.0, block), (8.0, 10**6)):
        shared.find_probe_request = lambda _, request=request: request
        measurements = (await lab.run(check)).measurements
        assert (measurements["collapsed"], measurements["requested_at"]) == (True, request)


@pytest.mark.parametrize("block", [16, 2048])
async def test_a_replica_whose_cache_hits_are_wrong_too_does_not_pass_the_requested_round(lab, block):
    lab.block = block
    lab.calibrate()
    await lab.run(check := lab.create(), 40)
    check.params["idle_s"] = 10**6
    lab.spoil = lambda _, prompt, is_repeated: is_repeated and "Nothing" in prompt
    lab.context.get_shared(RankContext).find_probe_request = lambda _: 7.0
    assert (await lab.run(check)).measurements["collapsed"]


async def test_an_interrupted_confirmation_does_not_spoil_the_calibration(lab: AnsweringServers) -> None:
    check = lab.create()
    await lab.run(check, 4)
    last = len(lab.requests) + len(KINDS)

    def fail_and_stop(*_: object) -> bool:
        lab.status = 503 if len(lab.requests) > last else 200
        return True

    lab.spoil = fail_and_stop
    assert (await lab.run(check)).status is not CheckStatus.FAIL
    lab.status, lab.spoil = 200, lambda *_: True
    assert (await lab.run(check, len(KINDS))).measurements["collapsed"]
