"""A cluster from 0.6.0 keeps running without certificates, until `--secure` brings them."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.support.cache_keys import REJECTED, get_worker, read_key_variables, use_worker
from tests.support.cluster_file import DEFAULT_SECURITY, cluster_file
from tests.support.etcd import encoded, post
from tests.support.etcd_nodes import NODES, delete_data, has_all_members, url
from tests.support.node import RunningNode
from tests.support.revisions import apply_changes, read_file, run_command
from tests.upgrade.upgraded_node import list_pending, start_unsecured_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]


def is_secured(node):
    current = json.loads((node.home / "revisions.json").read_text())["current"]
    return json.loads((node.home / f"revisions/{current}.json").read_text()).get("is_secured", False)


def read_without_certificate(node):
    return post(url(node), "kv/range", {"key": encoded("/yrnode/")})


def wipe(node):
    node.kill_everything()
    shutil.rmtree(node.home)


def accept_lost_data(nodes):
    """The test has caused that, so `start_old_cluster` must not report it."""
    nodes.print_output()
    for node in nodes.nodes.values():
        assert "Traceback" not in node.output.read_text()
        node.output.write_text("")


def secure(nodes):
    for node in nodes.nodes.values():
        node.process.terminate()
    for node in nodes.nodes.values():
        assert node.stop() == 0
        run_command(node, "apply", "--local", "--secure")
    nodes.start()
    for node in nodes.nodes.values():
        node.wait_for_etcd()
    assert all(map(is_secured, nodes.nodes.values()))
    with pytest.raises(OSError, match=r"400|reset|closed"):
        read_without_certificate(nodes["n0"])


def test_it_recovers_and_grows_without_certificates_and_is_then_secured(monkeypatch):
    file = cluster_file(4).changed({**DEFAULT_SECURITY, "groups.serve.ranks": {"n1": 1}})
    later = {f"nodes.{name}": file["nodes"].pop(name) for name in ("n2", "n3")}
    with start_unsecured_cluster(file, 2) as nodes:
        first, second = nodes.nodes.values()
        first.upgrade()
        second.upgrade()
        rank = second.pids()
        assert list_pending(first) == []

        run_command(first, "stop", "etcd")
        delete_data(first)
        run_command(first, "start", "etcd")
        first.wait_for_etcd()
        wipe(first)
        monkeypatch.setenv("YRNODE_JOIN_WITHOUT_TLS", "1")
        first.start()
        first.wait("the revision", lambda: first.status().get("config", {}).get("waiting_for") == "")

        apply_changes(second, {**later, "spares": ["n3"]})
        for name in ("n2", "n3"):
            nodes.nodes[name] = RunningNode(read_file(first), name, nodes.dir)
            assert nodes[name].cli("check", "--quick").returncode != 2
            nodes[name].start()
            nodes[name].wait_for_etcd()
        monkeypatch.delenv("YRNODE_JOIN_WITHOUT_TLS")
        apply_changes(second, {"etcd.nodes": NODES})
        nodes.wait("three members", lambda: has_all_members(nodes), 120)
        assert second.pids().items() >= rank.items()
        assert not any(map(is_secured, nodes.nodes.values()))
        assert read_without_certificate(nodes["n2"])

        plan = run_command(first, "apply", "--local", "--secure", "--dry-run")
        assert "a stop of all nodes" in plan
        run_command(first, "certs", "--install")
        run_command(second, "pause", "serve", "--reason", "kept")
        secure(nodes)
        nodes.wait("three members", lambda: has_all_members(nodes), 120)
        assert list_pending(first) == []
        second.wait("the pause", lambda: "kept" in run_command(second, "etcdctl", "get", "--prefix", "/yrnode/"))
        run_command(second, "resume", "serve")
        second.wait_ready()
        run_command(second, "apply", "--revision", "3")
        assert is_secured(second)
        accept_lost_data(nodes)


def test_a_single_node_is_secured_with_its_data_and_its_cache(tmp_path):
    with start_unsecured_cluster(cluster_file(1, cache=True).changed(DEFAULT_SECURITY), 1) as nodes:
        node = nodes["n0"]
        node.upgrade()
        run_command(node, "etcdctl", "put", "/mine", "kept")
        assert "yrnode deploy --secure" in node.cli("check", "--quick").stdout
        assert "first run: systemctl stop yrnode" in run_command(node, "apply", "--local", "--secure", code=1)
        worker = get_worker(node)
        apply_changes(node, {"datasystem.shared_memory": "300MB"}, "--rollout")
        node.wait_ready()
        assert use_worker(worker, {}, tmp_path, "key", "value") == "value"
        secure(nodes)
        nodes.wait_ready()
        assert use_worker(worker, {}, tmp_path, "key", "value") == REJECTED
        assert use_worker(worker, read_key_variables(node.home), tmp_path, "key", "value") == "value"
        assert run_command(node, "etcdctl", "get", "/mine", "--print-value-only") == "kept\n"
        assert list_pending(node) == []
        assert "no change" in run_command(node, "apply", "--local", "--secure")
        run_command(node, "apply", "--revision", "1")
        assert is_secured(node)


@pytest.mark.parametrize("is_first", [False, True], ids=["beside the others", "before the others"])
def test_a_node_with_an_empty_disk_takes_the_mark_of_a_cluster_whose_file_does_not_show_it(is_first):
    with start_unsecured_cluster(cluster_file(2).changed({"groups.serve.ranks": {"n1": 1}}), 2) as nodes:
        first, second = nodes.nodes.values()
        first.upgrade()
        second.upgrade()
        if is_first:
            second.kill()
        wipe(first)
        first.start()
        first.wait("a revision", lambda: first.status().get("config", {}).get("waiting_for") == "")
        if is_first:
            first.wait("its own mark", lambda: is_secured(first))
            second.start()
        else:
            assert not is_secured(first)
        nodes.wait_ready()
        first.wait("the cluster's mark", lambda: not is_secured(first))
        assert not is_secured(second)
        accept_lost_data(nodes)
