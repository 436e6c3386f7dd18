"""Rollouts of two replicas behind the relay, with clients. The tests share one stack."""

import json
import random

import pytest

from tests.support.chat_traffic import TOOL_FLAGS, TOOLS, ChatTraffic, build_chat
from tests.support.cluster_file import REMOVED
from tests.support.false_alarms import HEALTHY_S
from tests.support.relayed_node import relayed
from tests.support.revisions import apply_changes, change_file, run_command
from tests.support.terminal import TerminalCommand

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.timeout(400 + 3 * HEALTHY_S)]
GROUPS = ("blue", "green")
TOKEN_S = 0.01
FULL_WATCH = "--traffic-timeout=1m"
HEALTHY_WATCH = ("--traffic-check=all", f"--traffic-timeout={HEALTHY_S or 10:.0f}s")


@pytest.fixture(scope="module")
def node():
    group = {"model": "tiny", "args": {"fake-token-time": TOKEN_S, **TOOL_FLAGS}}
    with relayed(dict.fromkeys(GROUPS, group)) as started:
        started.wait_for_state()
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
    command = [node.program, "rollout", "--traffic-timeout=35s", "--config", node.config, "--node", node.name]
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


def roll_out_healthy_change(node, args, build_body):
    """Return the result of the traffic check. At one request a second, it lasts for `YRNODE_TEST_HEALTHY_S`."""
    change_file(node, in_both(args))
    run_command(node, "apply")
    with ChatTraffic(node.url, build_body, per_s=1 if HEALTHY_S else 10) as traffic:
        wait_for_requests(node, traffic)
        done = node.cli("rollout", *HEALTHY_WATCH, "--yes", "-o", "json", timeout=180 + 2 * HEALTHY_S)
    assert done.returncode == 0, done.stderr
    assert not any(target["pending"] for target in get_targets(node))
    assert node.status()["problems"] == []
    result, last = json.loads(done.stdout)["traffic"]
    print(result, last)
    assert (last["group"], last["warnings"]) == ("green", [])
    assert (result["group"], result["warnings"]) == ("blue", [])
    assert result["requests"] > 0
    return result


def test_cold_caches_stop_no_rollout(node):
    generator = random.Random(1)
    conversations = {}

    def continue_conversation(number):
        place = generator.randrange(12)
        if len(conversations.get(place, ())) in (0, 12):
            conversations[place] = [{"role": "user", "content": f"{number} " + "word " * generator.randrange(8000)}]
        conversations[place].append({"role": "user", "content": f"turn {number}"})
        return build_chat(number, messages=list(conversations[place]), max_tokens=generator.randrange(8, 40))

    assert roll_out_healthy_change(node, {"seed": 2}, continue_conversation)["summary"].endswith("no difference")


def test_a_lower_limit_stops_no_rollout(node):
    def send_long_prompts_too(number):
        content = f"{number} " + "word " * (3000 if number % 2 else 10)
        return build_chat(number, messages=[{"role": "user", "content": content}])

    result = roll_out_healthy_change(node, {"max-model-len": 2048}, send_long_prompts_too)
    assert "as planned, it rejects those above its new max-model-len" in result["summary"]
