"""`yrnode probe` is right where the probes of the deployment guides are wrong.

One node with a router, a prefill rank and two decode ranks."""

from __future__ import annotations

import json
import os
import signal
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode, manage
from tests.support.rank_client import core
from tests.support.routed_node import FAKE_PROXY, Node
from tests.support.waiting import scale

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.programs.vllm.checks.engine_progress.IDLE_SAMPLE_PERIOD_S": 2.0}),
]
LAST = "rank/d/1"
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def create_file() -> ClusterFile:
    port = free_everywhere(1, 4)
    # Without experts, ranks do not wait for each other, so that one frozen rank does not affect the others.
    keys = {"args": {"reasoning-parser": "glm45", "fake-dense": True}, "env": {"FAKE_VLLM_VERSION": "0.18.0"}}
    groups = {
        "p": fake_group({"n0": 1}, port, cache=True, **keys),
        "d": fake_group({"n0": 2}, port + 1, cache=True, devices={"n0": [1, 2]}, **keys),
    }
    router = {"node": "n0", "script": FAKE_PROXY, "port": port + 3, "prefill": "p", "decode": "d"}
    checks = {"rank.canary": {"period": "2s", "timeout": "4s"}}
    return cluster_file(1, cache=True, groups=groups, router=router, checks=checks)


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with manage(Node(create_file(), "n0"), ready=True) as found:
        found.wait("three backends", lambda: list(found.members().values()) == ["in"] * 3, 30)
        yield found


def guides_probe(node: Node) -> dict[str, object]:
    """The request of vllm_probe.py, through the router."""
    body = {"model": "demo", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{node.router}/v1/chat/completions", json.dumps(body).encode(), headers)
    with _OPEN(request, timeout=scale(10)) as answer:
        assert answer.status == 200
        return dict(json.load(answer)["choices"][0]["message"])


def probe(node: RunningNode, what: str) -> tuple[int, str]:
    done = node.cli("probe", what)
    return done.returncode, done.stdout.strip()


def test_an_answer_without_content_counts(node: Node) -> None:
    assert not guides_probe(node)["content"], "the guides' script calls this a failure"
    assert probe(node, "ready") == (0, "ready")
    assert probe(node, "live") == (0, "live")
    done = node.cli("verify", "-o", "json", timeout=90)
    found = json.loads(done.stdout)
    assert (done.returncode, found["router"], found["completion"]) == (0, "ok", True)
    assert found["hit_rates"]["external"] > 0


def test_cache_statistics_are_published(node: Node) -> None:
    verified = json.loads(node.cli("verify", "-o", "json", timeout=90).stdout)["ranks"]

    def read_counts() -> dict[str, object]:
        # The counters of an idle rank are read rarely. Until then they may have only the requests of its checks.
        ranks = json.loads(node.get("/cache")[1])["ranks"]
        totals = {name: rank["tokens"]["total"] for name, rank in ranks.items()}
        has_hits = all(totals[name]["external_hits"] >= rank["external_hits"] for name, rank in verified.items())
        return ranks if has_hits and all(total["local_queries"] for total in totals.values()) else {}

    found = node.wait("the hits of verify", read_counts)
    assert list(found) == ["rank/d/0", LAST, "rank/p/0"]
    done = node.cli("cache", "--window", "5m", "-o", "json")
    rows = json.loads(done.stdout)["ranks"]
    assert done.returncode == 0
    assert all(0 <= row["eff_total"] <= 1 for row in rows.values())
    assert sum(row["tokens"]["total"]["external_hits"] for row in rows.values()) > 0
    assert 'yrnode_cache_tokens_total{cache="external",component="rank/d/1"' in node.get("/metrics")[1]


def test_a_frozen_rank_makes_the_node_unready_and_not_dead(node: Node) -> None:
    os.kill(core(node, LAST), signal.SIGSTOP)
    guides_probe(node)
    _, line = node.wait("the frozen rank", lambda: (p := probe(node, "ready"))[0] and p, 60)
    assert "rank/d/" in line

    def healed() -> bool:
        assert probe(node, "live") == (0, "live"), "a node that heals itself must not be restarted"
        return probe(node, "ready")[0] == 0

    node.wait("the healed rank", healed, 120)
    assert [e["target"] for e in node.events() if e["type"] == "group-restarting" and e["generation"] > 1] == ["d"]
