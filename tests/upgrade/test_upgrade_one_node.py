"""An upgrade from the last release keeps what runs and what is stored."""

from __future__ import annotations

import os
import re
import signal
import urllib.error
import urllib.request

import pytest

from tests.support.cluster_file import STORE, cluster_file, fake_group, free_everywhere
from tests.support.rank_client import ask, url
from tests.support.releases import build_checkout
from tests.support.revisions import apply_changes, apply_edit, read_command_line, run_command
from tests.support.routed_node import FAKE_PROXY, routed_file
from tests.support.steady_client import SteadyClient
from tests.support.vllm import read_external_hits
from tests.upgrade.upgraded_node import list_lost_events, list_pending, start_old_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]

RANK = "rank/p/0"
KEY = "the-key-of-the-ranks"
PAUSE_REASON = "paused-before-the-upgrade"
PROMPT_WORDS = 2000
"""Far more than the checks of a rank send."""
PROMPT = " ".join(f"word{number}" for number in range(PROMPT_WORDS))


def build_prefill_and_decode():
    first = free_everywhere(1, 9)
    prefill = fake_group({"n0": 1}, first + 4, role="producer", peer="d", args={"block-size": 32})
    prefill["kv_connector"] = {**STORE, "mooncake": {"kv_port": first + 6}}
    decode = fake_group({"n0": 1}, first + 5, role="consumer", peer="p", devices={"n0": [1]})
    decode["kv_connector"] = {**STORE, "mooncake": {"kv_port": first + 7}}
    router = {"node": "n0", "script": FAKE_PROXY, "port": first + 8, "prefill": "p", "decode": "d"}
    router["relay"] = True
    return cluster_file(1, cache=True, first=first, groups={"p": prefill, "d": decode}, router=router)


def read_identities(node):
    components = node.status()["components"].items()
    return {name: (c["pid"], c["instance"], c["generation"]) for name, c in components if c["pid"]}


def read_revisions(node):
    """Return the texts of the first and the current one."""
    numbers = 1, node.status()["config"]["revision"]
    return [node.cli("config", "show", str(number)).stdout for number in numbers]


def wait_for_restart(node, rank, pid, since):
    """Return the types of the rank's events after the number `since`."""
    node.wait("restart", lambda: (c := node.component(rank))["state"] == "ready" and c["pid"] != pid, 180)
    node.wait_ready()
    types = {event["type"] for event in node.events() if event["seq"] > since and event["target"] == rank}
    # The events of checks and of the router depend on timing.
    return {name for name in types if not re.search("check|backend|deregist", name)}


def kill_rank(node, rank):
    """Return its pid, and the number of the last event before."""
    pid = node.pids()[rank]
    since = node.events()[-1]["seq"]
    os.kill(pid, signal.SIGKILL)
    return pid, since


def count_external_hits(node, rank):
    """Send the prompt, and return how many tokens the rank has found in the external cache since its start."""
    ask(url(node, rank), 60, key=KEY, prompt=PROMPT)
    return read_external_hits(url(node, rank))


def run_new_commands(node):
    """The new package is installed before the daemon is replaced."""
    old_program, node.program = node.program, build_checkout() / "yrnode"
    for command in ("status", "cache", "incidents", "starts", "apply --dry-run", "rollout --dry-run"):
        run_command(node, *command.split())
    node.program = old_program


def test_a_stack_with_relay_key_and_cache_keeps_its_processes_and_its_cache(tmp_path):
    (tmp_path / "key.sh").write_text(f"export VLLM_API_KEY={KEY}\n")
    file = routed_file({"p": {}}, {"kind": "relay", "groups": ["p"]}, cache=True)
    with start_old_cluster(file.changed({"env_from": [tmp_path / "key.sh"]})) as cluster:
        node = cluster["n0"]
        # Now the targets have different revisions.
        apply_changes(node, {"groups.p.args.max-num-seqs": 16}, "--rollout", "--traffic-timeout=1s")
        node.wait_members(p="in")
        assert count_external_hits(node, RANK) < PROMPT_WORDS / 2
        run_new_commands(node)
        identities = read_identities(node)
        assert identities.keys() == {"etcd", "worker", RANK, "router"}

        with SteadyClient(node.router, key=KEY) as client:
            node.wait("requests", lambda: client.completed > 5)
            node.upgrade(signal.SIGKILL)
            node.wait_ready()
            assert list_pending(node) == []
            assert "no change" in run_command(node, "apply", "--rollout")
            run_command(node, "rollout")
        client.assert_nothing_lost()
        assert read_identities(node) == identities
        assert node.status()["config"]["revision"] == 2
        with pytest.raises(urllib.error.HTTPError, match="401"):
            ask(node.router, 60)

        wait_for_restart(node, RANK, *kill_rank(node, RANK))
        # The new process has no block in its own cache.
        assert count_external_hits(node, RANK) > 0.9 * PROMPT_WORDS
        apply_edit(node, "\nnodes:", "\nnodes: # edited")
        assert list_pending(node) == []
        assert [name for name, found in read_identities(node).items() if found != identities[name]] == [RANK]


def test_prefill_and_decode_keep_their_events_requests_and_pending_change():
    spare = fake_group({"n0": 1}, free_everywhere(1), devices={"n0": [7]})
    with start_old_cluster(build_prefill_and_decode().changed({"groups.spare": spare})) as cluster:
        node = cluster["n0"]
        node.wait_members(p="in", d="in")
        assert count_external_hits(node, RANK) < PROMPT_WORDS / 2
        old_event_types = wait_for_restart(node, RANK, *kill_rank(node, RANK))
        node.wait("end of the incident", lambda: not node.status()["incidents"])
        run_command(node, "stop", "spare")
        node.wait("stop", lambda: node.component("rank/spare/0")["state"] == "stopped")
        apply_changes(node, {"groups.p.args.max-num-seqs": 24})
        run_command(node, "pause", "p", "--reason", PAUSE_REASON)
        node.wait_members(p="in", d="in")
        revisions = read_revisions(node)
        events = node.events()
        identities = read_identities(node)

        with SteadyClient(node.router) as client:
            node.wait("requests", lambda: client.completed > 5)
            node.upgrade()
            node.wait_ready()
            assert read_revisions(node) == revisions
            assert "max-num-seqs: 24" in revisions[1]
        client.assert_nothing_lost()
        assert list_lost_events(events, node) == []
        assert PAUSE_REASON in node.cli("status").stdout
        assert read_identities(node) == identities
        assert node.component("rank/spare/0")["state"] == "stopped"
        assert "no change" in run_command(node, "apply")
        assert list_pending(node) == ["p"]

        pid, since = kill_rank(node, RANK)
        node.wait("the exit", lambda: any(problem["component"] == RANK for problem in node.status()["problems"]))
        assert "stopping" not in {event["type"] for event in node.events() if event["seq"] > since}
        run_command(node, "resume", "p")
        assert wait_for_restart(node, RANK, pid, since) >= old_event_types
        assert "--max-num-seqs 24" not in read_command_line(node.pids()[RANK])
        assert count_external_hits(node, RANK) > 0.9 * PROMPT_WORDS
        assert read_identities(node)["worker"] == identities["worker"]
        assert node.stop() == 0
        assert not node.left()
