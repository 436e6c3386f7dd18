"""yrnode's own tests of a decode rank use the handoff, so that they leave no blocks on prefill."""

import asyncio
import random
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import pytest

from tests.node.revisions.test_relayed_stages import PROXY, STAGES
from tests.node.revisions.two_revisions import TwoRevisions
from tests.programs.checks.conftest import Clock, create_context
from tests.support.releases import LAST_RELEASE
from tests.support.stage_ranks import running_ranks
from tests.support.waiting import scale, until
from yrnode.model.check_result import fail, ok
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks.answer_probes import PROBES
from yrnode.programs.vllm.checks.answer_requests import ProbingCheck
from yrnode.programs.vllm.client import completion, decode_tests
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.fault_tolerance import FaultToleranceClient
from yrnode.programs.vllm.client.stage_calls import StagePair
from yrnode.programs.vllm.client.verification import RankToVerify
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_backends
from yrnode.programs.vllm.spec.rank_spec import create_model_server

ANSWER_S = scale(2)
READY = CheckSubject("rank/d/0", "1", 1, is_ready=True)
all_versions = pytest.mark.parametrize("pair", [(), ("p",), ("d",), ("p", "d")], indirect=True, ids=str)


class OneProbe(ProbingCheck):
    async def probe(self, subject):
        return await self.send_probe(subject, next(iter(PROBES.values()))(random.Random(1)))


@pytest.fixture
async def pair(request, tmp_path, monkeypatch):
    """Its optional parameter names the groups that the last release has started."""

    def evaluate(status, body, **_):
        """The answers of these ranks are no complete completions."""
        return ok("") if status == 200 else fail(f"HTTP {status}: {body}")

    def create_spec(answer_s):
        params = {"url": decode.url, "model": "m", "key": "", "group": "d", "is_decode": True, "is_prefill": False}
        return CheckSpec(
            "canary", period_s=1.0, timeout_s=90.0, params=params | {"idle_s": 30.0, "answer_s": answer_s}
        )

    def create_canary(answer_s=60.0):
        canary = create_check("rank", create_spec(answer_s), context)
        canary._has_passed = True
        return canary

    monkeypatch.setattr(completion, "evaluate_completion", evaluate)
    releases = dict.fromkeys(getattr(request, "param", ()), LAST_RELEASE)
    async with running_ranks(tmp_path, "p", "d", releases=releases) as ranks, aiohttp.ClientSession() as http:
        prefill, decode = ranks
        servers = StagePair(
            ModelServer(prefill.url, "m", "", hands_off=True), ModelServer(decode.url, "m", "", is_decode=True)
        )
        context = create_context(http, clock=Clock(), list_prefill_servers=lambda _: [servers.prefill])
        senders = {
            "canary": lambda: create_canary().probe(READY),
            "answers": lambda: OneProbe(create_spec(60.0), context).probe(READY),
            "verify": RankToVerify("rank/d/0", "d", servers.decode, False, (servers.prefill,)).check,
            "recovery": lambda: FaultToleranceClient(http, servers.decode, 1).send_test_request([servers.prefill]),
        }
        yield SimpleNamespace(
            prefill=prefill, decode=decode, http=http, servers=servers, senders=senders, create_canary=create_canary
        )


async def assert_all_released(prefill):
    await until(lambda: not prefill.list_claims())
    assert prefill.released == [sequence.request_id for sequence in prefill.submitted] != []


@pytest.mark.parametrize("sender", ["canary", "answers", "verify", "recovery"])
async def test_an_abandoned_test_leaves_no_blocks(pair, sender):
    pair.decode.is_paused = True
    test = asyncio.create_task(pair.senders[sender]())
    await until(lambda: pair.decode.submitted)
    test.cancel()
    await assert_all_released(pair.prefill)


@all_versions
async def test_decode_fetches_the_blocks_of_the_canary(pair):
    canary = pair.create_canary()
    assert (await canary.probe(READY)).status == "ok"
    [computed], [fetched] = pair.prefill.submitted, pair.decode.submitted
    assert fetched.sampling_params.extra_args["kv_transfer_params"]["remote_request_id"] == computed.request_id
    assert canary.get_activity(READY).tests.ledger.most_at_server == 1


@all_versions
async def test_a_missed_canary_is_the_fault_of_decode_and_leaves_no_blocks(pair):
    pair.decode.is_paused = True
    assert (await pair.create_canary(answer_s=ANSWER_S).probe(READY)).measurements == {"missed": 1}
    await assert_all_released(pair.prefill)


async def test_a_canary_that_stays_in_a_hidden_queue_keeps_its_blocks(pair):
    pair.decode.is_paused = True
    canary = pair.create_canary(answer_s=ANSWER_S)
    activity = canary.get_activity(READY)
    activity.lacks_metrics = True
    await canary.probe(READY)
    rounds = pair.prefill.questions + 5
    await until(lambda: pair.prefill.questions >= rounds or pair.prefill.released)
    assert not pair.prefill.released
    await canary.close()
    await assert_all_released(pair.prefill)


async def test_failed_transfers_fail_the_canary_and_leave_no_blocks(pair):
    pair.decode.fails_transfers = True
    assert (await pair.create_canary().probe(READY)).status == "fail"
    await until(lambda: len(pair.prefill.released) == decode_tests.ATTEMPTS)


async def test_a_prompt_that_is_never_sent_leaves_no_blocks(pair):
    async with decode_tests.prepare_prompt(pair.http, pair.servers, 60.0):
        assert not pair.decode.submitted
    await assert_all_released(pair.prefill)


@pytest.mark.parametrize("fault", ["dead", "frozen"])
async def test_prefill_computes_nothing_for_a_decode_rank_that_does_not_respond(pair, fault):
    if fault == "dead":
        await pair.decode.stop()
    else:
        pair.decode.middleware = lambda *_: asyncio.Event().wait()
    result = await pair.create_canary(answer_s=ANSWER_S).probe(READY)
    assert (result.status, "missed" in result.measurements) == ("fail", fault == "frozen")
    assert not pair.prefill.submitted


@pytest.mark.parametrize(
    "fault", [{"is_paused": True}, {"key": "unknown"}, {"template": "another"}, {"client": None}]
)
async def test_a_fault_of_prefill_is_not_blamed_on_decode(pair, fault):
    vars(pair.prefill).update(fault)
    result = await pair.create_canary(answer_s=ANSWER_S).probe(READY)
    assert result.detail.startswith(f"not tested, because prefill rank {pair.prefill.url}")
    assert not pair.decode.submitted


@pytest.mark.parametrize("role", ["prefill", "decode"])
async def test_a_rank_without_the_middleware_gets_the_requests_of_a_proxy(pair, monkeypatch, role):
    getattr(pair, role).middleware = None
    await assert_proxy_form(pair, monkeypatch, READY)


@pytest.mark.parametrize("is_ready", [False, True])
async def test_the_canary_avoids_a_handoff_that_is_not_proved(pair, monkeypatch, is_ready):
    pair.create_canary().get_activity(READY).lacks_handoff = is_ready
    await assert_proxy_form(pair, monkeypatch, replace(READY, is_ready=is_ready))


async def assert_proxy_form(pair, monkeypatch, subject):
    async def prefill_prompt(http, server, timeout_s, prompt, chat):
        return replace(prompt, fields={completion.TRANSFER: {"do_remote_prefill": True}})

    monkeypatch.setattr(decode_tests.handshake, "prefill_prompt", prefill_prompt)
    assert (await pair.create_canary().probe(subject)).status == "ok"
    assert (len(pair.prefill.submitted), len(pair.decode.submitted)) == (0, 1)


@pytest.mark.parametrize(("router", "hands_off"), [({}, True), (PROXY, False)])
def test_only_the_ranks_of_a_relay_are_tested_with_the_handoff(router, hands_off):
    cluster = TwoRevisions({}, STAGES | router).loaded[0].cluster
    servers = [create_model_server(cluster, backend) for backend in list_prefill_backends(cluster, "d")]
    assert {server.hands_off for server in servers} == {hands_off}
