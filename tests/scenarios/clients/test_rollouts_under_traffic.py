"""An operator rolls out good and bad changes to two replicas behind the relay, while clients use them."""

import json
import os
import random
import signal

import pytest

from tests.scenarios.clients.serving_node import serving
from tests.support.chat_traffic import TOOL_FLAGS, TOOLS, ChatTraffic, build_chat
from tests.support.cluster_file import REMOVED
from tests.support.false_alarms import HEALTHY_S
from tests.support.revisions import apply_changes, change_file, run_command
from tests.support.routed_node import running, two_replicas
from tests.support.shared_stack import shared_stack
from tests.support.steady_client import SteadyClient
from tests.support.terminal import TerminalCommand
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.timeout(400 + 3 * HEALTHY_S)]
GROUPS = ("blue", "green")
TOKEN_S = 0.01
FULL_WATCH = "--traffic-timeout=1m"
HEALTHY_WATCH = ("--traffic-check=all", f"--traffic-timeout={HEALTHY_S or 10:.0f}s")
NEW_MAX_LENGTH = 4096


@shared_stack
def node():
    group = {"model": "tiny", "args": {"fake-token-time": TOKEN_S, **TOOL_FLAGS}}
    with serving(dict.fromkeys(GROUPS, group)) as started:
        yield started


def in_both(args):
    return {f"groups.{name}.args.{flag}": value for name in GROUPS for flag, value in args.items()}


def get_targets(node):
    return [target for target in node.status()["config"]["targets"] if target["name"] in GROUPS]


def use_tools_sometimes(number):
    return build_chat(number, tools=TOOLS) if number % 5 == 0 else build_chat(number)


def wait_for_requests(node, traffic, count=20):
    node.wait_for_state()
    goal = traffic.statuses.total() + count
    node.wait("requests", lambda: traffic.statuses.total() >= goal)


@pytest.mark.usefixtures("unused_stack")
def test_an_idle_cluster_is_not_watched(node):
    output = apply_changes(node, in_both({"seed": 1}), "--rollout", FULL_WATCH)
    assert "blue: nothing was compared: it got no requests" in output
    assert "watching" not in output


def test_dropped_tool_flags_are_rolled_back_unless_that_is_intended(node):
    old, new = get_targets(node)[0]["revision"], node.status()["config"]["revision"] + 1
    with ChatTraffic(node.url, use_tools_sometimes) as traffic:
        wait_for_requests(node, traffic)
        output = apply_changes(node, in_both(dict.fromkeys(TOOL_FLAGS, REMOVED)), "--rollout", FULL_WATCH, code=1)
        wait_for_requests(node, traffic)
    assert set(traffic.statuses) == {200}
    assert "that green completes, with status 400: tool calls need --enable-auto-tool-choice" in output
    assert f"--traffic-check off; blue rolls back to revision {old} automatically" in output
    blue, green = get_targets(node)
    assert (blue["revision"], green["revision"], blue["returned"]["from"]) == (old, old, new)
    assert "--traffic-check off" in node.cli("status").stdout
    assert f"skipping blue: revision {new} failed" in run_command(node, "rollout")

    with ChatTraffic(node.url, use_tools_sometimes) as traffic:
        wait_for_requests(node, traffic)
        assert "compared" not in run_command(node, "rollout", "blue", "--traffic-check", "off")
        assert [target["revision"] for target in get_targets(node)] == [new, old]
        # It is as if the first command had been interrupted before its check.
        assert f"blue rolls back to revision {old}" in run_command(node, "rollout", "green", FULL_WATCH, code=1)
        wait_for_requests(node, traffic)
    assert set(traffic.statuses) == {200}
    apply_changes(node, in_both(TOOL_FLAGS))


def test_a_slowdown_is_confirmed_by_the_operator_and_rolls_back_only_with_all(node):
    old = get_targets(node)[0]["revision"]
    change_file(node, in_both({"fake-token-time": 15 * TOKEN_S}))
    run_command(node, "apply")
    command = [
        node.program,
        "rollout",
        "--traffic-timeout=35s",
        "--config",
        node.config,
        "--node",
        node.name,
    ]
    with ChatTraffic(node.url) as traffic:
        wait_for_requests(node, traffic)
        with TerminalCommand(command) as terminal:
            terminal.expect("Continue?")
            terminal.type("y\n")
            terminal.expect("Continue despite this warning?")
            terminal.type("n\n")
            assert terminal.wait() == 1
            print(output := terminal.read())
        assert "warning: blue has slow tokens (TPOT)" in output
        assert f"to roll back: yrnode apply --revision {old} --rollout" in output
        assert [target["pending"] for target in get_targets(node)] == [False, True]
        output = run_command(node, "rollout", "--traffic-check=all", code=1)
        assert "has slow tokens (TPOT)" in output
        assert f"blue rolls back to revision {old}" in output
        wait_for_requests(node, traffic)
    assert set(traffic.statuses) == {200}
    apply_changes(node, in_both({"fake-token-time": TOKEN_S}))


@pytest.mark.usefixtures("ruined_stack")
def test_cold_caches_and_a_lower_limit_stop_no_rollout(node):
    """At one request a second, the traffic check lasts for `YRNODE_TEST_HEALTHY_S`."""
    generator = random.Random(1)
    conversations = {}

    def continue_conversation(number):
        """About a third of the conversations exceed the new limit."""
        place = generator.randrange(12)
        if len(conversations.get(place, ())) in (0, 12):
            words = generator.randrange(NEW_MAX_LENGTH * 3 // 2)
            conversations[place] = [{"role": "user", "content": f"{number} " + "word " * words}]
        conversations[place].append({"role": "user", "content": f"turn {number}"})
        return build_chat(number, messages=list(conversations[place]), max_tokens=generator.randrange(8, 40))

    apply_changes(node, in_both({"max-model-len": NEW_MAX_LENGTH}))
    with ChatTraffic(node.url, continue_conversation, per_s=1 if HEALTHY_S else 10) as traffic:
        wait_for_requests(node, traffic)
        done = node.cli("rollout", *HEALTHY_WATCH, "--yes", "-o", "json", timeout=180 + 2 * HEALTHY_S)
    assert done.returncode == 0, done.stderr
    assert not any(target["pending"] for target in get_targets(node))
    assert node.status()["problems"] == []
    first, last = json.loads(done.stdout)["traffic"]
    assert [(each["group"], each["warnings"]) for each in (first, last)] == [("blue", []), ("green", [])]
    assert first["requests"] > 0
    assert "as planned, it rejects those above its new max-model-len" in first["summary"]


def test_no_request_is_lost_without_the_daemon_or_in_a_rollout():
    with running(two_replicas(kind="relay")) as node:
        node.wait_members(blue="in", green="in")
        pids = node.pids()
        with SteadyClient(node.router) as client:
            node.wait("requests", lambda: client.completed > 10)
            node.kill()
            os.kill(pids["rank/blue/0"], signal.SIGKILL)
            completed = client.completed
            wait_until(lambda: client.completed > completed + 10, 60)
            node.start()
            node.wait("its restart", lambda: node.pids().get("rank/blue/0") not in (pids["rank/blue/0"], None))
            node.wait_members(blue="in", green="in")
            apply_changes(node, {"router.groups": ["blue"]})
            assert "OUTAGE" not in run_command(node, "rollout", "router")
            node.wait_members(blue="in")
        client.assert_nothing_lost()
        assert node.pids()["router"] == pids["router"]
        counted = f'yrnode_relay_requests_total{{node="n0",outcome="answered"}} {client.sent}.0'
        node.wait("the count, without test requests", lambda: counted in node.get("/metrics")[1])
        assert json.loads(node.get("/availability")[1])["relays"]["n0"]["lost"] == 0

        run_command(node, "restart", "router")
        node.wait("a new router", lambda: node.pids()["router"] not in (pids["router"], None))
        node.wait_ready()
        assert "completion through the router: ok" in node.cli("verify").stdout
