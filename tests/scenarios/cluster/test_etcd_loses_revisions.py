"""etcd and the nodes lose revisions. The group runs on n1, and etcd on n0."""

from __future__ import annotations

import base64
import json
import shutil

import pytest

from tests.support import etcd_nodes
from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.etcd import encoded, post
from tests.support.etcd_restore import copy_store, put_back
from tests.support.keys import etcd_url
from tests.support.revisions import get_target, read_command_line, run_command

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.policy.cluster.cluster_sync.RESTORE_PERIOD_S": 4.0}),
]


def test_revisions_survive_lost_data() -> None:
    with changing_cluster(2, {"n1": 1}) as c:
        c.start()
        c.wait_for_target(good=1)
        copy_store(c["n0"], c.dir / "backup")
        c.change({SEQS: 12})
        c.apply("--rollout")
        c.change({SEQS: 13})
        c.apply()
        pids = c.pids("rank")
        for step in (
            restore_older_copy,
            lose_the_only_node_with_a_revision,
            start_empty_node_first_with_old_file,
            empty_etcd,
        ):
            c.run_steps(step)
            c.wait_for_config(revision=3)
            c.wait_for_target(revision=2, pending=True, good=1)
            c.wait("texts", lambda: list_stored_numbers(c) >= {1, 2, 3})
            assert c.pids("rank") == pids
        c.run_steps(empty_node_gets_the_running_text)


def list_stored_numbers(c: ChangingCluster) -> set[int]:
    found = post(
        etcd_url(c["n0"]), "kv/range", {"key": encoded("/yrnode/_config/"), "range_end": encoded("/yrnode/_config0")}
    )
    values = (json.loads(base64.b64decode(kv["value"])) for kv in found.get("kvs", ()))
    return {value["number"] for value in values if "number" in value}


def replace_disk(c: ChangingCluster, name: str) -> None:
    c.power_off(name)
    shutil.rmtree(c.dir / name)


def count_restorations(c: ChangingCluster, found: str) -> int:
    events = (event for node in c.list_running() for event in node.events())
    return sum(f"revision 3 is current; etcd had {found}" in event["message"] for event in events)


def restore_older_copy(c: ChangingCluster) -> None:
    put_back(c["n0"], c.dir / "backup")
    c.wait("event", lambda: count_restorations(c, "revision 1"))


def lose_the_only_node_with_a_revision(c: ChangingCluster) -> None:
    c["n1"].kill()
    c.change({SEQS: 14})
    assert "revision 4 is current, accepted by 1 of 2" in c.apply()
    replace_disk(c, "n0")
    c.start()
    c.wait_for_config(revision=3)
    c.wait_for_event("n1", "revision 3 is current; etcd had")
    assert "13 -> 14" in c.apply("--dry-run")


def start_empty_node_first_with_old_file(c: ChangingCluster) -> None:
    c["n1"].kill()
    replace_disk(c, "n0")
    c.write_file("n0", {SEQS: 4})
    c["n0"].start()
    c.wait_for_config(revision=1)
    c["n1"].start()
    c.wait_for_event("n0", "revision 3 replaces revision 1")
    c.wait("texts", lambda: list_stored_numbers(c) >= {1, 2, 3})
    assert "13 -> 8" in run_command(c["n0"], "apply", "--revision", "1", "--dry-run")


def empty_etcd(c: ChangingCluster) -> None:
    before = count_restorations(c, "none")
    run_command(c["n0"], "stop", "etcd")
    c.wait("etcd stopped", lambda: c["n0"].component("etcd")["state"] == "stopped")
    etcd_nodes.delete_data(c["n0"])
    run_command(c["n0"], "start", "etcd")
    c.wait("event", lambda: count_restorations(c, "none") > before)


def empty_node_gets_the_running_text(c: ChangingCluster) -> None:
    replace_disk(c, "n1")
    c["n1"].start()
    c.wait("rank", lambda: c["n1"].component("rank/serve/0").get("state") == "ready", 120)
    c.wait_for_target(revision=2, pending=True)
    c.wait("check", lambda: get_target(c["n1"], "serve")["flags"])
    assert "n1" not in get_config(c["n1"])["unapplied_files"]
    assert "--max-num-seqs 12" in read_command_line(c["n1"].pids()["rank/serve/0"])
