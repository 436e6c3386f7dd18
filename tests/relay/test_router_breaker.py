"""Behind a relay, the circuit breaker of vllm-router is off, so one client's bad requests block no other client."""

import asyncio
from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import FAKE, relayed
from tests.support.routed_node import VLLM_ROUTER
from yrnode.api.config_status import build_config_status
from yrnode.fake_vllm.completions import ERROR_MARK
from yrnode.model.lifecycle import ComponentState
from yrnode.policy.revisions.report import build_revision_report

FLAG = "--disable-circuit-breaker"
RESTART = ["yrnode restart router"]
REQUEST = {"model": "tiny", "prompt": "an ordinary prompt", "max_tokens": 10}
BAD_REQUESTS = [{**REQUEST, "prompt": f"{ERROR_MARK} {number}"} for number in range(24)]
REPLICAS = {"blue": FAKE, "green": FAKE}


@pytest.mark.parametrize(
    ("settings", "had_flag", "has_flag"),
    [
        ({}, False, True),
        ({"router.kind": "ascend-proxy", "router.script": "/proxy.py"}, False, False),
        ({"router.args.disable-circuit-breaker": True}, True, True),
        ({"router.args.disable-circuit-breaker": False}, False, False),
        ({"router.args.cb-failure-threshold": 100}, False, False),
        ({"router.args.cb_timeout_duration_secs": 5}, False, False),
    ],
)
def test_the_breaker_is_off_behind_a_relay_unless_the_file_configures_it(settings, had_flag, has_flag):
    spec = TwoRevisions({}, settings).state.components["router"].spec
    assert spec.argv.count(FLAG) == has_flag
    assert spec.select_command("0.3.0").argv.count(FLAG) == had_flag


def list_advised_commands(two):
    notices = build_config_status(two.create_snapshot())["notices"]
    return [(n["commands"], n["remote_commands"]) for n in notices if n["kind"] == "router-breaker"]


def test_the_status_names_each_running_router_of_an_earlier_version():
    two = TwoRevisions({})
    assert list_advised_commands(two) == []
    two.change("router", has_earlier_command=True)
    assert list_advised_commands(two) == [(RESTART, {})]
    report = build_revision_report(two.create_snapshot())
    two.change("router", state=ComponentState.STOPPED)
    assert list_advised_commands(two) == []

    nodes = two.state.cluster.nodes
    other = replace(nodes["b"], health=replace(nodes["b"].health, revisions=report))
    two.state.cluster = replace(two.state.cluster, nodes={**nodes, "b": other})
    assert list_advised_commands(two) == [([], {"b": RESTART})]


@pytest.fixture(scope="module")
def node():
    with relayed(REPLICAS, {"kind": "vllm-router", "args": {"policy": "round_robin"}}) as node:
        node.wait_for_state()
        yield node


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
async def test_bad_requests_get_their_errors_and_restart_nothing(node):
    """Each replica gets both kinds of request. The next test has replicas that get only bad ones."""
    url, pids = node.url, node.pids()
    async with open_client() as http:
        whole = await read_stream(http, url, REQUEST)
        assert not whole.error
        bad = asyncio.gather(*(read_stream(http, url, body) for body in BAD_REQUESTS))
        while not bad.done():
            assert await read_stream(http, url, REQUEST) == whole
            assert node.status()["service"]["state"] == "serving"
            assert node.pids() == pids
    assert [ERROR_MARK in answer.error["message"] for answer in bad.result()] == [True] * len(BAD_REQUESTS)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
async def test_bad_requests_alone_make_no_replica_unhealthy(node):
    async with open_client() as http:
        answers = await asyncio.gather(*(read_stream(http, node.url, body) for body in BAD_REQUESTS))
    assert all(answer.error for answer in answers)
    assert node.find_events("unhealthy") == []
