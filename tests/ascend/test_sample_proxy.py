"""A real prefill rank and a real decode rank behind the sample proxy and its relay. The tests share one stack."""

import json
import os
import re
import signal

import pytest

from tests.ascend.reciting import CASES, PROVEN, RECITING_ENV
from tests.support import counting_client, netns, recited
from tests.support.ascend_cluster import (
    MODEL,
    RANK_PORT,
    READY_S,
    ROUTER,
    build_prefill_decode_file,
    print_logs,
    running,
)
from tests.support.rank_client import check, url
from tests.support.revisions import apply_changes
from tests.support.waiting import repeat_for
from yrnode.programs.etcd.certificate_authority import issue_certificates

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
DECODE = "rank/decode/0"
DECODE_URL = f"http://{netns.address(1)}:{RANK_PORT}"
FREQUENT_CHECKS = {f"rank.{name}": {"period": "2s"} for name in ("generate", "answers", "speed", "template")}


@pytest.fixture(scope="module")
def stack(lab, tmp_path_factory):
    """The worker of decode raises an exception if it has to compute a prompt."""
    faults = tmp_path_factory.mktemp("faults")
    (faults / "prompt").write_text("raise")
    # Only with certificates does a node read the traffic of another.
    authority = tmp_path_factory.mktemp("tls") / "ca"
    issue_certificates(authority, {"all": [netns.address(0), netns.address(1)]})
    # The cache worker shows that the machine of decode is up while its daemon is away.
    file = build_prefill_decode_file(lab, cache=True, env=RECITING_ENV | {"ASCEND_LAB_FAULTS": str(faults)})
    parsers = {f"groups.{name}.args.{flag}": on for name in file["groups"] for flag, on in recited.PARSERS.items()}
    with running(file.changed({"router.relay": True, "etcd.tls": authority / "all", **parsers}), 2) as cluster:
        yield cluster
        # The failure of a test does not reach a fixture.
        print_logs(cluster)


@pytest.fixture
def cluster(stack):
    stack.wait("SERVING", lambda: get_service(stack["n0"])["state"] == "serving", READY_S)
    stack.wait("a test", lambda: check(stack["n0"], "completion", "router")[0] == "ok", 120)
    return stack


def get_service(node):
    return node.status()["service"]


def count_answers(node):
    metrics = node.request(f"{DECODE_URL}/metrics")[1]
    return sum(map(float, re.findall(r'(?m)^vllm:request_success_total\{.*"length".*\} (\S+)', metrics)))


@pytest.mark.one_release
def test_a_request_through_prefill_and_decode_counts_once(cluster):
    with cluster["n0"].namespace.entered():
        traffic = counting_client.compare_with_client(cluster["n0"])
    rates = [figures["requests_per_s"] for figures in traffic["groups"].values()]
    assert rates == pytest.approx([traffic["total"]["requests_per_s"]] * 2, rel=0.1)


@pytest.mark.releases("0.26.0rc1", "0.35.0rc1")
async def test_a_cut_stream_continues_through_prefill_and_decode(cluster):
    """test_resumed_streams.py cuts the same streams after each of their events."""
    generation = cluster.get_running_generation("decode")
    cluster.wait("the proof", lambda: check(cluster["n1"], "resume", DECODE)[1] == PROVEN)
    with cluster["n0"].namespace.entered():
        assert await recited.list_unequal_answers(url(cluster["n0"], "router"), CASES, 12, step=6) == []
    assert cluster.get_running_generation("decode") == generation


@pytest.mark.one_release
def test_a_dead_decode_is_named_and_is_the_only_one_to_restart(cluster):
    """Meanwhile the proxy answers 200 with an empty body."""
    first, second = cluster["n0"], cluster["n1"]
    others = {name: first.pids()[name] for name in ("router", "rank/prefill/0")}

    # While its daemon is away, nothing takes the dead rank out of the proxy.
    pid = second.pids()[DECODE]
    second.kill()
    try:
        os.killpg(os.getpgid(pid), signal.SIGKILL)
        first.wait("the headline", lambda: get_service(first)["state"] == "not-serving", 120)
        first.wait("the name", lambda: "decode" in get_service(first)["parts"], 120)
    finally:
        second.start()
    cluster.wait("an answer", lambda: first.chat(ROUTER) == "aaaa", READY_S)
    cluster.wait("the headline", lambda: get_service(first)["state"] == "serving", 120)
    assert {name: first.pids()[name] for name in others} == others
    assert not first.find_events("remedy-started")


@pytest.mark.one_release
def test_no_prompt_reaches_decode(cluster):
    """It comes last, because it does not wait for the end of the restart that its control causes."""
    decode, pids = cluster["n1"], cluster.pids()
    generation, answers = cluster.get_running_generation("decode"), count_answers(decode)
    apply_changes(cluster["n0"], {"checks": FREQUENT_CHECKS})
    # Each check has its turn on the idle rank, and `answers` has one for each of its six kinds of probe.
    for _ in repeat_for(20):
        assert cluster.pids() == pids
    assert check(decode, "canary", DECODE)[0] == "ok"
    assert count_answers(decode) > answers + 1
    for node in cluster.nodes.values():
        verified = node.cli("verify", "-o", "json")
        assert verified.returncode == 0, verified
        assert [rank["completion"] for rank in json.loads(verified.stdout)["ranks"].values()] == ["ok"]
    assert cluster["n0"].chat(ROUTER) == "aaaa"
    assert cluster.pids() == pids

    # The fault was on all the time.
    decode.request(f"{DECODE_URL}/v1/completions", {"model": MODEL, "prompt": "an ordinary prompt", "max_tokens": 1})
    cluster.wait("a restart", lambda: generation + 1 in cluster.list_restarts("decode"), 120)
