"""Which lines of a log, beside which counters, make a feature a problem for the daemon and for `yrnode verify`."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.policy.snapshots import FAILING, snapshot, spec, view
from yrnode.cli import verify_features
from yrnode.explain.incidents.unproven_features import detect_failing_features, qualify_result
from yrnode.explain.status.cache_stats import CacheCounts, CacheHistory
from yrnode.model.check_result import ok
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.spec import CheckSpec
from yrnode.node.incidents import feature_watch
from yrnode.programs.vllm.client.verification import RankReport, VerificationReport
from yrnode.programs.vllm.logs.feature_errors import find_feature_errors

RANK = "rank/serve/0"


def log(file, text, level="ERROR"):
    return "".join(f"(Worker_TP0 pid=7) {level} 04-02 15:35:20 [{file}.py:51] {line}\n" for line in text.split("\n"))


PUT = log("yuanrong_backend", "Failed to put 4 keys out of 4. type=RuntimeError, error=no device")
GET = log("yuanrong_backend", "Failed to get 4 keys out of 4. type=RuntimeError, error=no link")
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

    def create_snapshot(self, now):
        worker = view("worker", checks={"acts": FAILING} if self.fault == "worker" else {})
        found = snapshot(worker, *self.components.values(), now=now)
        return replace(found, cluster=replace(found.cluster, nodes={})) if self.fault == "peer" else found


def build_rank(log_file, is_decode):
    connector = "MooncakeConnectorV1" if is_decode else "AscendStoreConnector"
    argv = "vllm", "--kv-transfer-config", json.dumps({"kv_connector": connector})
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
    "it works despite errors": (PUT, ALWAYS, [30], "", None),
    "it has worked": (GET, ALWAYS[1:], [0], "", None),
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
    status = {"components": {RANK: {"unproven": [feature]}, "of an earlier version": {}}}
    ranks = verify_features.add_logged_errors(
        [RankReport(RANK, "ok", "ok", external_cache="ok")], [lambda: status], 0
    )
    assert VerificationReport(tuple(ranks)).passed is passes
    assert (ranks[0].external_cache == "ok") is passes
