"""Two real ranks of a model with experts, on two nodes, with balance scheduling. The tests share one stack."""

import contextlib
import json
import urllib.request

import pytest

from tests.support import netns
from tests.support.ascend_cluster import (
    MODEL,
    RANK_PORT,
    READY_S,
    build_cluster_file,
    build_group,
    print_logs,
    running,
)
from tests.support.node import open_url

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
STALL_S = 15
CHECKS = {"rank.progress": {"stall_timeout": f"{STALL_S}s"}, "rank.canary": {"timeout": "5s"}}
STEP_S = 0.1
BASES = [f"http://{netns.address(i)}:{RANK_PORT}" for i in range(2)]


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def cluster(lab, faults):
    # With the variable alone, the engines of 0.26 do not exchange their numbers of requests.
    args = {"max-num-seqs": 2, "additional-config": {"enable_balance_scheduling": True}}
    group = build_group(lab, {"n0": 1, "n1": 1}, model="moe", args=args | {"distributed-executor-backend": "mp"})
    env = {"VLLM_ASCEND_BALANCE_SCHEDULING": "1", "ASCEND_LAB_STEP_SECONDS": str(STEP_S), "ASCEND_LAB_FAULTS": faults}
    with running(build_cluster_file(lab, {"serve": group}, env=env, checks=CHECKS), 2) as started:
        yield started
        # The failure of a test does not reach a fixture.
        print_logs(started)


@contextlib.contextmanager
def start_answer(node, tokens):
    """Yield the stream of the first rank after its first token. The gauge of running requests counts canaries too."""
    body = {"model": MODEL, "prompt": "a", "max_tokens": tokens, "ignore_eos": True}
    data = json.dumps(body | {"stream": True, "stream_options": {"include_usage": True}}).encode()
    request = urllib.request.Request(f"{BASES[0]}/v1/completions", data, {"Content-Type": "application/json"})
    with node.namespace.entered():
        stream = open_url(request, timeout=READY_S)
    with stream:
        assert stream.readline().startswith(b"data: ")
        yield stream


def count_tokens(stream):
    *_, last_chunk, end = (line.removeprefix(b"data: ") for line in stream if line.strip())
    assert end.strip() == b"[DONE]"
    return json.loads(last_chunk)["usage"]["completion_tokens"]


def test_a_rank_that_balance_scheduling_starves_is_not_restarted(cluster):
    node, tokens = cluster["n0"], round(3 * STALL_S / STEP_S)
    with start_answer(node, tokens) as first, start_answer(node, tokens) as second:
        assert not node.chat(BASES[1], seconds=1.5 * STALL_S), "the other rank is starved"
        assert node.chat(BASES[1], seconds=READY_S)
        assert [count_tokens(first), count_tokens(second)] == [tokens] * 2
    assert not cluster.list_restarts("serve")
    assert not any(each.find_events("unhealthy") for each in cluster.nodes.values())


def test_the_rank_whose_worker_raises_is_the_culprit(cluster, faults):
    """It comes last, because it does not wait for the end of the restart."""
    (faults / "step.1").write_text("raise")
    cluster["n0"].chat(BASES[1])
    cluster.wait("a restart", lambda: cluster.list_restarts("serve"), READY_S)
    (faults / "step.1").unlink()
    cluster.wait("the next start", lambda: cluster.get_generations() == {(2, "running")}, READY_S)
    for node in cluster.nodes.values():
        (incident,) = json.loads(node.cli("incidents", "-o", "json").stdout)
        print(incident["cause"], incident["culprits"])
        (culprit,) = incident["culprits"]
        assert (culprit["component"], incident["certainty"]) == ("rank/serve/1", "certain")
        assert "injected fault at step" in culprit["detail"]
    assert "WorkerProc hit an exception" in (cluster.dir / "n1/log/rank-serve-1.log").read_text()
