"""etcd is restored from an older backup while all components are running."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.support.etcd import encoded, post
from tests.support.etcd_restore import copy_store, put_back
from tests.support.keys import etcd_url, record_key, stored
from tests.support.node import cluster_text, yrnode
from tests.support.revisions import wait_for_target

pytestmark = pytest.mark.long


def test_an_older_backup_stops_no_rank_and_the_record_is_restored(tmp_path: Path) -> None:
    with yrnode(cluster_text(), ready=True) as node:
        copy = tmp_path / "copy.db"
        copy_store(node, copy)
        for n in (2, 3):
            assert node.cli("restart", "serve", "--yes").returncode == 0
            node.wait(
                "the next generation",
                lambda n=n: (s := node.status())["ready"] and s["groups"]["serve"]["generation"] == n,
            )
        assert node.cli("stop", "serve", "--yes").returncode == 0
        assert node.cli("start", "serve", "--yes").returncode == 0
        node.wait("serving", lambda: node.status()["ready"])
        newest = stored(node, "serve")
        assert (newest["generation"], newest["state"]) == (node.status()["groups"]["serve"]["generation"], "running")
        before, began = node.pids(), time.monotonic()
        put_back(node, copy)
        node.wait(
            "record restored",
            lambda: node.component("etcd")["state"] == "ready" and stored(node, "serve") == newest,
            40,
        )
        print(f"\netcd restored: the record is back after {time.monotonic() - began:.1f} s")
        # the datasystem's keys are older too, so the workers may restart, but no rank does
        node.wait("ready", lambda: node.status()["ready"], 90)
        after = node.pids()
        assert [after[f"rank/serve/{i}"] for i in (0, 1)] == [before[f"rank/serve/{i}"] for i in (0, 1)]
        assert node.status()["groups"]["serve"]["generation"] == newest["generation"]
        node.wait_for_event("serve", "group-record-restored")
        (event,) = (e for e in node.events() if (e["type"], e["target"]) == ("group-record-restored", "serve"))
        assert "generation 1" in event["detail"]
        (loss,) = node.wait("the report", lambda: node.find_events("etcd-data-lost"))
        assert "revision" in loss["detail"]
        # A ready worker serves no keys for some seconds while it registers again.
        node.wait("cache hits", lambda: node.cli("verify").returncode == 0)


@pytest.mark.parametrize("lost", ["record", "phase"])
def test_a_deleted_key_is_written_again_and_nothing_restarts(lost: str) -> None:
    with yrnode(cluster_text(ranks=1), ready=True) as node:
        # The last writes of the record and the phase follow the readiness.
        wait_for_target(node, "serve", good=1, progress="ready")
        before, record = node.pids(), stored(node, "serve")
        key = record_key(node, "serve")
        if lost == "phase":
            key = key.removesuffix("record") + "phases/n0"
        post(etcd_url(node), "kv/deleterange", {"key": encoded(key)})

        def exists() -> bool:
            return bool(post(etcd_url(node), "kv/range", {"key": encoded(key)}).get("kvs"))

        node.wait("the key again", exists, 20)
        assert stored(node, "serve") == record
        assert node.pids() == before
        assert node.status()["groups"]["serve"]["phases"] == {"n0": "ready"}
