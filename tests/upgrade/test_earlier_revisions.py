"""A running cluster keeps the meaning of the revisions that an earlier release has stored."""

import os
import shutil
import signal

import psutil
import pytest

from tests.support.cluster import cluster as run_cluster
from tests.support.cluster_file import REMOVED, cluster_file, free_everywhere
from tests.support.revisions import get_target, run_command
from tests.support.waiting import scale
from tests.upgrade.upgraded_node import list_pending
from yrnode.model.revision import FIRST_READING, Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]

OFF = "--no-enable-prefix-caching"


def list_nodes_without_caching(cluster):
    return [name[:2] for name, pid in cluster.pids("rank").items() if OFF in psutil.Process(pid).cmdline()]


def wait_for_other_ranks(cluster, pids):
    def has_restarted():
        found = cluster.pids("rank")
        return found.keys() == pids.keys() and not {*found.values()} & {*pids.values()} and cluster.is_serving()

    cluster.wait("other ranks", has_restarted, 240)


def replace_daemon(node):
    pids = node.pids()
    node.process.send_signal(signal.SIGUSR1)
    node.process.wait(scale(60))
    node.start()
    node.wait_for_etcd()
    assert node.pids() == pids


def list_notices(node):
    return [notice["kind"] for notice in node.status()["config"]["notices"]]


def test_a_revision_keeps_its_reading_its_open_entry_and_its_old_key():
    port = free_everywhere(2, 8)
    router = {"node": "n1", "port": port + 7, "kind": "relay", "groups": ["serve"]}
    file = cluster_file(2, first=port, args={"enable-prefix-caching": False}, router=router)
    text = str(file)
    with_old_key = str(file.changed({"router.groups": REMOVED, "router.group": "serve"}))
    stored = [Revision(at, each, reading=FIRST_READING) for at, each in enumerate((with_old_key, text), 1)]
    with run_cluster(file, 2, start=False) as cluster:
        first, second = cluster["n0"], cluster["n1"]
        for node in (first, second):
            files = RevisionFiles(node.home)
            for revision in stored:
                files.save_text(revision)
            files.save_state(SavedRevisions(stored[-1].id, file=str(node.config), node=node.name))
        cluster.start()
        cluster.wait_ready(240)
        assert "no change" in run_command(first, "apply", "--rollout")
        assert OFF not in first.cli("render").stdout

        # A node with an empty disk reads its file in today's way, but then follows the cluster.
        ranks = cluster.pids("rank")
        second.stop()
        shutil.rmtree(second.home)
        second.start()
        wait_for_other_ranks(cluster, ranks)
        assert list_nodes_without_caching(cluster) == []
        assert "no change" in run_command(second, "apply")
        assert (list_pending(second), "open-entry" in list_notices(second)) == ([], True)

        # In UTF-16, the file still has to count as the applied one.
        first.config.write_text(text + "# 注释\n", encoding="utf-16")
        assert "args.no-enable-prefix-caching" in run_command(first, "apply")
        assert get_target(first, "serve")["pending"]
        assert "differs from the current" not in first.cli("render").stderr
        ranks = cluster.pids("rank")
        os.kill(ranks["n0 rank/serve/0"], signal.SIGKILL)
        wait_for_other_ranks(cluster, ranks)
        assert list_nodes_without_caching(cluster) == []
        run_command(first, "rollout", "serve")
        cluster.wait("service", cluster.is_serving, 240)
        assert list_nodes_without_caching(cluster) == ["n0", "n1"]

        first.config.write_text(with_old_key)
        assert "group: serve" in first.cli("config", "show", "1").stdout
        run_command(first, "apply", "--revision", "1", "--rollout")
        cluster.wait("service", cluster.is_serving, 240)
        assert list_nodes_without_caching(cluster) == []
        replace_daemon(first)
        assert list_pending(first) == []
        done = first.cli("status")
        assert ("SERVING" in done.stdout, "it is now router.groups" in done.stderr) == (True, True)
        assert "it is now router.groups" in run_command(first, "apply", code=2)
