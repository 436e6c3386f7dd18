"""The daemon blames a replica for its rejections only with proof, and the relay avoids it until it has recovered."""

from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.api.config_status import build_config_status
from yrnode.model.revision import RolloutState
from yrnode.node.routing import replica_watch
from yrnode.policy.cluster.published_cause import prepare_cause
from yrnode.policy.published_health import build_health
from yrnode.policy.routing.avoidance import MIN_HOLD_S
from yrnode.policy.routing.failing_ranks import MIN_SUCCESSES, QUIET_S
from yrnode.policy.routing.recent_requests import KEPT_RECORDS, RecentRequests, RunningRequests, SampledRequest
from yrnode.policy.routing.rejections import ADAPTERS, MIN_PROOF, RANK_ERROR
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.relay.protocol.error_kinds import ABORTED
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, LOST, REJECTED, AttemptRecord, RequestRecord

BLUE, GREEN = "rank/blue/0", "rank/green/0"
TOOLS = {"groups.green.args.enable-auto-tool-choice": True, "groups.green.args.tool-call-parser": "hermes"}
SHORT = {"groups.blue.args.max-model-len": 2048}
CAPACITY = {"groups.blue.args.max-num-seqs": 4, "groups.blue.env.HCCL_BUFFSIZE": "9", "groups.blue.port": 7000}


class WatchedReplicas(TwoRevisions):
    def __init__(self, monkeypatch, both=None, edits=None):
        super().__init__(edits or {}, both)
        self.now = 1000.0
        self._numbers = count()
        monkeypatch.setattr(replica_watch, "time", SimpleNamespace(monotonic=lambda: self.now))
        loaded = {each.revision.id: each for each in self.loaded}
        cluster = self.loaded[0].cluster
        self.watch = replica_watch.ReplicaWatch(self.state, None, lambda: cluster, RecentRequests(), lambda: loaded)

    def create_attempt(self, rank, outcome=COMPLETED, status=200, error=""):
        group = rank.split("/")[1]
        revision = self.state.cluster.records[group].record.rollout.revision
        return AttemptRecord(rank, group, revision, 1, outcome=outcome, status=status, error=error)

    def add(self, attempts, times, model="m", digest=""):
        for _ in range(times):
            name = str(next(self._numbers))
            fields = {"model": model, "digest": digest or name, "outcome": attempts[-1].outcome}
            record = RequestRecord(name, self.now, "127.0.0.1", attempts=attempts, **fields)
            self.watch.requests.add([SampledRequest(record, self.now)], self.now)

    def reject(self, times=MIN_PROOF, status=400, error="", ranks=(BLUE, GREEN), second=COMPLETED, **fields):
        first = self.create_attempt(ranks[0], REJECTED, status, error)
        self.add([first, self.create_attempt(ranks[1], second)], times, **fields)

    async def observe(self, after_s=0.0):
        """Return the avoided ranks and the settings that notices name."""
        self.now += after_s
        await self.watch.observe()
        state = self.state
        own = replace(state.cluster.nodes["a"], health=build_health(self.create_snapshot()))
        state.cluster = replace(state.cluster, nodes={**state.cluster.nodes, "a": own})
        avoided = build_relay_state(self.create_snapshot())["avoided"]
        assert len(avoided) == len(state.problems.get("requests", ()))
        notices = build_config_status(self.create_snapshot())["notices"]
        return avoided, [each["values"]["settings"] for each in notices if each["kind"] == "rejecting-settings"]


CASES = {
    "equal settings": ({}, {}, [BLUE], []),
    "too few requests": ({}, {"times": MIN_PROOF - 1}, [], []),
    "one request again and again": ({}, {"times": 99, "digest": "same"}, [], []),
    "invalid requests": ({}, {"times": 99, "second": REJECTED}, [], []),
    "failed downloads": ({}, {"times": 99, "error": "media_download"}, [], []),
    "another rank of the group accepts": ({}, {"ranks": (BLUE, "rank/blue/1")}, [BLUE], []),
    "another capacity": (CAPACITY, {}, [BLUE], []),
    "a lower limit": (SHORT | TOOLS, {"times": 1, "error": "context_length"}, [], ["max-model-len"]),
    "no tools": (SHORT | TOOLS, {"error": "tool_calls"}, [], ["enable-auto-tool-choice, tool-call-parser"]),
    "fitted limits": (
        {f"groups.{name}.args.max-model-len": -1 for name in ("blue", "green")},
        {"error": "context_length"},
        [],
        ["max-model-len"],
    ),
    "an unknown flag": ({"groups.green.args.new-flag": True}, {}, [], ["new-flag"]),
    "an unknown flag and one request": ({"groups.green.args.new-flag": True}, {"times": 1}, [], []),
    "a variable of a node": ({"nodes.c.env.VLLM_MAX_N_SEQUENCES": "9"}, {}, [], ["VLLM_MAX_N_SEQUENCES"]),
    "another server on the port": (SHORT, {"status": 404, "error": "unknown_model"}, [BLUE], []),
    "an adapter": ({}, {"status": 404, "error": "unknown_model", "model": "sql"}, [], [ADAPTERS]),
}


@pytest.mark.parametrize(("edits", "rejections", "avoided", "settings"), CASES.values(), ids=CASES)
async def test_a_replica_is_blamed_only_if_no_setting_explains_it(monkeypatch, edits, rejections, avoided, settings):
    replicas = WatchedReplicas(monkeypatch, edits)
    replicas.reject(**rejections)
    assert await replicas.observe() == (avoided, settings)


async def test_the_published_problem_names_the_node_of_the_replica(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)
    replicas.reject(ranks=(GREEN, BLUE))
    await replicas.observe()
    [problem] = replicas.state.problems["requests"].values()
    assert replicas.state.node_name == "a"
    assert prepare_cause(problem.cause, "", replicas.create_snapshot()).culprit == "green on c"


async def test_the_problem_names_the_rank_and_its_error_despite_a_flood_of_invalid_requests(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)
    replicas.reject(status=404, error="unknown_model")
    replicas.reject(2 * KEPT_RECORDS, second=REJECTED)
    await replicas.observe()
    [problem] = replicas.state.problems["requests"].values()
    assert str(problem.cause) == (
        "blue rejects requests at rank/blue/0 that another replica accepts (status 404: the model does not exist; "
        "last request 4, accepted by rank/green/0; another server may listen on the rank's port)"
    )
    assert build_relay_state(replicas.create_snapshot())["watched"] == ["blue"]


async def test_an_error_that_hits_all_replicas_by_chance_blames_none(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)
    replicas.reject(20)
    replicas.reject(10, ranks=(GREEN, BLUE))
    assert await replicas.observe() == ([], [])


@pytest.mark.parametrize(
    ("pause_s", "error", "saver", "successes", "avoided"),
    [
        (1, "", GREEN, 1, [BLUE]),
        pytest.param(0, "", GREEN, 1, [], id="one hiccup"),
        pytest.param(1, ABORTED, GREEN, 1, [BLUE], id="an engine aborts them"),
        pytest.param(1, "", BLUE, 1, [], id="its own retries succeed"),
        pytest.param(1, "", GREEN, 0, [], id="its node reports that it does not answer"),
    ],
)
async def test_server_errors_that_a_sibling_does_not_have(monkeypatch, pause_s, error, saver, successes, avoided):
    replicas = WatchedReplicas(monkeypatch)
    for _ in range(MIN_PROOF):
        replicas.add([replicas.create_attempt(BLUE, RANK_ERROR, 500, error), replicas.create_attempt(saver)], 1)
        replicas.now += pause_s
    replicas.now += 1
    replicas.add([replicas.create_attempt(BLUE)], successes)
    assert await replicas.observe() == (avoided, [])


async def test_a_path_that_drops_requests_is_named_whatever_the_settings_and_the_node_show(monkeypatch):
    replicas = WatchedReplicas(monkeypatch, SHORT)
    for _ in range(MIN_PROOF):
        replicas.add([replicas.create_attempt(BLUE, "unacknowledged", 0), replicas.create_attempt(GREEN)], 1)
        replicas.now += 1
    assert await replicas.observe() == ([BLUE], [])
    [problem] = replicas.state.problems["requests"].values()
    assert "check the network and its MTU" in str(problem.cause)


def serve(replicas, times, *, failing, outcome="reset", every=2, pairs=((BLUE, ""), (GREEN, ""))):
    """Each pair of decode and prefill gets a request a second. One with a failing rank loses some of them."""
    for number in range(times):
        replicas.now += 1
        for rank, prefill in pairs:
            is_lost = number % every == 0 and not {rank, prefill}.isdisjoint(failing)
            attempt = replace(replicas.create_attempt(rank, outcome if is_lost else COMPLETED), prefill=prefill)
            fields = {"outcome": LOST if is_lost else COMPLETED, "conversation": 1 + next(replicas._numbers)}
            record = RequestRecord("id", replicas.now, "127.0.0.1", attempts=[attempt], **fields)
            replicas.watch.requests.add([SampledRequest(record, replicas.now)], replicas.now)


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (RANK_ERROR, "rejecting-replica"),
        *((name, "poor-responses") for name in ("reset", "stuck", "undelivered", "idle_timeout", "gateway_timeout")),
    ],
)
@pytest.mark.parametrize("edits", [{}, SHORT], ids=["equal", "different"])
async def test_a_few_lost_requests_on_one_rank_are_a_problem_whatever_the_error(monkeypatch, outcome, reason, edits):
    replicas = WatchedReplicas(monkeypatch, edits)
    serve(replicas, 8, failing=[BLUE], outcome=outcome)
    assert await replicas.observe() == ([], [])
    serve(replicas, 2, failing=[BLUE], outcome=outcome)
    assert await replicas.observe() == ([BLUE], [])
    [problem] = replicas.state.problems["requests"].values()
    assert (problem.cause.reason, BLUE in problem.cause.message) == (reason, True)


@pytest.mark.parametrize(("failing", "outcome"), [([BLUE, GREEN], "reset"), ([BLUE], "busy"), ([BLUE], "preempted")])
async def test_failures_of_all_ranks_and_a_lack_of_room_blame_no_rank(monkeypatch, failing, outcome):
    replicas = WatchedReplicas(monkeypatch)
    serve(replicas, 60, failing=failing, outcome=outcome)
    assert await replicas.observe() == ([], [])


async def test_a_sibling_with_few_requests_proves_no_rare_error(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)
    serve(replicas, 200, failing=[BLUE], every=30, pairs=[(BLUE, "")])
    serve(replicas, 10, failing=[], pairs=[(GREEN, "")])
    assert await replicas.observe() == ([], [])
    serve(replicas, 190, failing=[], pairs=[(GREEN, "")])
    serve(replicas, 1, failing=[BLUE])
    assert await replicas.observe() == ([BLUE], [])


@pytest.mark.parametrize("failing", ["rank/blue/0", "rank/blue/2"])
async def test_with_two_stages_the_rank_that_all_failures_share_is_named(monkeypatch, failing):
    replicas = WatchedReplicas(monkeypatch)
    pairs = [(f"rank/blue/{decode}", f"rank/blue/{prefill}") for decode in (0, 1) for prefill in (2, 3)]
    serve(replicas, 20, failing=[failing], outcome=RANK_ERROR, pairs=pairs)
    assert await replicas.observe() == ([failing], [])


@pytest.mark.parametrize(
    ("is_overtaken", "size", "avoided"),
    [
        (True, 1000, [BLUE]),
        pytest.param(False, 1000, [], id="busy"),
        pytest.param(True, 10**6, [], id="long prompts"),
    ],
)
async def test_open_streams_without_an_event_stall_only_on_a_working_rank(monkeypatch, is_overtaken, size, avoided):
    replicas = WatchedReplicas(monkeypatch)

    def create_stream(rank, age_s, size, **fields):
        attempts = [replace(replicas.create_attempt(rank), **fields)]
        fields = {"is_stream": True, "size": size, "conversation": 1 + age_s, "outcome": attempts[0].outcome}
        record = RequestRecord("id", replicas.now - age_s, "127.0.0.1", attempts=attempts, **fields)
        return SampledRequest(record, replicas.now)

    ranks = [GREEN] * 10 + [BLUE] * is_overtaken
    replicas.watch.requests.add([create_stream(rank, 20, 1000, ttft_s=0.5) for rank in ranks], replicas.now)
    silent = (create_stream(BLUE, age, size, outcome=CANCELLED, duration_s=age) for age in range(40, 40 + MIN_PROOF))
    replicas.watch.requests.running = RunningRequests(silent=tuple(silent))
    assert await replicas.observe() == (avoided, [])


async def test_a_rollout_that_lowers_a_limit_blames_none(monkeypatch):
    replicas = WatchedReplicas(monkeypatch, edits=SHORT | {"groups.green.args.max-model-len": 2048})
    on_trial = RolloutState(replicas.new, good=replicas.old)
    replicas.run({"blue": on_trial})
    assert build_relay_state(replicas.create_snapshot())["watched"] == ["blue"]
    replicas.reject(error="context_length")
    assert await replicas.observe() == ([], ["max-model-len"])
    replicas.run({"green": on_trial})
    assert await replicas.observe() == ([], [])


async def test_a_replica_returns_when_it_accepts_requests_again_and_later_after_a_relapse(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)

    async def is_avoided(after_s):
        return await replicas.observe(after_s) == ([BLUE], [])

    replicas.reject()
    assert await is_avoided(0)
    assert await is_avoided(10 * QUIET_S)
    replicas.add([replicas.create_attempt(BLUE)], MIN_SUCCESSES)
    assert not await is_avoided(1)
    replicas.reject(1)
    assert await is_avoided(1)
    replicas.add([replicas.create_attempt(BLUE)], MIN_SUCCESSES)
    assert await is_avoided(1.5 * MIN_HOLD_S)
    assert not await is_avoided(MIN_HOLD_S)


async def test_a_restart_ends_the_finding(monkeypatch):
    replicas = WatchedReplicas(monkeypatch)
    replicas.reject()
    assert await replicas.observe() == ([BLUE], [])
    blue = replicas.state.groups["blue"]
    replicas.state.restore_group(replace(blue, record=replace(blue.record, generation=2)))
    assert await replicas.observe() == ([], [])
