"""The checks `rank.handoff` and `rank.release` with the real middleware, and what follows from a failure."""

import asyncio
import math
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import pytest

from tests.node.revisions.test_relayed_stages import PROXY, RELAY, STAGES, add_pair
from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.stage_ranks import running_ranks
from tests.support.waiting import until
from yrnode.config.layout import list_backends
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail, ok, unknown
from yrnode.model.revision import RolloutState
from yrnode.policy.components.phase import build_report
from yrnode.policy.published_health import build_health
from yrnode.policy.routing.backends import evaluate_backends
from yrnode.programs.base.checks.check_context import CheckContext, CheckSubject
from yrnode.programs.health_checks import create_check
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client import completion, stage_calls
from yrnode.programs.vllm.client.stage_calls import StagePair, send_through_stages
from yrnode.programs.vllm.spec.resumption import prepare_resumption

STARTING = CheckSubject("rank/p/0", "1", 1, is_ready=False)
READY = replace(STARTING, is_ready=True)
both_roles = pytest.mark.parametrize("role", ["prefill", "decode"])


@pytest.fixture
async def pair(tmp_path, monkeypatch):
    # The answers of these ranks are no complete completions.
    monkeypatch.setattr(completion, "evaluate_completion", lambda status, _: ok("") if status == 200 else fail(""))
    spec = replace(TwoRevisions({}, STAGES).state.components["rank/p/0"].spec, working_dir=tmp_path)

    def create(name, role):
        own, peer = ranks if role == "prefill" else reversed(ranks)
        shared = RankContext(list_handoff_peers=lambda _: [completion.ModelServer(peer.url, "m", "")])
        check = next(check for check in spec.checks if check.name == name)
        params = {**check.params, "url": own.url, "is_prefill": role == "prefill", "working_dir": tmp_path}
        context = CheckContext(http, None, lambda: math.inf, shared={RankContext: shared})
        return create_check("rank", replace(check, params=params, gate_period_s=0.0), context)

    async with running_ranks(tmp_path, "p", "d") as ranks, aiohttp.ClientSession() as http:
        yield SimpleNamespace(prefill=ranks[0], decode=ranks[1], create=create, spec=spec, http=http)


@both_roles
async def test_it_is_proved_once_when_a_peer_is_ready(pair, role, monkeypatch):
    check = pair.create("handoff", role)
    with monkeypatch.context() as patch:
        patch.setattr(check.shared, "list_handoff_peers", lambda _: [])
        assert (await check.probe(STARTING)).passes_gate
    for _ in range(2):
        assert (await check.probe(READY)).shown_status == "ok"
    assert len(pair.decode.submitted) == 1


@both_roles
@pytest.mark.parametrize(
    ("broken", "fault", "text"),
    [
        ("prefill", {"middleware": None}, "the prefill rank runs without the handoff"),
        ("decode", {"middleware": None}, "the decode rank runs without the handoff"),
        ("decode", {"client": None}, "HTTP 500"),
        ("decode", {"template": "other"}, "decode responds with HTTP 503: no-handoff"),
    ],
)
async def test_a_failure_names_its_stage_and_lets_the_start_complete(pair, role, broken, fault, text):
    vars(getattr(pair, broken)).update(fault)
    check = pair.create("handoff", role)
    assert (await check.probe(STARTING)).passes_gate
    result = await check.probe(READY)
    assert (result.status, result.measurements) == ("fail", {"hook_fails": 1})
    assert text in result.detail
    assert not pair.decode.submitted


async def test_what_also_fails_for_a_proxy_is_not_blamed_on_the_hook(pair):
    pair.prefill.key = "unknown to the daemon"
    result = await pair.create("handoff", "decode").probe(READY)
    assert result.detail.startswith("not tested, because the ranks also fail without")


@both_roles
async def test_prefill_computes_nothing_for_a_dead_decode_rank(pair, role):
    await pair.decode.stop()
    result = await pair.create("handoff", role).probe(READY)
    assert result.detail.startswith("not tested, because the ranks also fail without")
    assert not pair.prefill.submitted


@pytest.mark.parametrize(("deaths", "statuses"), [(1, ["ok"]), (2, ["fail", "ok"])])
async def test_a_proof_that_has_ended_two_servers_is_left_out_of_the_next_start(pair, deaths, statuses):
    async def start_and_prove():
        prepare_resumption(pair.spec, Cause(Reason.START_FAILED, ""))
        return (await pair.create("handoff", "prefill").probe(READY)).shown_status

    await pair.prefill.stop()
    for _ in range(deaths):
        await start_and_prove()
    await pair.prefill.start()
    assert [await start_and_prove() for _ in statuses] == statuses
    assert len(pair.prefill.submitted) == 1


async def test_a_drain_of_decode_counts_the_requests_that_are_still_in_prefill(pair):
    ranks = pair.prefill, pair.decode
    pair.prefill.is_paused = pair.decode.is_paused = True
    servers = StagePair(*(completion.ModelServer(rank.url, "m", "") for rank in ranks))
    request = asyncio.create_task(send_through_stages(pair.http, servers, "/v1/completions", {"prompt": "text"}))
    for rank, expected in zip(ranks, (1, 0), strict=True):
        await until(lambda rank=rank: rank.submitted)
        assert await stage_calls.count_awaited_handoffs(pair.http, pair.decode.url, 60) == expected
        rank.finish(rank.submitted[0])
    assert (await request).status == 200


@both_roles
async def test_an_engine_without_the_plugin_is_reported(pair, role):
    assert (await pair.create("release", role).probe(READY)).shown_status == "ok"
    getattr(pair, role).package.plugin.reaches_engines = lambda _: False
    result = await pair.create("release", role).probe(READY)
    assert result.status == "fail"
    assert "is missing the plug-in" in result.detail


async def test_a_decode_port_that_prefill_cannot_reach_is_reported(pair):
    await pair.decode.stop()
    result = await pair.create("release", "prefill").probe(READY)
    assert result.status == "fail"
    assert f"cannot reach the decode rank {pair.decode.url}" in result.detail


def create_node(result, *, is_on_trial, node=None):
    node = node or TwoRevisions({"groups.p.args.max-num-seqs": 9}, STAGES)
    node.run({"p": RolloutState(node.new, good=node.old if is_on_trial else node.new)})
    checks = dict.fromkeys(node.state.components["rank/p/0"].checks, CheckHistory(ok(""), passed=True))
    history = CheckHistory(result, passed=True, failing=result.status == "fail")
    node.change("rank/p/0", checks=checks | {"handoff": history})
    return node


@pytest.mark.parametrize(("is_on_trial", "restarts"), [(True, {"p": 1}), (False, {})])
def test_a_failure_is_a_problem_and_restarts_only_for_a_rollback(is_on_trial, restarts):
    node = create_node(fail("", hook_fails=1), is_on_trial=is_on_trial)
    (problem,) = build_health(node.create_snapshot()).problems
    assert (problem.cause.reason, problem.interrupts) == (Reason.HANDOFF_FAILED, "p")
    assert node.decide_revisions() == restarts


@pytest.mark.parametrize(("has_router_changed", "revision"), [(False, 1), (True, 2)])
def test_no_rollback_removes_the_hook_that_the_router_needs(has_router_changed, revision):
    node = TwoRevisions(RELAY, STAGES | PROXY)
    if has_router_changed:
        node.state.set_rollout("router", RolloutState(node.new, good=node.new))
    assert create_node(fail("", hook_fails=1), is_on_trial=True, node=node).decide_revisions() == {"p": revision}


@pytest.mark.parametrize(("more", "absent"), [({}, []), (add_pair(), ["p"])])
def test_a_failed_group_leaves_the_relay_if_another_one_has_its_role(more, absent):
    node = create_node(fail("", hook_fails=1), is_on_trial=False, node=TwoRevisions({}, STAGES | more))
    backends = list_backends(node.loaded[0].cluster)
    desired = evaluate_backends(backends, node.create_snapshot())
    assert [backend.group for backend in backends if desired[backend.url].state == "absent"] == absent


@pytest.mark.parametrize(
    ("result", "now", "waits"),
    [(unknown("", awaits_peer=1), 1.0, True), (unknown("", awaits_peer=1), 99.0, False), (ok(""), 1.0, False)],
)
def test_a_rollout_waits_for_the_proof_for_a_limited_time(result, now, waits):
    snapshot = create_node(result, is_on_trial=True).create_snapshot(now)
    assert build_report(snapshot.groups["p"], snapshot).awaits_probes == waits
