"""Named keys on real daemons, relays and etcd."""

import contextlib
import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.interface.described_json import list_violations
from tests.interface.real_answers import SocketConnection
from tests.relay.test_guarded_node import COMPLETION, post, wait_until_serving, write_key
from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.etcd import ETCDCTL
from tests.support.etcd_restore import copy_store, put_back
from tests.support.keys import etcd_url
from tests.support.node import read_existing
from tests.support.relay_processes import have_ended, list_relay_processes
from tests.support.revisions import apply_changes, read_file, run_command
from tests.support.routed_node import connect_stages, running, split, two_replicas
from tests.support.steady_client import SteadyClient
from tests.support.waiting import wait_until
from tests.upgrade.upgraded_node import list_pending, start_old_cluster
from yrnode.node.key_files import COPY_FILE, NAMED_KEYS_FILE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def two_relays(**changes):
    first = free_everywhere(2, 8)
    groups = {"blue": fake_group({"n0": 1}, first + 6), "green": fake_group({"n1": 1}, first + 7)}
    router = {"kind": "relay", "nodes": ["n0", "n1"], "port": first + 4, "groups": list(groups)}
    return cluster_file(2, first=first, groups=groups, router=router | {"relay": {"processes": 2}}).changed(changes)


def run_keys(node, *words, code=0):
    result = node.cli("keys", *words, "-o", "json")
    assert result.returncode == code, result.stderr + node.tail()
    answer = json.loads(result.stdout)
    assert not list_violations("error" if "error" in answer else f"keys {words[0]}", [answer])
    return answer


def send(nodes, key, at=(0, 1)):
    """Return the statuses of both relays. Each request has a new connection, so all processes get some."""
    port = read_file(nodes["n0"])["router"]["port"]
    return {post(f"http://{address(i)}:{port}", *COMPLETION, key) for i in at for _ in range(4)}


def request(node, route, **body):
    with contextlib.closing(SocketConnection(node.dir / node.name / "run/yrnode.sock")) as connection:
        connection.request("POST", f"/control/{route}", json.dumps(body))
        return json.load(connection.getresponse())


def wait_for_keys(nodes):
    """Wait until both daemons have etcd, and both relays have their keys."""

    def are_confirmed():
        with contextlib.suppress(OSError):
            answers = [request(node, "list-keys") for node in nodes.nodes.values()]
            return not any(answer["unconfirmed"] or answer["warnings"] for answer in answers)

    nodes.wait("confirmed keys", are_confirmed)


def test_the_first_key_closes_the_cluster_and_nothing_opens_it_again():
    with cluster(two_relays(), 2, ready=True) as nodes:
        node = nodes["n1"]
        wait_until_serving(node)
        pids = nodes.pids()
        asked = node.cli("keys", "add", "team-a")
        assert (asked.returncode, asked.stdout) == (2, "")
        assert "needs a rollout of blue" in asked.stderr
        assert node.status()["config"]["revision"] == 1

        added = run_keys(node, "add", "team-a", "--yes")
        key = added["key"]
        assert (added["needs_rollout"], added["confirmed"]) == (True, ["n0", "n1"])
        assert (send(nodes, key), send(nodes, ""), nodes.pids()) == ({200}, {200}, pids)
        file = read_file(node)
        with SteadyClient(f"http://{address(0)}:{file['router']['port']}", period_s=0.3, key=key) as client:
            run_command(node, "rollout", "--traffic-check=off")
        client.assert_nothing_lost()
        nodes.wait("a closed endpoint", lambda: send(nodes, "") == {401})
        rank = f"http://{address(0)}:{file['groups']['blue']['port']}"
        assert post(rank, *COMPLETION) == 401
        assert node.cli("verify").returncode == 0

        pids = nodes.pids()
        assert run_keys(nodes["n0"], "revoke", "TEAM-A")["confirmed"] == ["n0", "n1"]
        assert (send(nodes, key), send(nodes, "")) == ({401}, {401})
        run_command(node, "apply", "--revision", "1", "--rollout")
        again = run_keys(node, "add", "team-a")["key"]
        assert [send(nodes, each) for each in (again, key, "")] == [{200}, {401}, {401}]
        assert nodes.pids() == pids
        assert "named keys" in apply_changes(node, {"router.guard": False}, code=2)
        texts = read_existing(path for path in nodes.dir.rglob("*") if path.is_file())
        assert [path for path, text in texts.items() if key in text or again in text] == []


def test_a_revoked_key_among_a_thousand_stays_revoked(tmp_path):
    with cluster(two_relays(**write_key(tmp_path, "file-key")), 2, ready=True) as nodes:
        first, second = nodes["n0"], nodes["n1"]
        wait_until_serving(second)
        with ThreadPoolExecutor(16) as pool:
            added = list(pool.map(lambda i: request((first, second)[i % 2], "add-key", name=f"k{i}"), range(1000)))
            twins = list(pool.map(lambda node: request(node, "add-key", name="twin"), [first, second] * 3))
        assert [answer for answer in added if "key" not in answer] == []
        keys = [answer["key"] for answer in added]
        assert sum("key" in answer for answer in twins) == 1
        copy_store(first, tmp_path / "etcd.db")
        for number in range(5):
            for route, name, expected in (("add-key", f"new{number}", 200), ("revoke-key", f"k{number}", 401)):
                began_at = time.monotonic()
                answer = request(second, route, name=name)
                print(f"{route} is confirmed after {time.monotonic() - began_at:.2f} s")
                assert answer["confirmed"] == ["n0", "n1"]
                assert send(nodes, answer.get("key", keys[number])) == {expected}

        def check_keys():
            nodes.wait_ready()
            wait_for_keys(nodes)
            assert [send(nodes, key) for key in (keys[0], keys[999], "file-key")] == [{401}, {200}, {200}]
            assert len(request(first, "list-keys")["keys"]) == 1001

        for node in (first, second):
            node.kill_everything()
        nodes.start()
        check_keys()
        put_back(first, tmp_path / "etcd.db")
        check_keys()

        # Only the disk of the second node is left.
        first.kill_everything()
        shutil.rmtree(first.home / "etcd")
        for path in first.home.glob("named-keys.*"):
            path.unlink()
        first.start()
        check_keys()

        # Only the manual's backup is left.
        backup = (first.home / "named-keys.json").read_bytes()
        for node in (first, second):
            node.kill_everything()
            shutil.rmtree(node.home)
        nodes.start()
        nodes.wait_ready()
        assert send(nodes, keys[999]) == {401}
        (second.home / "named-keys.json").write_bytes(backup)
        second.kill()
        second.start()
        first.wait("the keys", lambda: request(first, "list-keys")["keys"])
        check_keys()


def test_the_command_says_what_it_could_not_reach(tmp_path):
    with cluster(two_relays(**write_key(tmp_path, "file-key")), 2, ready=True) as nodes:
        first, second = nodes["n0"], nodes["n1"]
        wait_until_serving(second)
        a, b, leaked, kept = (run_keys(first, "add", name)["key"] for name in ("a", "b", "leaked", "团队"))
        second.kill()
        assert list(run_keys(first, "revoke", "a", code=1)["unconfirmed"]) == ["n1"]
        assert (send(nodes, a, [0]), send(nodes, a, [1])) == ({401}, {200})
        # The node without a daemon reaches its own relay, and the other one through etcd.
        revoked = run_keys(second, "revoke", "leaked")
        assert (revoked["confirmed"], revoked["in_etcd"], revoked["already_revoked"]) == (["n0", "n1"], True, False)
        assert (send(nodes, leaked), send(nodes, kept)) == ({401}, {200})
        assert (run_keys(second, "revoke", "a")["already_revoked"], send(nodes, a)) == (True, {401})
        second.start()
        wait_for_keys(nodes)
        assert (run_keys(first, "revoke", "a")["already_revoked"], send(nodes, a)) == (True, {401})
        assert (send(nodes, leaked), send(nodes, kept)) == ({401}, {200})

        run_command(first, "stop", "etcd")
        second.wait("the outage", lambda: request(second, "list-keys")["warnings"])
        assert "nothing was changed" in run_keys(second, "add", "c", code=1)["error"]
        revoked = run_keys(second, "revoke", b, code=1)
        assert revoked["name"] == "b"
        assert (revoked["in_etcd"], revoked["confirmed"], list(revoked["unconfirmed"])) == (False, ["n1"], ["n0"])
        assert (send(nodes, b, [0]), send(nodes, b, [1])) == ({200}, {401})
        second.kill()
        second.start()
        relay = second.wait("the relay", lambda: second.pids().get("router"))
        run_command(second, "restart", "router")
        second.wait("a new relay", lambda: second.pids().get("router") not in (None, relay))
        second.wait("its start", lambda: second.component("router")["state"] == "ready")
        assert (send(nodes, b, [1]), send(nodes, kept, [1])) == ({401}, {200})
        run_command(first, "start", "etcd")
        nodes.wait("the revocation", lambda: send(nodes, b) == {401})


def test_a_single_node_keeps_its_revocations_through_faults_of_its_files(tmp_path):
    with running(two_replicas(kind="relay", relay={"processes": 2}).changed(write_key(tmp_path, "file-key"))) as node:
        wait_until_serving(node)
        keys = [run_keys(node, "add", name)["key"] for name in ("unsaved", "daemon-down", "stopped", "kept")]
        file, copy = (node.home / name for name in (NAMED_KEYS_FILE, COPY_FILE))
        backup, url = file.read_bytes(), node.router

        def wait_for(*statuses):
            def has_keys():
                with contextlib.suppress(OSError):
                    is_confirmed = not request(node, "list-keys")["unconfirmed"]
                    return is_confirmed and tuple(post(url, *COMPLETION, key) for key in keys) == statuses

            node.wait(f"the statuses {statuses}", has_keys)

        def list_reasons():
            return [problem["kind"] for problem in node.status()["problems"]]

        # A directory in the place of the new file lets each save fail, also for root.
        blocker = file.with_name(f".{file.name}.new")
        blocker.mkdir()
        assert "not saved" in run_keys(node, "revoke", "unsaved", code=1)["unconfirmed"]["n0"]
        node.kill()
        node.start()
        wait_until_serving(node)
        assert [post(url, *COMPLETION, key) for key in keys] == [401, 200, 200, 200]
        blocker.rmdir()
        assert run_keys(node, "revoke", "unsaved")["confirmed"] == ["n0"]

        _, *relay_processes = list_relay_processes(node)
        node.kill()
        assert run_keys(node, "revoke", "daemon-down")["confirmed"] == ["n0"]
        for process in relay_processes:
            process.kill()
        wait_until(lambda: have_ended(relay_processes))
        assert [post(url, *COMPLETION, key) for key in keys] == [401, 401, 200, 200]

        node.kill_everything()
        assert not run_keys(node, "revoke", "stopped")["in_etcd"]
        file.write_bytes(b"")
        (node.dir / node.name / "run" / COPY_FILE).unlink()
        node.start()
        wait_until_serving(node)
        wait_for(401, 401, 401, 200)
        assert file.read_bytes() == copy.read_bytes()
        assert "unreadable-keys" not in list_reasons()

        node.kill()
        for path in (file, copy, node.dir / node.name / "run" / COPY_FILE):
            path.write_bytes(b"{")
        node.start()
        wait_for(401, 401, 401, 401)
        assert "unreadable-keys" in list_reasons()
        # The backup is older than the revocations, which only etcd still has.
        file.write_bytes(backup)
        wait_for(401, 401, 401, 200)
        node.wait("the end of the problem", lambda: "unreadable-keys" not in list_reasons())


@pytest.mark.parametrize(
    "create_file",
    [
        two_replicas,
        split,
        lambda: connect_stages(split(kind="relay")).changed(
            {"groups.p.args.api-key": "of-p", "groups.d.args.api-key": "of-d"}
        ),
        pytest.param(lambda: two_replicas(kind="vllm-router"), marks=pytest.mark.release),
    ],
    ids=["proxy", "stages behind the proxy", "stages with two keys", "vllm-router"],
)
def test_a_named_key_works_with_each_router(create_file):
    with running(create_file()) as node:
        wait_until_serving(node)
        key = run_keys(node, "add", "team-a", "--model", "demo", "--yes")["key"]
        assert post(node.router, *COMPLETION, key) == 200
        run_command(node, "rollout", "--traffic-check=off")
        wait_until_serving(node)
        assert [post(node.router, *COMPLETION, each) for each in (key, "")] == [200, 401]
        assert [each["name"] for each in run_keys(node, "list")["keys"]] == ["team-a"]


@pytest.mark.slow
def test_an_upgraded_node_gets_its_first_key_although_its_relay_is_the_old_one():
    with start_old_cluster(two_replicas(kind="relay")) as nodes:
        node = nodes["n0"]
        node.upgrade()
        wait_until_serving(node)
        assert list_pending(node) == []
        node.wait_for_etcd()
        key = run_keys(node, "add", "team-a", "--yes")["key"]
        run_command(node, "rollout", "--traffic-check=off")
        wait_until_serving(node)
        assert [post(node.router, *COMPLETION, each) for each in (key, "")] == [200, 401]
        # Every user of the host can read this etcd.
        [saved] = (node.home / "revisions").glob("2-*.json")
        argv = [ETCDCTL, "--endpoints", etcd_url(node), "get", "--prefix", "/yrnode"]
        stored = subprocess.run(argv, check=True, capture_output=True, text=True).stdout
        assert "team-a" in stored
        assert json.loads(saved.read_text())["generated_key"] not in stored
