"""The etcd of a single node is unreachable, cannot use its data, or gets invalid values. The rank keeps running."""

from __future__ import annotations

import contextlib
import fcntl
import http.client
import json
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.background_thread import run_in_thread
from tests.support.cluster_file import node_file
from tests.support.etcd import cut_to_first_start, encoded, post, start_etcd
from tests.support.keys import etcd_url, record_key, stored
from tests.support.node import RunningNode, yrnode
from tests.support.proxy import Switched
from tests.support.revisions import apply_edit, get_target, read_file, run_command, wait_for_target
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale, wait_until
from yrnode.model.limits import END
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.process import process_table
from yrnode.programs.etcd.etcd_database import DATABASE, read_data_version
from yrnode.store.etcd3_client import SWITCHES

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.policy.cluster.cluster_sync.RESTORE_PERIOD_S": 4.0}),
]
RANK = "rank/serve/0"
ROOT_MOUNTS = os.geteuid() == 0 and shutil.which("mount") is not None
SIDE_EFFECTS = {
    ("yrnode", "lease-expired"),
    ("worker", "unhealthy"),
    ("worker", "recovered"),
    ("yrnode", "node-not-ready"),
    ("yrnode", "node-ready"),
}
"""The targets and types of the other events that an outage of etcd may cause."""


@shared_stack
def node() -> Iterator[RunningNode]:
    restarts = {"max_delay": "1s", "group_max_delay": "1s"}
    with yrnode(node_file(ranks=1, restarts=restarts).changed({"etcd.data_dir": "./data"})) as node:
        yield node


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Wait for the lock as a second etcd does, and hold it."""
    taken = open(path, "rb")  # noqa: SIM115  the thread closes it

    def hold(over: threading.Event) -> None:
        with taken:
            fcntl.flock(taken, fcntl.LOCK_EX)
            over.wait(scale(120))

    with run_in_thread(hold):
        yield


@contextlib.contextmanager
def read_only(path: Path) -> Iterator[None]:
    """As the kernel mounts a file system after a disk error."""
    for words in (["--bind", str(path), str(path)], ["-o", "remount,bind,ro", str(path)]):
        subprocess.run(["mount", *words], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", str(path)], check=True)


def put(node: RunningNode, key: str, value: str) -> None:
    """Write a key of the cluster, without yrnode's client."""
    root = f"/yrnode/{node.status()['cluster']}/"
    post(etcd_url(node), "kv/put", {"key": encoded(root + key), "value": encoded(value)})


def list_worker_statuses(node: RunningNode) -> set[str]:
    return {check["status"] for check in node.component("worker")["checks"].values()}


def test_a_half_open_connection_to_an_external_etcd_restarts_nothing(tmp_path: Path) -> None:
    with start_etcd(tmp_path) as etcd, contextlib.closing(Switched(etcd.url)) as proxy:
        file = node_file(ranks=1, cache=True, etcd={"external": [proxy.url]})
        with yrnode(file, ready=True) as node:
            before, last = node.pids(), node.events()[-1]["seq"]
            proxy.hold()
            try:
                outage = node.wait_for_event("etcd", "etcd-unavailable", last)
                time.sleep(LEASE_TTL_S + 1)  # the node loses its registration
            finally:
                proxy.release()
            assert proxy.url in outage["detail"]
            node.wait_for_event("etcd", "etcd-available", last)
            node.wait_for_event("yrnode", "lease-expired", last)
            node.wait_for_etcd()
            node.wait("the worker's checks", lambda: list_worker_statuses(node) == {"ok"})
            groups = node.wait_ready()["groups"]
            events = [(event["target"], event["type"]) for event in node.events() if event["seq"] > last]
            expected = [("etcd", "etcd-unavailable"), ("etcd", "etcd-available")]
            assert [event for event in events if event not in SIDE_EFFECTS] == expected
            assert (node.pids(), groups["cache"]["generation"], groups["serve"]["generation"]) == (before, 1, 1)


def test_a_node_on_the_etcd3_package_outlasts_a_killed_etcd() -> None:
    """No component inherits the variables for the import of that package."""
    with yrnode(node_file(ranks=1).changed({"etcd.client": "etcd3"})) as node:
        before = node.wait_ready()["components"]
        os.kill(before["etcd"]["pid"], signal.SIGKILL)

        def is_restarted() -> bool:
            now = node.status()
            return bool(
                now["ready"]
                and now["etcd"]["available"]
                and now["components"]["etcd"]["pid"] != before["etcd"]["pid"]
            )

        node.wait("etcd and its client", is_restarted, 60)
        after = node.status()["components"]
        assert {n: c["pid"] for n, c in after.items() if n != "etcd"} == {
            n: c["pid"] for n, c in before.items() if n != "etcd"
        }
        carriers = [
            p.pid for p in process_table.list_processes() if process_table.read_marks(p.pid)[1] == str(node.home)
        ]
        environments = [Path(f"/proc/{pid}/environ").read_text(errors="replace") for pid in carriers]
        assert len(environments) >= 3
        assert not [name for name in SWITCHES for text in environments if f"{name}=" in text]


@pytest.mark.skipif(not ROOT_MOUNTS, reason="mounts a directory read-only")
def test_read_only_data_is_rejected_before_the_start() -> None:
    with yrnode(node_file(ranks=1), start=False) as node:
        member = node.dir / "state/etcd/member"
        (member / "snap").mkdir(parents=True)
        (member.parent / "yrnode.json").write_text(f'{{"cluster": "t{os.getpid()}", "node": "n0"}}')
        with read_only(member / "snap"):
            done = node.cli("run")
        assert done.returncode == 2
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith("etcd.data_dir: ")
        assert "read-only" in line


def test_an_etcd_without_certificates_rejects_requests_for_another_host(node: RunningNode) -> None:
    port = read_file(node)["etcd"]["client_port"]
    for host, code in (("attacker.example", 421), ("localhost", 200), (f"127.0.0.1:{port}", 200)):
        call = http.client.HTTPConnection("127.0.0.1", port, timeout=scale(5))
        with contextlib.closing(call):
            headers = {"Host": host, "Origin": "http://attacker.example", "Content-Type": "text/plain"}
            call.request("POST", "/v3/kv/range", '{"key":"YQ=="}', headers)
            answer = call.getresponse()
            # a browser sends the request of a foreign page, but does not let the page read the response
            assert (answer.status, answer.getheader("Access-Control-Allow-Origin")) == (code, None)


@pytest.mark.parametrize("lost", ["record", "phase"])
def test_a_deleted_key_is_written_again_and_nothing_restarts(node: RunningNode, lost: str) -> None:
    # The last writes of the record and the phase follow the readiness.
    node.wait("a good revision", lambda: get_target(node, "serve").get("good"))
    wait_for_target(node, "serve", progress="ready")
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


def check_etcd_waits(node: RunningNode, obstacle: str, directory: Path) -> None:
    """Kill etcd. It must not start, and its reason must name the obstacle and the directory."""

    def count_starts() -> int:
        return sum(event["target"] == "etcd" for event in node.find_events("starting"))

    def find_reason() -> str:
        etcd = node.component("etcd")
        return etcd["reason"] if etcd["state"] == "cleaning" and obstacle in (etcd["reason"] or "") else ""

    starts = count_starts()
    os.kill(node.pids()["etcd"], signal.SIGKILL)
    reason = node.wait("the reason", find_reason, 20)
    assert count_starts() == starts
    assert str(directory) in reason
    assert "damaged" not in reason


def test_locked_data_is_named_but_not_called_damaged(node: RunningNode) -> None:
    rank = node.pids()[RANK]
    with locked(node.dir / "data" / DATABASE):
        check_etcd_waits(node, "locked by another etcd", node.dir / "data")
        assert node.cli("check").returncode == 0, "a running node holds its own data"
    assert node.wait_ready()["components"][RANK]["pid"] == rank


@pytest.mark.skipif(not ROOT_MOUNTS, reason="mounts a directory read-only")
def test_a_read_only_working_directory_delays_the_start_as_a_full_disk_does(node: RunningNode) -> None:
    rank = node.pids()[RANK]
    with read_only(node.home / "etcd"):
        check_etcd_waits(node, "Read-only file system", node.home / "etcd")
    assert node.wait_ready()["components"][RANK]["pid"] == rank


def test_no_program_is_started_on_data_that_none_can_open(node: RunningNode) -> None:
    wait_until(lambda: read_data_version(node.dir / "data") == "3.5.0")
    assert node.stop() == 0
    database = node.dir / "data" / DATABASE
    original = database.read_bytes()
    later = original.replace(b"clusterVersion3.5.0", b"clusterVersion3.9.0")
    database.write_bytes(later)
    node.start()
    node.wait("the cause", lambda: "has data of etcd 3.9" in node.get("/status")[1])
    assert not node.component("etcd")["pid"]
    assert database.read_bytes() == later

    database.write_bytes(original)
    run_command(node, "restart", "etcd")
    node.wait_ready()


def test_etcd_starts_again_after_a_kill_during_its_first_start(node: RunningNode) -> None:
    assert node.stop() == 0
    cut_to_first_start(node.dir / "data")
    node.start()
    node.wait_ready()
    (event,) = node.find_events("etcd-data-set-aside")
    assert event["message"] == "interrupted during its first start; no data is lost"
    assert (node.dir / "data/member.aside-1/wal").is_dir()


def test_invalid_values_prevent_no_recovery_and_no_status(node: RunningNode) -> None:
    """Every user can write them to an etcd without certificates."""
    values = {
        "requests/x": '{"seq":1e999}',
        "requests/y": '{"seq":1,"requested_at":1e300,"paused":true}',
        "requests/serve": '{"seq":1e999}',
        "requests/all": '{"seq":1,"requested_at":1e300,"paused":true}',
        "nodes/ghost": '{"daemon_id":"a","protocol_version":99}',
        "groups/serve/record": '{"generation":1e999}',
        "data-id": "x" * 5000,
    }
    for key, value in values.items():
        put(node, key, value)
    node.wait("all values are read", lambda: "nodes/ghost" in node.output.read_text())
    pid = node.component(RANK)["pid"]
    os.kill(pid, signal.SIGKILL)
    node.wait("a new instance", lambda: (c := node.component(RANK)).get("state") == "ready" and c["pid"] != pid)
    status = node.wait_ready()
    assert (status["failed_tasks"], status["etcd"]["postponed"], status["operator_requests"]) == ({}, [], {})
    assert node.get("/metrics")[0] == 200
    done = node.cli("status")
    assert (done.returncode, done.stderr) == (0, "")


def test_a_record_with_a_far_higher_generation_is_replaced(node: RunningNode) -> None:
    record = stored(node, "serve") | {"generation": END - 1, "state": "failed"}
    post(etcd_url(node), "kv/put", {"key": encoded(record_key(node, "serve")), "value": encoded(json.dumps(record))})
    node.wait("the previous record", lambda: stored(node, "serve")["generation"] < 1000, 30)


@pytest.mark.parametrize("value", ['{"id":"../x"}', '{"id":"999999999-00000000"}'])
def test_a_damaged_current_revision_is_replaced(node: RunningNode, value: str) -> None:
    number, restored = node.status()["config"]["revision"], len(node.find_events("revision-restored"))
    put(node, "config", value)
    node.wait("the previous revision", lambda: len(node.find_events("revision-restored")) > restored)
    assert f"revision {number + 1} is current" in apply_edit(node, "groups:", "# edited\ngroups:")


def test_the_last_sequence_number_blocks_no_later_request(node: RunningNode) -> None:
    put(node, "requests/serve", json.dumps({"seq": END - 1, "should_run": False}))
    assert node.cli("stop", "serve", "--yes").returncode == 0
    node.wait("the group stopped", lambda: node.component(RANK).get("state") == "stopped")
    assert node.cli("start", "serve", "--yes").returncode == 0
    node.wait_ready()
