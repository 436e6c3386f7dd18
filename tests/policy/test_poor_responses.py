"""The daemon names the replica with poor responses, and the relay avoids it for as long as the fault lasts."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.policy.incident_snapshots import cluster
from tests.policy.snapshots import record
from tests.policy.test_response_comparison import add_uniform_loops, cut_to
from tests.support.simulated_replicas import Replica, SimulatedReplicas
from yrnode.config.load import parse_cluster_file
from yrnode.model.layout import RouterLayout
from yrnode.policy.routing import poor_responses
from yrnode.policy.routing.avoidance import ReplicaEvidence
from yrnode.policy.routing.poor_responses import PoorResponseFinder, list_recorded_groups
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.programs.vllm.spec.speed_settings import describe_speed_settings

SLOW_PATH_S_PER_BYTE = 1 / 700


class WatchedReplicas(SimulatedReplicas):
    def __init__(self, *names):
        super().__init__(1, *map(Replica, names))
        self.settings = {}
        for replica in self.replicas.values():
            self.settings.setdefault(replica.group, {})[replica.name] = "equal"
        groups = tuple(self.settings)
        self.snapshot = replace(cluster(), router_layout=RouterLayout(("r",), groups, (groups,)))
        self.find = PoorResponseFinder()
        self.findings = []

    def watch(self, seconds, until=lambda findings: False):
        """Return all that was found, as pairs of a reason and a component."""
        seen = set()
        for _ in range(seconds // 2):
            self.records = []
            self.run(2)
            requests = [SampledRequest(each, self.now) for each in self.records]
            snapshot = replace(self.snapshot, now=self.now)
            self.findings = self.find(ReplicaEvidence(snapshot, requests, speed_settings=self.settings))
            self.avoided = frozenset(name for finding in self.findings for name in finding.avoided)
            seen |= {(each.cause.reason.value, each.cause.component) for each in self.findings}
            if until(self.findings):
                break
        return seen

    def watch_until_recovery(self, seconds):
        self.watch(seconds, until=lambda findings: not findings)


def test_a_slow_replica_is_avoided_without_a_pause_until_it_has_recovered(monkeypatch):
    monkeypatch.setattr(poor_responses, "EVIDENCE_S", 100)
    replicas = WatchedReplicas(*"abc")
    add_uniform_loops(replicas)
    assert replicas.watch(20) == set()
    replicas.replicas["b"].path_s_per_byte = SLOW_PATH_S_PER_BYTE
    assert replicas.watch(50, until=bool) == {("slow-replica", "b")}
    [first] = replicas.findings
    assert first.cause.message == "has a slow first token (TTFT), so the relay prefers the others"
    assert first.cause.detail.startswith("TTFT 4.")
    replicas.watch_until_recovery(220)
    assert (replicas.findings, replicas.avoided) == ([first], {"b"})
    replicas.replicas["b"].path_s_per_byte = 0
    replicas.watch_until_recovery(120)
    assert replicas.watch(40) == set()


def test_a_restart_ends_a_finding():
    replicas = WatchedReplicas("serve", "green")
    add_uniform_loops(replicas)
    replicas.replicas["green"].decode_slowdown = 6
    assert replicas.watch(50, until=bool) == {("slow-replica", "green")}
    restarted = replicas.snapshot.cluster.with_record("green", replace(record(), generation=9), 8)
    replicas.snapshot = replace(replicas.snapshot, cluster=restarted)
    assert replicas.watch(10) == set()


@pytest.mark.parametrize("ranks", [1, 6])
def test_a_high_rate_does_not_shorten_the_evidence_too_much(ranks):
    replicas = WatchedReplicas(*(f"{group}/{rank}" for group in "ab" for rank in range(ranks)))
    replicas.add_arrivals(60, lambda: replicas.create_prompt(size=200, tokens=10, is_stream=True))
    for rank in range(ranks):
        replicas.replicas[f"b/{rank}"].path_s_per_byte = 1 / 400
    assert replicas.watch(50, until=bool) == {("slow-replica", "b")}


@pytest.mark.parametrize(("slow", "blamed"), [(["a/1"], "a/1"), (["a/0", "a/1"], "a")])
def test_only_what_is_slow_is_avoided(slow, blamed):
    replicas = WatchedReplicas("a/0", "a/1", "b/0", "b/1")
    add_uniform_loops(replicas)
    for name in slow:
        replicas.replicas[name].path_s_per_byte = SLOW_PATH_S_PER_BYTE
    assert replicas.watch(90) == {("slow-replica", "a")}
    assert replicas.avoided == {blamed}
    assert ("at a/1" in replicas.findings[0].cause.message) is (blamed == "a/1")


def test_a_replica_that_differs_on_purpose_is_not_blamed():
    replicas = WatchedReplicas("a", "b")
    add_uniform_loops(replicas)
    replicas.replicas["b"].decode_slowdown = 6
    replicas.settings["b"]["b"] = "fewer NPUs"
    assert replicas.watch(90) == set()


def test_long_prompts_that_only_look_cached_blame_no_replica():
    replicas = WatchedReplicas("a", "b")
    usual = {"tokens": 16, "max_tokens": 16, "is_stream": True}
    long = {"conversation": 1, "size": 64_000, "only_at": "a", "misses_cache": True}
    replicas.add_loops(2, lambda: replicas.create_prompt(**usual, **long), pause_s=0.1)
    replicas.add_arrivals(3, lambda: replicas.create_prompt(**usual, size=200))
    assert replicas.watch(200) == set()


def respond_at_once_with_nothing(each):
    cut_to(0, "stop")(each)
    each.attempts[0].duration_s = each.attempts[0].ttft_s = 0.001


def test_a_replica_with_empty_responses_does_not_make_the_other_one_slow():
    replicas = WatchedReplicas("a", "b")
    replicas.add_arrivals(3, lambda: replicas.create_prompt(size=12_000, tokens=20, is_stream=True))
    replicas.replicas["b"].spoil = respond_at_once_with_nothing
    assert replicas.watch(90) == {("poor-responses", "b")}
    assert replicas.avoided == {"b"}


def test_empty_responses_are_found_also_in_a_replica_that_differs_on_purpose():
    replicas = WatchedReplicas("a", "b")
    replicas.settings["b"]["b"] = "another capacity"
    replicas.add_arrivals(3, lambda: replicas.create_prompt(size=12_000, tokens=20, is_stream=True))
    replicas.replicas["b"].spoil = respond_at_once_with_nothing
    assert replicas.watch(60, until=bool) == {("poor-responses", "b")}
    replicas.replicas["b"].spoil = replicas.replicas["a"].spoil
    replicas.watch_until_recovery(200)
    assert replicas.findings == []


def test_a_parser_that_sends_a_tool_call_in_one_event_is_not_blamed():
    replicas = WatchedReplicas("a", "b")
    replicas.settings["b"]["b"] = "another parser"
    replicas.add_arrivals(3, lambda: replicas.create_prompt(tokens=20, is_stream=True))
    replicas.replicas["b"].spoil = cut_to(1, "tool_calls")
    assert replicas.watch(60) == set()


def never_stop(each):
    each.attempts[0].events *= 20
    each.completion_tokens = each.completion_tokens and 20 * each.completion_tokens
    each.attempts[0].duration_s *= 20


@pytest.mark.parametrize(("spoil", "found"), [(cut_to(5, "stop"), {("poor-responses", "b")}), (never_stop, set())])
def test_shorter_responses_are_only_reported_and_only_against_all_others(spoil, found):
    replicas = WatchedReplicas(*"abc")
    replicas.add_arrivals(4, lambda: replicas.create_prompt(tokens=50, max_tokens=None, is_stream=True))
    replicas.replicas["b"].spoil = spoil
    assert replicas.watch(100) == found
    assert replicas.avoided == set()


@pytest.mark.parametrize(
    ("choose_prefill", "found"),
    [
        (lambda each: "pq"[each.conversation % 2], {("slow-replica", "q")}),
        # Either stage may be the slow one.
        (lambda each: {"a": "p", "b": "q"}[each.attempts[0].group], set()),
    ],
)
def test_a_slow_prefill_rank_blames_no_decode_rank(choose_prefill, found):
    def add_prefill(each):
        attempt = each.attempts[0]
        attempt.prefill = choose_prefill(each)
        if attempt.prefill == "q":
            attempt.ttft_s += 3
            attempt.duration_s += 3

    replicas = WatchedReplicas("a", "b")
    replicas.settings |= {"p": {"p": "equal"}, "q": {"q": "equal"}}
    layout = RouterLayout(("r",), tuple("abpq"), (("a", "b"), ("p", "q")))
    replicas.snapshot = replace(replicas.snapshot, router_layout=layout)
    add_uniform_loops(replicas)
    for replica in replicas.replicas.values():
        replica.spoil = add_prefill
    assert replicas.watch(70) == found


def test_the_records_decide_only_about_groups_with_an_equal_whose_ranks_the_relay_has_chosen():
    replicas = WatchedReplicas(*"abcd")
    replicas.settings["c"]["c"] = "another capacity"
    add_uniform_loops(replicas)
    replicas.run(90)
    for each in replicas.split_records("b")[0]:
        each.attempts[0].rank = ""
    requests = [SampledRequest(each, 0) for each in replicas.records]
    evidence = ReplicaEvidence(replicas.snapshot, requests, speed_settings=replicas.settings)
    assert list_recorded_groups(evidence) == ("a", "d")


@pytest.mark.parametrize(
    ("change", "is_equal"),
    [
        ("port: 7000, args: {api-key: other}, env: {NAME: b}", True),
        ("tensor_parallel: 2", False),
        ("args: {max-num-seqs: 4}", False),
        ("args: {no-enable-prefix-caching: true}", False),
        ("per_rank: {'0': {args: {override-generation-config: {max_new_tokens: 9}}}}", False),
    ],
)
def test_which_settings_make_replicas_differ_on_purpose(change, is_equal):
    text = f"""
cluster: c
nodes: {{m: {{address: 192.0.2.1}}, n: {{address: 192.0.2.2}}}}
groups: {{a: {{ranks: {{m: 1}}, model: m}}, b: {{ranks: {{n: 1}}, model: m, {change}}}}}
"""
    settings = describe_speed_settings(parse_cluster_file(text.encode(), "c.yaml", Path("/")).cluster)
    assert (settings["a"]["rank/a/0"] == settings["b"]["rank/b/0"]) is is_equal


def test_a_slowdown_of_all_replicas_blames_none():
    replicas = WatchedReplicas("a", "b")
    for name, per_s in (("a", 2), ("b", 0.5)):
        replicas.add_arrivals(
            per_s, partial(replicas.create_prompt, size=200, tokens=9, is_stream=True, only_at=name)
        )
    replicas.watch(200)
    for path_s_per_byte in (1 / 100, 0):
        for replica in replicas.replicas.values():
            replica.path_s_per_byte = path_s_per_byte
        assert replicas.watch(80) == set()
