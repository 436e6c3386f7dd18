"""Blocks whose size no flag shows, and a connector that yrnode does not know, with a real worker."""

import json
import os
import signal

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.ports import allocate_ports
from tests.support.rank_client import Watched, check
from tests.support.revisions import apply_changes
from tests.support.waiting import scale_timeout
from yrnode.process import process_table

pytestmark = pytest.mark.long

BLOCK = 2048
ARGS = {"fake-block-size": BLOCK, "speculative-config": {"method": "mtp"}, "shutdown-timeout": 1}
PAIR, REPLICA, OTHER = ("rank/serve/0", "rank/serve/1"), "rank/replica/0", "rank/other/0"
PREFILL, DECODE = "rank/p/0", "rank/d/0"
UNKNOWN = "not tested, because the connector MooncakeConnectorV9 is unknown"
CHECKS = {"rank.cache": {"period": "300ms", "timeout": scale_timeout(3)}, "rank.answers": {"period": "200ms"}}


def build_role(role, peer):
    connector = {"mooncake": {"connector": "MooncakeConnectorV9", "kv_port": allocate_ports(32)}}
    return {"model": "pd", "role": role, "peer": peer, "args": {"fake-decode-only": True}, "kv_connector": connector}


def build_cluster():
    """`other` has the store too, but cannot share blocks."""
    file = node_file(cache=True, args=ARGS, checks=CHECKS)
    serve = file["groups"]["serve"]
    groups = {
        "replica": serve,
        "other": serve | {"model": "another"},
        "p": build_role("producer", "d"),
        "d": build_role("consumer", "p"),
    }
    for device, (name, keys) in enumerate(groups.items(), len(PAIR)):
        file["groups"][name] = keys | {"ranks": {"n0": 1}, "devices": {"n0": [device]}, "port": allocate_ports(1)}
    return file


@pytest.fixture(scope="module")
def node():
    with yrnode(build_cluster(), ready=True) as node:
        yield node


@pytest.fixture
def quiet_node(node):
    """The prompts of such frequent checks raise the counters from which `verify` proves its hits."""
    apply_changes(node, {"checks": {name: {"mode": "off"} for name in CHECKS}})
    yield node
    apply_changes(node, {"checks": CHECKS})


def verify(node):
    done = node.cli("verify", "-o", "json", timeout=180)
    return done.returncode, json.loads(done.stdout)


def test_the_checks_find_the_length_that_has_a_hit(node):
    def has_hits(name):
        answers = check(node, "answers", name)[1]
        return (
            f" {BLOCK} tokens from the" in check(node, "cache", name)[1]
            and "shared-cache" in answers
            and "not tested" not in answers
        )

    with Watched(node) as watched:
        node.wait("hits", lambda: all(map(has_hits, PAIR)), 120)
    assert not watched.failed


def test_verify_has_real_hits_and_names_what_it_has_not_tested(quiet_node):
    code, report = verify(quiet_node)
    ranks = report["ranks"]
    assert (code, report["external_cache_tested"]) == (0, True)
    for name in (*PAIR, REPLICA):
        assert (ranks[name]["external_cache"], ranks[name]["external_hits"] >= BLOCK) == ("ok", True)
    assert ranks[OTHER]["external_cache"].startswith("not tested, because it needs two working ranks")
    assert [name for name, rank in ranks.items() if rank["not_tested"] == UNKNOWN] == [PREFILL, DECODE]
    assert quiet_node.component(DECODE)["restarts"] == 0, "it dies of an ordinary prompt"


def test_check_and_status_name_the_unknown_connector(node):
    found = [c for c in json.loads(node.cli("check", "-o", "json").stdout)["checks"] if c["name"] == "connectors"]
    message = "not tested, so responses may be wrong: MooncakeConnectorV9 (groups p, d)"
    assert [(c["severity"], c["message"]) for c in found] == [("warning", message)]
    status = node.cli("status")
    assert (status.returncode, status.stdout.count(UNKNOWN)) == (0, 2)
    assert node.component(DECODE)["not_tested"] == UNKNOWN
    assert "MooncakeConnectorV9" in check(node, "canary", DECODE)[1]


def test_a_broken_link_fails_verify_and_the_check(node):
    leaders = [node.pids()[name] for name in (PAIR[1], REPLICA)]
    for process in process_table.list_processes():
        if process.session_id in leaders and "Worker" in process.comm:
            os.kill(process.pid, signal.SIGUSR2)
    node.wait("a report", lambda: "external cache hits time out" in check(node, "cache", PAIR[1])[1])
    done = node.cli("verify", timeout=180)
    assert done.returncode == 1
    assert done.stdout.endswith(f"FAILED: {PAIR[1]}, {REPLICA}\n")
    assert f"{PREFILL}, {DECODE}: {UNKNOWN}" in done.stdout
