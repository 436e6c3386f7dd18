"""An upgrade under load keeps what runs, what is stored, and what programs rely on."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import urllib.request

import pytest

from tests.support.cluster_file import STORE, cluster_file, fake_group, free_everywhere
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url
from tests.support.node import BIN
from tests.support.rank_client import ask, url
from tests.support.releases import (
    FORMAT_2,
    LAST_RELEASE,
    VERSION_0_2_0,
    VERSION_0_3_0,
    VERSION_0_4_0,
    VERSION_0_5_0,
    VERSIONS,
)
from tests.support.revisions import apply_changes, apply_edit, get_target, read_command_line, run_command
from tests.support.routed_node import FAKE_PROXY
from tests.support.steady_client import SteadyClient
from tests.support.waiting import repeat_for, scale
from tests.upgrade.upgraded_node import list_lost_events, start_old_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]

RANK = "rank/p/0"
PAUSE_REASON = "paused-before-the-upgrade"
ROUTES = ("/livez", "/readyz", "/status", "/cache", "/events", "/logs?name=etcd", "/incidents", "/starts")
COMMANDS = (
    *("status", "cache", "render --all", "probe live", "probe ready", "incidents", "starts", "config history"),
    *("config diff", "stop p --yes --dry-run", "apply --dry-run", "rollout --dry-run"),
)
FIRST_MODULE = "vllm_ascend.distributed.mooncake_connector"
EDITS = {
    FORMAT_2: (
        # Today, this change would also restart the cache.
        {"groups.p.args.block-size": 16},
        # These are the defaults of 750b868, and no longer those of today.
        {f"groups.{name}.kv_connector.mooncake.module_path": FIRST_MODULE for name in ("p", "d")},
        {"bin.python": "python3"},
    ),
    # 750b868 reads this otherwise.
    VERSION_0_2_0: ({"groups.p.args.enable-chunked-prefill": "no"},),
    VERSION_0_3_0: ({"groups.p.args.max-num-seqs": 16},),
    VERSION_0_4_0: ({"groups.p.args.max-num-seqs": 16},),
    VERSION_0_5_0: ({"groups.p.args.max-num-seqs": 16},),
    LAST_RELEASE: ({"groups.p.args.max-num-seqs": 16},),
}
"""They restart only `p`."""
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
    return cluster_file(1, cache=True, first=first, groups={"p": prefill, "d": decode}, router=router)


def list_lost_keys(old, new, path):
    """Keys that are gone or have another type. Null and empty values depend on the state, and hide what is below."""
    if old is None or new is None:
        return []
    if path.endswith(".values"):
        # These fill the placeholders of a text, so they depend on which notice or advice is shown at that moment.
        return []
    if path.endswith(".versions.nodes"):
        # Its keys are the versions that run.
        return list_lost_keys([*old.values()], [*new.values()], path + ".*")
    if isinstance(old, dict) and isinstance(new, dict):
        lost = [f"{path}.{key}" for key in old.keys() - new.keys()]
        return lost + [
            k for key in old.keys() & new.keys() for k in list_lost_keys(old[key], new[key], f"{path}.{key}")
        ]
    if isinstance(old, list) and isinstance(new, list):
        return list_lost_keys(merge_items(old), merge_items(new), f"{path}[]")
    kinds = {float if type(value) is int else type(value) for value in (old, new)}
    return [] if len(kinds) == 1 else [f"{path} has another type"]


def merge_items(items):
    if items and all(isinstance(item, dict) for item in items):
        return {key: merge_items([i[key] for i in items if i.get(key) is not None]) for item in items for key in item}
    return items[0] if items else None


def read_answers(node):
    """Return the codes of routes and commands, and their answers together with the metrics and the keys in etcd."""
    answers = {route: node.get(route) for route in ROUTES}
    answers |= zip(COMMANDS, node.run_queries(f"{command} -o json" for command in COMMANDS), strict=True)
    values = {name: json.loads(body) for name, (_, body) in answers.items()}
    values["metrics"] = dict.fromkeys(re.findall(r"^# TYPE (.*)", node.get("/metrics")[1], re.MULTILINE))
    stored = post(etcd_url(node), "kv/range", {"key": encoded("/yrnode/"), "range_end": encoded("/yrnode0")})
    values["etcd"] = {base64.b64decode(kv["key"]).decode(): None for kv in stored["kvs"]}
    return {name: code for name, (code, _) in answers.items()}, values


def read_identities(node):
    return {name: (c["pid"], c["instance"], c["generation"]) for name, c in node.status()["components"].items()}


def read_revisions(node):
    """Return the texts of the first and the current one."""
    numbers = 1, node.status()["config"]["revision"]
    return [text for _, text in node.run_queries(f"config show {number}" for number in numbers)]


def list_pending(node):
    return [target["name"] for target in node.status()["config"]["targets"] if target["pending"]]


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
    ask(url(node, rank), 60, prompt=PROMPT)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url(node, rank)}/metrics") as page:
        return float(
            re.search(r"^vllm:external_prefix_cache_hits_total\S* (.*)", page.read().decode(), re.MULTILINE)[1]
        )


def use_old_release(node, release):
    """Roll out the edits, store the prompt, and run the commands of this version against the old daemon."""
    for changes in EDITS[release]:
        apply_changes(node, changes, "--rollout")
    node.wait_ready()
    node.wait_members(p="in", d="in")
    assert [get_target(node, name)["revision"] for name in ("p", "d", "cache", "router")] == [2, 1, 1, 1]
    assert count_external_hits(node, RANK) < PROMPT_WORDS / 2
    # The new package is installed before the daemon is replaced.
    old_program, node.program = node.program, BIN / "yrnode"
    for command in ("status", "cache", "incidents", "starts", "apply --dry-run", "rollout --dry-run"):
        run_command(node, *command.split())
    node.program = old_program


@pytest.mark.parametrize("release", VERSIONS)
def test_an_upgrade_under_load(release):
    spare = fake_group({"n0": 1}, free_everywhere(1), devices={"n0": [7]})
    with start_old_cluster(build_prefill_and_decode().changed({"groups.spare": spare}), release=release) as cluster:
        node = cluster["n0"]
        use_old_release(node, release)
        old_event_types = wait_for_restart(node, RANK, *kill_rank(node, RANK))
        node.wait("end of the incident", lambda: not node.status()["incidents"])
        run_command(node, "stop", "spare")
        node.wait("stop", lambda: node.component("rank/spare/0")["state"] == "stopped")
        apply_changes(node, {"groups.p.args.max-num-seqs": 24})
        run_command(node, "pause", "p", "--reason", PAUSE_REASON)
        node.wait_members(p="in", d="in")
        old_codes, old_values = read_answers(node)
        revisions = read_revisions(node)
        events = node.events()
        identities = read_identities(node)

        with SteadyClient(node.router) as client:
            node.wait("requests", lambda: client.completed > 5)
            node.upgrade()
            node.wait_ready()
            old_checks = old_values["/status"]["node_checks"].keys()
            node.wait("the checks of the node", lambda: node.status()["node_checks"].keys() >= old_checks)
            # Parts of an answer exist only after the first result of a check.
            for _ in repeat_for(scale(40)):
                codes, values = read_answers(node)
                if codes == old_codes and not list_lost_keys(old_values, values, ""):
                    break
            assert read_revisions(node) == revisions
            assert "max-num-seqs: 24" in revisions[1]
        client.assert_nothing_lost()
        assert codes == old_codes
        assert list_lost_keys(old_values, values, "") == []
        assert list_lost_events(events, node) == []
        assert PAUSE_REASON in node.cli("status").stdout
        assert {n: i for n, i in read_identities(node).items() if i[0]} == {
            n: i for n, i in identities.items() if i[0]
        }
        assert node.component("rank/spare/0")["state"] == "stopped"
        assert "no change" in run_command(node, "apply")
        assert list_pending(node) == ["p"]

        pid, since = kill_rank(node, RANK)
        node.wait("the exit", lambda: any(problem["component"] == RANK for problem in node.status()["problems"]))
        assert "stopping" not in {event["type"] for event in node.events() if event["seq"] > since}
        run_command(node, "resume", "p")
        assert wait_for_restart(node, RANK, pid, since) >= old_event_types
        assert "--max-num-seqs 24" not in read_command_line(node.pids()[RANK])
        # The new process has no block in its own cache.
        assert count_external_hits(node, RANK) > 0.9 * PROMPT_WORDS
        assert read_identities(node)["worker"] == identities["worker"]

        # A new revision is compared as by this version, for which the module is a setting like any other.
        apply_edit(node, "groups:", "groups: # edited")
        assert [get_target(node, name)["pending"] for name in ("d", "cache")] == [release == FORMAT_2, False]
        assert node.stop() == 0
        assert not node.left()


@pytest.mark.parametrize("release", [LAST_RELEASE])
def test_a_rollout_of_the_unchanged_file_restarts_nothing_and_keeps_the_cache(release):
    with start_old_cluster(build_prefill_and_decode(), release=release) as cluster:
        node = cluster["n0"]
        use_old_release(node, release)
        identities = read_identities(node)

        with SteadyClient(node.router) as client:
            node.wait("requests", lambda: client.completed > 5)
            node.upgrade(signal.SIGKILL)
            node.wait_ready()
            run_command(node, "apply", "--rollout")
            run_command(node, "rollout")
        client.assert_nothing_lost()
        assert read_identities(node) == identities
        assert node.status()["config"]["revision"] == 1 + len(EDITS[release])

        wait_for_restart(node, RANK, *kill_rank(node, RANK))
        assert count_external_hits(node, RANK) > 0.9 * PROMPT_WORDS
        assert read_identities(node)["worker"] == identities["worker"]

        apply_edit(node, "groups:", "groups: # edited")
        assert [change["key"] for change in get_target(node, "p")["changes"]] == ["router.relay"]
        assert not get_target(node, "cache")["pending"]
