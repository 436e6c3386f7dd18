"""The sample proxy runs behind a key on the node of the prefill rank, and the decode rank on another node."""

import pytest

from tests.relay.test_guarded_node import LISTING, post, write_key
from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, fake_group, free_everywhere
from tests.support.rank_client import ask
from tests.support.revisions import run_command
from tests.support.routed_node import PROXY, PYTHON, D, P
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
KEY = "the-key"


@shared_stack
def pair(tmp_path_factory):
    first = free_everywhere(2, 8)
    groups = {
        "p": fake_group({"n0": 1}, first + 5),
        "d": fake_group({"n1": 1}, first + 6, args={"fake-token-time": 0.05}),
    }
    router = {"node": "n0", "script": PROXY, "port": first + 7, "prefill": "p", "decode": "d"}
    file = cluster_file(2, first=first, groups=groups, router=router)
    with cluster(file.changed({"bin.python": PYTHON, **write_key(tmp_path_factory.mktemp("key"), KEY)}), 2) as pair:
        yield pair


def get_members(pair):
    """By rank: the present and the desired state."""
    router = pair["n0"].status().get("router") or {"backends": []}
    return {member["rank"]: (member["state"], member["desired"]) for member in router["backends"]}


def wait_for_both(pair):
    pair.wait("both in", lambda: get_members(pair) == dict.fromkeys((P, D), ("in", "present")), 100)


def assert_serves(pair):
    assert ask(pair["n0"].status()["router"]["url"], scale(20), key=KEY)["usage"]["completion_tokens"] == 4


def test_another_node_removes_its_rank_through_the_guard(pair):
    other = pair["n1"]
    wait_for_both(pair)
    assert "d" not in pair["n0"].status()["groups"]
    assert other.status()["router"] is None
    assert_serves(pair)
    assert post(pair["n0"].status()["router"]["url"], *LISTING, KEY) == 403
    before = len(other.events())
    run_command(other, "restart", "d")
    pair.wait("out", lambda: get_members(pair)[D][0] == "out")
    wait_for_both(pair)
    events = other.events()[before:]
    assert [event["target"] for event in events if event["type"] == "rank-deregistered"] == [D]
    assert [event for event in events if event["type"] == "deregistration-failed"] == []
    assert_serves(pair)


def test_a_rank_stays_in_the_router_without_its_daemon_but_not_without_its_node(pair):
    wait_for_both(pair)
    pair["n1"].kill()
    pair.wait("unknown", lambda: get_members(pair)[D] == ("in", "unchanged"))
    assert_serves(pair)
    pair["n1"].kill_everything()
    pair.wait("out", lambda: get_members(pair)[D] == ("out", "absent"))
    removals = [event for event in pair["n0"].find_events("backend-removed") if event["target"] == D]
    assert "n1" in removals[-1]["message"]
    pair["n1"].start()
    wait_for_both(pair)


def test_the_other_node_is_drained(pair):
    wait_for_both(pair)
    run_command(pair["n1"], "drain")
    assert get_members(pair)[D] == ("out", "absent")
    assert pair["n0"].component(P)["state"] == "ready"
    assert P in run_command(pair["n0"], "drain", "--dry-run")
    run_command(pair["n1"], "start", "n1")
    wait_for_both(pair)
