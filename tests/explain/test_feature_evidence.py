"""Which lines of a log, beside which counters, make a feature a problem for the daemon and for `yrnode verify`."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.policy.snapshots import FAILING, snapshot, spec, view
from yrnode.cli import verify_features
from yrnode.explain.incidents.breaker_evidence import detect_missing_breakers
from yrnode.explain.incidents.failing_features import detect_failing_features, qualify_result
from yrnode.explain.status.cache_stats import CacheCounts, CacheHistory
from yrnode.model.cache_breaker import OPERATIONS, BreakerReport, CallCounts
from yrnode.model.check_result import not_tested, ok
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.spec import CheckSpec
from yrnode.node.ranks import feature_watch
from yrnode.programs.vllm.client.verification import RankReport, VerificationReport
from yrnode.programs.vllm.logs.feature_errors import find_feature_errors

RANK = "rank/serve/0"


def log(file, text, level="ERROR"):
    return "".join(f"(Worker_TP0 pid=7) {level} 04-02 15:35:20 [{file}.py:51] {line}\n" for line in text.split("\n"))


PUT = log("yuanrong_backend", "Failed to put 4 keys out of 4. type=RuntimeError, error=no device")
GET = log("yuanrong_backend", "Failed to get 4 keys out of 4. type=RuntimeError, error=no link")
NO_ROOM = PUT.replace("no device", "code: [Out of memory], msg: [no space]")
EVICTED = log("yuanrong_backend", "Failed to get 4 keys out of 4. Check key existence and memory state.")
EXPECTED = PUT + log("mooncake_backend", "First DSV4(compress) request failure is expected.", "WARNING")
TRANSFER = log("mooncake_connector", "Failed to transfer KV cache.\nTraceback\n  File x\nRuntimeError: ret: -1")


@pytest.mark.parametrize(
    ("output", "feature"),
    [
        (PUT, Feature.CACHE),
        (log("other", "[vllm-ascend] [distributed] - Failed to check keys. keys_count=2"), Feature.CACHE),
        (log("mooncake_backend", "Failed to put 2 keys out of 2. error_codes=[-800]."), Feature.CACHE),
        (log("worker", "batch_put failed: 2/2 keys failed", "WARNING"), Feature.CACHE),
        (log("heron_connector", "no pool"), Feature.CACHE),
        (TRANSFER, Feature.TRANSFER),
        (log("mooncake_layerwise_connector", "Failed to connect to metaserver."), Feature.TRANSFER),
        (log("kv_events", "Error in publisher thread: no socket"), Feature.EVENTS),
        (log("yuanrong_backend", "Failed to get 1 keys out of 12. Check key existence and memory state."), None),
        (log("mooncake_connector", "Force freed expired request: a."), None),
        (log("mooncake_connector", "Connection listener got exception\nValueError: a scanner"), None),
        (log("mooncake_connector", "slow", "WARNING"), None),
        (log("config", "Failed to import Triton kernels."), None),
        (log("serving", "The model `Failed to put key` does not exist.\nFailed to put key"), None),
        (log("logger", f"Received request: {PUT.replace('pid=', '')}", "INFO"), None),
        ("E0402 15:35:20.1 7 topology.cpp:1] No RDMA devices found\n", None),
    ],
)
def test_which_feature_an_error_belongs_to(output, feature):
    assert list(find_feature_errors(output)) == ([feature] if feature else [])


def test_an_error_has_the_exception_of_its_traceback():
    assert find_feature_errors(TRANSFER)[Feature.TRANSFER].text.endswith("KV cache. RuntimeError: ret: -1")


class Node:
    """The part of the state that the watch uses. Its rank has become ready at 0 s."""

    def __init__(self):
        self.components, self.now, self.fault = {}, 0, ""
        self.redact = str

    def record_features(self, name, _, features):
        self.components[name] = replace(self.components[name], features=features)

    def record_plugins(self, name, _, report, missing):
        self.components[name] = replace(self.components[name], breaker=report, missing_protections=missing)

    def create_snapshot(self, now):
        worker = view("worker", checks={"acts": FAILING} if self.fault == "worker" else {})
        found = snapshot(worker, *self.components.values(), now=now)
        return replace(found, cluster=replace(found.cluster, nodes={})) if self.fault == "peer" else found


EXTRA = "kv_connector_extra_config"


def build_rank(log_file, is_decode):
    connector = "MooncakeConnectorV1" if is_decode else "AscendStoreConnector"
    argv = "vllm", "--kv-transfer-config", json.dumps({"kv_connector": connector, EXTRA: {"backend": "yuanrong"}})
    canary = CheckSpec("canary", period_s=1, timeout_s=1, params={"is_decode": is_decode})
    return view(RANK, spec=replace(spec(RANK), argv=argv, log_file=log_file, checks=(canary,)))


ALWAYS = range(0, 701, 30)
# The line, the seconds of its errors and of hits, a circumstance, and the first and the last second of the problem.
HISTORIES = {
    "untested": (PUT, (), (), "", None),
    "no put works": (PUT, ALWAYS, (), "", (40, 700)),
    "the second test is the first that stores": (PUT, ALWAYS[1:], (), "", (45, 700)),
    "one error in the start": (PUT, [0], (), "", (40, 595)),
    "an expected one": (EXPECTED, [0], (), "", None),
    "it is repeated": (EXPECTED, ALWAYS, (), "", (40, 700)),
    "one error later": (PUT, [100], (), "", None),
    "errors begin later": (PUT, ALWAYS[4:], (), "", (180, 700)),
    "it works despite an error in the start": (PUT, [0], [30], "", None),
    "it works despite rare errors": (PUT, ALWAYS[::3], ALWAYS, "", None),
    "loads fail after it has worked": (GET, ALWAYS[1:], [0], "", (90, 700)),
    "saves fail while old blocks have hits": (PUT, ALWAYS[4:], ALWAYS, "", (180, 700)),
    "saves are cured": (PUT, ALWAYS[4:10], ALWAYS, "", (180, 330)),
    "a full cache has no room": (NO_ROOM, ALWAYS[1:], [0], "", None),
    "it has never had room": (NO_ROOM, ALWAYS, (), "", (40, 700)),
    "a full cache evicts blocks after their lookup": (EVICTED, ALWAYS[1:], [0], "", None),
    "no hit is loaded": (GET, ALWAYS, ALWAYS, "", (40, 700)),
    "each error follows its hit": (GET, range(5, 701, 30), ALWAYS, "", (40, 700)),
    "loads are cured": (GET, ALWAYS[:4], ALWAYS, "", (40, 120)),
    "decode computes each prompt itself": (TRANSFER, ALWAYS, ALWAYS, "decode", (40, 700)),
    "one transfer fails": (TRANSFER, [0], ALWAYS, "decode", None),
    "the file enables no transfer": (TRANSFER, ALWAYS, (), "", None),
    "the worker is down": (PUT, ALWAYS[:4], (), "worker", None),
    "a peer is lost": (TRANSFER, [5, 30], (), "peer", None),
    "only the previous instance had hits": (PUT, ALWAYS, [-60], "no metrics", (40, 700)),
    "an old error in the log of an adopted rank": (PUT, [0], (), "adopted", None),
}


@pytest.mark.parametrize("name", HISTORIES)
async def test_when_errors_are_a_problem(name, tmp_path, monkeypatch):
    line, errors, hits, circumstance, expected = HISTORIES[name]
    node, history, path = Node(), CacheHistory(), tmp_path / "log"
    monkeypatch.setattr(feature_watch, "time", SimpleNamespace(monotonic=lambda: node.now))
    ranks = {RANK: build_rank(path, circumstance in ("decode", "peer"))}
    node.components = ranks if circumstance == "adopted" else {}
    watch = feature_watch.FeatureWatch(node, history)
    node.components = ranks
    shown = []
    for now in range(0, 701, 5):
        node.now, node.fault = now, circumstance if 10 <= now <= 80 else ""
        path.write_text(line * sum(at <= now for at in errors))
        sampled_at = -60 if circumstance == "no metrics" else now
        history.add_sample(RANK, 1, CacheCounts(external_hits=sum(at <= now for at in hits)), sampled_at)
        await watch.read_ranks()
        shown += [now] * len(detect_failing_features(node.create_snapshot(now)))
    assert shown == (list(range(expected[0], expected[1] + 1, 5)) if expected else [])


def watch_breaker(rank, monkeypatch, read_report, *, is_adopted=False):
    node = Node()
    rank = replace(rank, spec=replace(rank.spec, expects_breaker=True, cache_plugin={"directory": "/nowhere"}))
    monkeypatch.setattr(feature_watch, "time", SimpleNamespace(monotonic=lambda: node.now))
    monkeypatch.setattr(feature_watch, "read_breaker_report", lambda _: read_report(node.now))
    node.components = {RANK: rank} if is_adopted else {}
    watch = feature_watch.FeatureWatch(node, CacheHistory())
    node.components = {RANK: rank}
    return node, watch


# An operation, the seconds of its failures, of its successes and of an open breaker, a circumstance, and the first
# and the last second of the problem. All along, the other operations succeed, blocks are evicted, and the log has
# errors.
BREAKER_HISTORIES = {
    "a full cache": ("load", (), ALWAYS, (), "", None),
    "one failed load": ("load", [100], (), range(100, 111), "", None),
    "one timeout in the start": ("lookup", [0], ALWAYS[2:], range(6), "", None),
    "rare failures": ("save", ALWAYS[::3], ALWAYS, ALWAYS[::3], "", None),
    "saves fail, and the breaker is closed in between": ("save", ALWAYS[4:], ALWAYS[:4], (), "", (150, 700)),
    "saves are cured": ("save", ALWAYS[4:10], ALWAYS[10:], (), "", (150, 295)),
    "every other load fails": ("load", range(100, 701, 10), range(5, 701, 10), (), "", (120, 700)),
    "the probe fails for long": ("load", [100], (), range(100, 201), "", (115, 210)),
    "the worker restarts": ("lookup", [5], ALWAYS[3:], range(5, 90), "worker", None),
    "it stays open after that": ("lookup", [5], (), range(5, 701), "worker", (125, 700)),
    "old failures of an adopted rank": ("load", [-9, -8, 100], (), range(100, 111), "adopted", None),
}


@pytest.mark.parametrize("name", BREAKER_HISTORIES)
async def test_when_the_counts_of_a_breaker_are_a_problem(name, tmp_path, monkeypatch):
    operation, failures, successes, opened, circumstance, expected = BREAKER_HISTORIES[name]

    def read_report(now):
        calls = dict.fromkeys(OPERATIONS, CallCounts(succeeded=now))
        calls[operation] = CallCounts(sum(at <= now for at in successes), sum(at <= now for at in failures), now)
        return BreakerReport(calls, is_open=now in opened, last_error="no copy with a secret")

    rank = build_rank(tmp_path / "log", is_decode=False)
    node, watch = watch_breaker(rank, monkeypatch, read_report, is_adopted=circumstance == "adopted")
    node.redact = lambda text: text.replace("secret", "***")
    shown = {}
    for now in range(0, 701, 5):
        node.now, node.fault = now, circumstance if 10 <= now <= 80 else ""
        rank.spec.log_file.write_text(GET * now)
        await watch.read_ranks()
        for cause in detect_failing_features(node.create_snapshot(now)).values():
            shown[now] = cause.detail
    assert list(shown) == (list(range(expected[0], expected[1] + 1, 5)) if expected else [])
    assert all(detail.endswith("no copy with a ***") for detail in shown.values())


@pytest.mark.parametrize(
    ("report", "plugins", "is_adopted", "advice"),
    [
        (BreakerReport(), None, True, None),
        (None, None, True, "yrnode restart serve"),
        (None, "ascend", True, "yrnode restart serve"),
        (None, "ascend,yrnode_cache", False, f"yrnode logs {RANK}"),
        (BreakerReport(defect="an unknown scheduler"), None, False, "an unknown scheduler"),
    ],
)
async def test_a_rank_without_a_breaker_is_named(report, plugins, is_adopted, advice, tmp_path, monkeypatch):
    rank = build_rank(tmp_path / "log", is_decode=False)
    rank = replace(rank, spec=replace(rank.spec, env={} if plugins is None else {"VLLM_PLUGINS": plugins}))
    rank.spec.log_file.write_text(PUT)
    node, watch = watch_breaker(rank, monkeypatch, lambda _: report, is_adopted=is_adopted)
    await watch.read_ranks()
    found = detect_missing_breakers(node.create_snapshot(0)).values()
    assert [(cause.component, advice in cause.detail) for cause in found] == ([(RANK, True)] if advice else [])
    assert bool(node.components[RANK].features[Feature.CACHE].error) is bool(advice), "then its log counts"


@pytest.mark.parametrize(
    ("loads", "is_open", "status"),
    [
        (CallCounts(succeeded=2), False, "ok"),
        (CallCounts(succeeded=2), True, "unknown"),
        (CallCounts(succeeded=2, failed=1), False, "unknown"),
        (CallCounts(missed=2), False, "unknown"),
    ],
)
async def test_the_loads_of_clients_test_the_only_rank_of_a_node(loads, is_open, status, tmp_path, monkeypatch):
    report = BreakerReport({"load": loads}, is_open)
    node, watch = watch_breaker(build_rank(tmp_path / "log", is_decode=False), monkeypatch, lambda _: report)
    await watch.read_ranks()
    assert qualify_result(node.components[RANK], "cache", not_tested("no other rank")).shown_status == status


@pytest.mark.parametrize(("error", "status"), [("", "ok"), ("no link", "unknown")])
def test_a_hit_whose_load_has_failed_is_not_ok(error, status):
    rank = view(RANK, features={Feature.CACHE: FeatureEvidence(Feature.CACHE, error=error)})
    assert qualify_result(rank, "cache", ok("a hit")).shown_status == status


@pytest.mark.parametrize(
    ("age_s", "is_lasting", "passes"), [(None, False, True), (3, False, False), (99, False, True), (99, True, False)]
)
def test_verify_fails_for_lasting_errors_and_for_those_of_its_own_requests(age_s, is_lasting, passes, monkeypatch):
    monkeypatch.setattr(verify_features, "time", SimpleNamespace(monotonic=lambda: 10, sleep=lambda _: None))
    feature = {"feature": "external cache", "error": "no link", "error_age_s": age_s, "is_lasting": is_lasting}
    status = {"components": {RANK: {"unproven": [feature]}}}
    ranks = verify_features.add_logged_errors(
        [RankReport(RANK, "ok", "ok", external_cache="ok")], [lambda: status], 0
    )
    assert VerificationReport(tuple(ranks)).passed is passes
    assert (ranks[0].external_cache == "ok") is passes
