"""Decode ranks die of an ordinary prompt, and so are tested through prefill. Each stage has its own node."""

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.scenarios.ranks.observations import (
    QUICK_RESTARTS,
    expect_restart,
    get_generation,
    wait_for_closed_incident,
)
from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, cluster_file, fake_group, free_everywhere
from tests.support.rank_client import check, core
from tests.support.revisions import apply_changes, run_command, wait_for_target
from tests.support.routed_node import FAKE_PROXY
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale_timeout

WINDOWS = {
    "yrnode.programs.vllm.checks.canary.FIRST_CANARY_TIMEOUT_S": 3,
    "yrnode.programs.vllm.checks.canary.MAX_RETRY_DELAY_S": 3,
    "yrnode.policy.ranks.stuck_starts.SHOWN_AFTER_S": 3,
    "yrnode.policy.ranks.stuck_starts.STUCK_AFTER_S": 10,
    "yrnode.explain.incidents.group_incident.OVERDUE_MARGIN_S": 3,
}
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.windows(WINDOWS)]
DECODE = "rank/dec/0"


def create_file(faults, checks):
    """The group pre on n0, and dec on n1."""
    common = {"port": free_everywhere(2), "kv_connector": {"mooncake": {}}}
    args = {"fake-decode-only": True, "fake-faults": faults, "shutdown-timeout": 1}
    groups = {
        "pre": fake_group({"n0": 1}, role="producer", peer="dec", **common),
        "dec": fake_group({"n1": 1}, role="consumer", peer="pre", args=args, **common),
    }
    return cluster_file(2, groups=groups, checks=checks, restarts=QUICK_RESTARTS)


@shared_stack
def nodes(faults):
    """Decode has a head with two engines. There is no router."""
    file = create_file(faults, {"rank.canary": {"period": "1s", "timeout": scale_timeout(3)}})
    with cluster(file.changed({"groups.dec.ranks.n1": 2, "groups.dec.mode": "headless"}), 2) as nodes:
        yield nodes


def wait_for_canary(nodes):
    nodes.wait("a test of decode", lambda: check(nodes["n1"], "canary", DECODE)[0] == "ok")


def test_decode_survives_its_tests_and_restarts_when_it_is_frozen(nodes):
    decode, pids = nodes["n1"], nodes.pids()
    wait_for_canary(nodes)
    verified = decode.cli("verify")
    assert (verified.returncode, nodes.pids()) == (0, pids), verified
    with expect_restart(decode, "dec"):
        os.kill(core(decode, DECODE), signal.SIGSTOP)
    assert "frozen" in decode.get_restart_cause("dec")


def test_decode_starts_without_prefill_and_is_tested_when_that_returns(nodes):
    decode, generation = nodes["n1"], nodes.get_running_generation("dec")
    run_command(decode, "stop", "pre")
    run_command(decode, "restart", "dec")
    decode.wait(
        "a start", lambda: (rank := decode.component(DECODE))["generation"] > generation and rank["state"] == "ready"
    )
    decode.wait("its report", lambda: "no prefill rank is ready" in check(decode, "canary", DECODE)[1])
    run_command(decode, "start", "pre")
    wait_for_canary(nodes)
    assert nodes.get_running_generation("dec") == generation + 1


def test_a_rollout_with_a_stuck_transfer_returns_with_the_error_of_the_peer_on_another_node(nodes, faults, tmp_path):
    node, seen = nodes["n0"], set()
    name = f"dec/{get_generation(nodes['n1'], 'dec') + 1}"
    wait_for_target(node, "dec", good=1)
    nodes.wait("a measured start", lambda: nodes["n1"].status()["groups"]["dec"].get("typical_start_s"))

    def has_ended():
        status = node.status()
        seen.update((item["kind"], item.get("node")) for item in status["problems"] + status["incidents"])
        with (nodes.dir / "n0/log/rank-pre-0.log").open("a") as log:
            log.write("ERROR 05-02 10:11:12 [connector.py:412] no route to the decode rank\n")
        return rollout.done()

    for engine in range(2):
        (tmp_path / f"{engine}.transfer").write_text("lasting hang")
    with ThreadPoolExecutor() as pool:
        rollout = pool.submit(apply_changes, node, {"groups.dec.args.fake-faults": tmp_path}, "--rollout", code=1)
        nodes.wait("the end of the rollout", has_ended, 180)
    expected = r"check canary keeps failing .* on n0 logs: .*no route.* rolls back to revision 1"
    assert re.search(expected, rollout.result())
    assert {("start-stuck", "n1"), ("logged-error", "n0"), ("slow-recovery", None)} <= seen
    assert wait_for_closed_incident(node, name)["kind"] == "start-failed"
    assert json.loads(node.get("/incidents")[1])[0]["name"] == name
    apply_changes(node, {"groups.dec.args.fake-faults": faults})


def create_routed_file(faults, canary_mode):
    """With a router on n0. An escalation prevents another one for an hour, so each has a cluster of its own."""
    checks = {
        "router.completion": {"period": "1s", "timeout": scale_timeout(2)},
        # A rank reports the success of a client for ten of these periods, and no step is taken meanwhile.
        "rank.progress": {"period": "500ms"},
        "rank.canary": {"mode": canary_mode},
        **NO_PROBES,
    }
    router = {"node": "n0", "script": FAKE_PROXY, "port": free_everywhere(2), "prefill": "pre", "decode": "dec"}
    changes = {"router": router, "bin.python": "python", "router.args.fake-hang-file": faults / "router"}
    return create_file(faults, checks).changed(changes)


def wait_until_tested(nodes):
    nodes.wait_ready(180)
    saved = nodes["n0"].home / "remedies.json"
    nodes.wait("an answer", lambda: saved.exists() and check(nodes["n0"], "completion", "router")[0] == "ok", 120)


def list_steps(node):
    return [event["message"].partition("; ")[2] for event in node.find_events("remedy-started")]


def get_service(node):
    return node.status().get("service", {})


def test_a_router_that_passes_nothing_on_is_the_only_one_to_restart(tmp_path):
    with cluster(create_routed_file(tmp_path, canary_mode="act"), 2) as nodes:
        wait_until_tested(nodes)
        first, ranks = nodes["n0"], nodes.pids("rank")
        (tmp_path / "router").touch()
        nodes.wait("a cure", lambda: first.find_events("remedy-helped"), 240)
        nodes.wait("the headline", lambda: get_service(nodes["n1"]).get("state") == "serving", 120)
        assert list_steps(first) == ["step 1 is a restart of router"]
        assert nodes.pids("rank") == ranks

        # A new daemon still has the escalation, and so leaves the second failure to the operator.
        first.kill()
        first.start()
        wait_until_tested(nodes)
        (tmp_path / "router").touch()
        text = "requests through the router fail; remedies were tried less than an hour ago"
        nodes.wait("a problem", lambda: text in [p["text"] for p in nodes["n1"].status()["problems"]], 120)
        nodes.wait("the headline", lambda: get_service(nodes["n1"]).get("state") == "not-serving", 120)
        assert list_steps(first) == ["step 1 is a restart of router"]


def test_decode_on_another_node_restarts_if_it_fails_all_transfers_of_a_new_prefill(tmp_path):
    with cluster(create_routed_file(tmp_path, canary_mode="off"), 2) as nodes:
        wait_until_tested(nodes)
        first = nodes["n0"]
        (tmp_path / "0.transfer").write_text("stale")
        assert first.cli("restart", "pre", "--yes", timeout=180).returncode in (0, 1)
        nodes.wait("a cure", lambda: first.find_events("remedy-helped"), 240)
        nodes.wait("the end", lambda: get_service(first).get("state") == "serving", 120)
        assert list_steps(first)[-1].endswith("a restart of dec")
        assert (nodes.get_running_generation("pre"), nodes.get_running_generation("dec")) == (2, 2)
