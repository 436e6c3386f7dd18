"""Rollouts of two groups behind a router, and of the router itself."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.scenarios.clients.blue_green import GROUPS, BlueGreen, in_both_groups
from tests.support.cluster_file import REMOVED, fake_group
from tests.support.node import RunningNode
from tests.support.rank_client import ask
from tests.support.revisions import (
    apply_changes,
    get_target,
    read_command_line,
    read_file,
    run_command,
    wait_for_target,
)
from tests.support.routed_node import list_proxy_servers
from tests.support.waiting import scale

WRONG_FLAG = {"args.max-num-seqs": REMOVED, "args.max-num-seqz": 66}
pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("quick_commands")]


@pytest.fixture(scope="module")
def nodes() -> Iterator[BlueGreen]:
    """Each test leaves no rollout pending."""
    with closing(BlueGreen()) as found:
        found.start_serving()
        yield found
        assert not any("Traceback" in node.output.read_text() for node in found.nodes.values())


def check_interrupted_rollout(nodes: BlueGreen) -> None:
    """Blue also gets another port. The second command completes the whole rollout."""
    router = nodes.pids("router")
    generations = [nodes.get_running_generation(group) + 1 for group in GROUPS]
    apply_changes(nodes["n1"], {"groups.blue.port": nodes.spare_port, **in_both_groups({"args.max-num-seqs": 66})})
    preview = run_command(nodes["n1"], "rollout", "--dry-run")
    assert "green will serve meanwhile" in preview
    assert "OUTAGE" not in preview
    with ExitStack() as stack:
        with nodes.keep_blue_busy():
            with nodes.begin_rollout("n0"):
                nodes.wait_routed("green")
            second = stack.enter_context(nodes.begin_rollout("n1"))
            assert any("waiting until blue has restarted" in line for line in second.stdout or ())
        output = second.communicate(timeout=scale(180))[0]
        assert second.returncode == 0, output
    assert nodes.read_flag("blue") == nodes.read_flag("green") == {66}
    assert [nodes.get_running_generation(group) for group in GROUPS] == generations
    nodes.wait_routed(*GROUPS)
    assert nodes.list_backends()["rank/blue/0"].endswith(f":{nodes.spare_port}")
    assert nodes.pids("router") == router


def check_failed_rollout(nodes: BlueGreen) -> None:
    node, green = nodes["n0"], nodes.pids("rank/green")
    revision = get_target(node, "blue")["revision"]
    with restoring_file(node):
        apply_changes(node, in_both_groups(WRONG_FLAG))
        assert f"blue rolls back to revision {revision} " in run_command(node, "rollout", "--force", code=1)
        wait_for_target(node, "blue", revision=revision, progress="ready")
        nodes.wait_routed(*GROUPS)
        assert nodes.list_backends()["rank/blue/0"].endswith(f":{nodes.spare_port}")
        assert "skipping green too" in run_command(node, "rollout", "--force")
        assert nodes.pids("rank/green") == green


@contextmanager
def restoring_file(node: RunningNode) -> Iterator[None]:
    text = node.config.read_text()
    try:
        yield
    finally:
        node.config.write_text(text)
        run_command(node, "apply")


@pytest.mark.long
def test_no_request_is_lost_in_a_whole_an_interrupted_and_a_failed_rollout(nodes: BlueGreen) -> None:
    for check in (check_interrupted_rollout, check_failed_rollout):
        with nodes.expect_no_outage():
            check(nodes)


@pytest.mark.long
def test_a_rollout_is_withdrawn_if_the_other_group_dies_during_the_drain(nodes: BlueGreen) -> None:
    blue, flag = nodes.pids("rank/blue"), nodes.read_flag("blue")
    generation = nodes.get_running_generation("blue")
    with restoring_file(nodes["n0"]):
        apply_changes(nodes["n0"], in_both_groups({"args.max-num-seqs": 65}))
        with nodes.keep_blue_busy(), nodes.begin_rollout("n1") as command:
            nodes.wait_routed("green")
            os.kill(nodes["n1"].pids()["rank/green/0"], signal.SIGKILL)
            output = command.communicate(timeout=scale(120))[0]
            assert command.returncode == 1, output
            assert "withdrawn" in output
            nodes.wait_routed(*GROUPS)
        assert nodes.pids("rank/blue") == blue

        os.kill(blue["n0 rank/blue/0"], signal.SIGKILL)
        nodes.wait("restart", lambda: nodes.get_generations("blue") == {(generation + 1, "running")})
        wait_for_target(nodes["n0"], "blue", progress="ready")
        assert nodes.read_flag("blue") == nodes.read_flag("green") == flag
        assert get_target(nodes["n0"], "blue")["pending"]
    nodes.wait_routed(*GROUPS)


@pytest.mark.long
def test_the_router_returns_rolls_out_moves_and_is_removed_and_added(nodes: BlueGreen) -> None:
    n0, n1, ranks = nodes["n0"], nodes["n1"], nodes.pids("rank")

    def wait_for_router(node: int, *groups: str) -> int:
        nodes.wait("a single router", lambda: list(nodes.pids("router")) == [f"n{node} router"])
        nodes.wait_routed(*groups, node=f"n{node}")
        servers = {url.removeprefix("http://") for url in nodes.list_backends(f"n{node}").values()}
        nodes.wait(f"only {servers}", lambda: list_proxy_servers(nodes[f"n{node}"]) == servers)
        assert ask(nodes.get_router_url(node), 30)["usage"]["completion_tokens"]
        return nodes[f"n{node}"].pids()["router"]

    revision = get_target(n1, "router")["revision"]
    apply_changes(n1, {"router.args.wrong-flag": 5})
    assert f"rolls back to revision {revision} " in run_command(n1, "rollout", "router", code=1)
    wait_for_target(n1, "router", revision=revision, progress="ready")
    wait_for_router(0, *GROUPS)

    correction = {"router.args.wrong-flag": REMOVED, "router.args.max-waiting-retries": 5}
    # The relay in front keeps running, and holds the requests.
    relay = n0.pids()["relay"]
    with nodes.expect_no_outage():
        assert "no request is affected" in apply_changes(n1, correction, "--rollout")
    pid = wait_for_router(0, *GROUPS)
    assert "--max-waiting-retries 5" in read_command_line(pid)
    assert n0.pids()["relay"] == relay

    apply_changes(n1, {"groups.red": fake_group({"n1": 1}, nodes.red_port, devices={"n1": [2]})})
    wait_for_target(n1, "red", progress="ready")
    with nodes.expect_no_outage():
        assert "OUTAGE" not in apply_changes(n1, {"router.groups": ["green", "red"]}, "--rollout")
        nodes.wait_routed("green", "red")
    # The proxy lists a removed server until it is idle.
    assert wait_for_router(0, "green", "red") == pid

    router_on_n0 = read_file(n0)["router"]
    apply_changes(n0, {"router.node": "n1"}, "--rollout")
    pid = wait_for_router(1, "green", "red")

    apply_changes(n0, {"router": REMOVED})
    assert nodes.pids("router") == {"n1 router": pid}
    run_command(n0, "rollout", "router")
    nodes.wait("end of the router", lambda: not nodes.pids("router") and not os.path.exists(f"/proc/{pid}"))

    apply_changes(n1, {"router": router_on_n0}, "--rollout")
    wait_for_router(0, "green", "red")
    assert nodes.pids("rank").items() > ranks.items()
