"""`etcd.nodes` changes while the cluster serves, and a new etcd replaces one whose machines are dead."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import netns
from tests.support.changing_cluster import get_config
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.etcd import ETCD_34, ETCD_35, WHEEL_ETCD
from tests.support.etcd_machines import RANK_PORT, TIMEOUT_S, TLS, EtcdMachines, etcd_machines
from tests.support.node import manage
from tests.support.releases import use_datasystem
from tests.support.revisions import apply_changes, get_target, run_command
from tests.support.steady_client import SteadyClient
from tests.support.webhook_receiver import WebhookReceiver

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
JOINING = ["etcd-member-added", "etcd-member-joining", "etcd-member-promoted"]
NEEDS_34 = pytest.mark.skipif(not ETCD_34.exists(), reason="needs Debian's etcd")
RECOVER = ("recover-etcd", "--confirm-off")


def list_changes(c: EtcdMachines, on: str, after: int = 0) -> list[str]:
    changes = (*JOINING, "etcd-member-removed", "etcd-member-updated", "etcd-data-set-aside", "etcd-cluster-created")
    return [event for event in c.list_event_types(on, after) if event in changes]


def return_without_etcd(c: EtcdMachines, name: str, revision: int) -> None:
    c.power_on(name)
    c.wait_for_config(revision=revision)
    c.wait("no etcd", lambda: "etcd" not in c[name].status()["components"], TIMEOUT_S)
    since_boot = c[name].output.read_text().rpartition("--- boot")[2]
    assert "etcd starting" not in since_boot


def power_off(c: EtcdMachines, *names: str) -> None:
    for name in names:
        c.power_off(name)
        with c[name].output.open("a") as output:
            output.write("--- boot\n")


@pytest.mark.heavy
def test_five_members_with_workers_join_are_exchanged_and_lose_their_majority() -> None:
    """With datasystem 0.8.1, whose workers use the members of etcd."""
    with etcd_machines(5, {"serve": "n1"}, tls=True, cache=True, **use_datasystem()) as c:
        ranks = c.pids("rank")
        c.run_steps(grow_to_three, reject_unsafe_changes, exchange_dead_member)
        c.wait_for_status("n2", "outdated list of etcd's members", "etcd.nodes:", "yrnode rollout cache")
        c.run_steps(exchange_running_member, grow_to_five, recover_on_two_of_five_members)
        assert c.pids("rank") == ranks


def grow_to_three(c: EtcdMachines) -> None:
    workers, first = c.pids("worker"), c.pids("etcd")
    c.set_members("n0", "n1", "n2")
    client = SteadyClient(f"http://{netns.address(1)}:{RANK_PORT}", prefix="the same words " * 100)
    with c.switch.nodes["n3"].entered(), client:
        output = c.apply("--rollout", on="n3")
    client.assert_nothing_lost()
    print(f"{client.sent} requests")
    assert "n1 and n2 join now, one at a time; the workers read them only at their start" in output
    assert ("several members of it can lose committed data" in output) == (ETCD_35 == WHEEL_ETCD)
    assert output.index("waiting until etcd on") < output.index("cache: restarting")
    c.wait_for_members("n0", "n1", "n2")
    assert list_changes(c, "n1") == list_changes(c, "n2") == JOINING
    assert first.items() <= c.pids("etcd").items()
    assert not workers.items() & c.pids("worker").items()
    c.wait_for_target("cache", pending=False)


def reject_unsafe_changes(c: EtcdMachines) -> None:
    c.set_members("n0")
    assert "cannot shrink" in c.apply(code=2)


def exchange_dead_member(c: EtcdMachines) -> None:
    power_off(c, "n0")
    workers = c.pids("worker")
    c.wait("the loss", lambda: not c["n1"].status()["peers"]["n0"]["up"], TIMEOUT_S)
    c.set_members("n0", "n1", "n3")
    assert "the member on n0 is not ready" in c.apply(on="n1", code=2)
    c.set_members("n3", "n1", "n2")
    assert "n3 replaces n0 now" in c.apply(on="n1")
    c.wait_for_members("n3", "n1", "n2")
    assert list_changes(c, "n3") == ["etcd-member-removed", *JOINING]
    return_without_etcd(c, "n0", revision=3)
    assert workers.items() <= c.pids("worker").items()


def exchange_running_member(c: EtcdMachines) -> None:
    c.set_members("n3", "n1", "n0")
    seen = c.get_last_event("n0")
    c.apply(on="n1")
    c.wait_for_members("n3", "n1", "n0")
    assert [event for event in list_changes(c, "n0", seen) if event in JOINING] == JOINING
    (stop,) = (event for event in c["n2"].find_events("stopping") if event["target"] == "etcd")
    assert "etcd.nodes no longer has this node" in stop["message"]
    assert list((c["n0"].home / "etcd").glob("member.aside-*"))


def grow_to_five(c: EtcdMachines) -> None:
    c.set_members(*c.nodes)
    c.apply(on="n4")
    c.wait_for_members(*c.nodes)


def recover_on_two_of_five_members(c: EtcdMachines) -> None:
    c.wait_for_target()
    ring = {(c.get_running_generation("cache") + 1, "running")}
    power_off(c, "n0", "n3", "n4")
    c.wait_for_status("n1", "power on or reconnect n0, n3, n4")
    assert "fences n0, n3, n4" in run_command(c["n1"], *RECOVER)
    c.wait_for_config(revision=105)
    c.wait_for_members("n1")
    c.wait("a new ring", lambda: c.get_generations("cache") == ring, TIMEOUT_S)
    c.wait_for_target("cache", pending=False)
    for name in ("n0", "n3", "n4"):
        return_without_etcd(c, name, revision=105)
    c.wait("its worker", lambda: c["n0"].component("worker")["state"] == "ready", TIMEOUT_S)


def test_a_recovery_on_the_first_member_has_another_identity_and_keeps_it() -> None:
    with etcd_machines(3, {"serve": "n0"}, tls=True) as c:

        def read_cluster_id() -> int:
            return c.run_etcdctl("n0", "member", "list")["header"]["cluster_id"]

        def grow() -> None:
            c.set_members(*c.nodes)
            c.apply("--rollout", on="n0")
            c.wait_for_members(*c.nodes)

        grow()
        first = read_cluster_id()
        power_off(c, "n1", "n2")
        c.wait("the outage", lambda: not c["n0"].status()["etcd"]["available"])
        run_command(c["n0"], *RECOVER)
        recovered = read_cluster_id()
        assert recovered != first
        power_off(c, "n0")
        c.power_on("n0")
        c.wait_for_members("n0")
        for name in ("n1", "n2"):
            c.power_on(name)
        c.wait_for_config(revision=102)
        grow()
        assert read_cluster_id() == recovered


@pytest.mark.parametrize(
    "etcd", [pytest.param(ETCD_35, id="3.5"), pytest.param(ETCD_34, id="3.4", marks=[NEEDS_34, pytest.mark.release])]
)
def test_the_only_member_of_an_open_etcd_is_replaced_gets_certificates_and_grows(etcd: Path) -> None:
    with etcd_machines(3, {"serve": "n2", "old": "n0"}, tls=False, etcd=etcd) as c:
        c.run_steps(reject_needless_recovery, recover_on_another_node, heal_a_rank, return_old_member)
        c.run_steps(add_certificates, add_members, start_from_outdated_file)


def reject_needless_recovery(c: EtcdMachines) -> None:
    assert "etcd works" in run_command(c["n1"], *RECOVER, code=1)
    run_command(c["n0"], "stop", "etcd")
    c.wait("the outage", lambda: not c["n1"].status()["etcd"]["available"])
    assert "the machine of n0 responds" in run_command(c["n1"], *RECOVER, code=1)
    run_command(c["n0"], "start", "etcd")
    c.wait_for_config()


def follow_on_command(c: EtcdMachines, name: str) -> None:
    """Without certificates, a node does not follow the new etcd on n1 by itself."""
    c.wait_for_status(name, "yrnode recover-etcd --follow n1")
    assert get_config(c[name])["revision"] == 1
    assert "already runs on n1" in run_command(c[name], *RECOVER, code=1)
    run_command(c[name], "recover-etcd", "--follow", "n1")
    c.wait_for_config(revision=101)
    c.wait_for_members("n1")


def recover_on_another_node(c: EtcdMachines) -> None:
    power_off(c, "n0")
    ranks = c.pids("rank")
    c.wait_for_status("n2", "power on or reconnect n0", "yrnode recover-etcd --confirm-off")
    output = run_command(c["n2"], "fence", "n0", "--confirm-off", code=1)
    assert "etcd is unavailable" in output
    assert "yrnode recover-etcd --confirm-off" in output
    assert "first run there" in run_command(c["n2"], "recover-etcd", "--follow", "n1", code=1)
    assert "add --confirm-off" in run_command(c["n1"], "recover-etcd", code=2)
    output = run_command(c["n1"], *RECOVER)
    assert "fences n0" in output
    assert "on every other node: yrnode recover-etcd --follow n1" in output
    follow_on_command(c, "n2")
    assert c.pids("rank") == ranks
    c.wait_for_status("n2", "declared powered off")
    assert c["n2"].status()["service"]["state"] == "not-serving"
    assert "the only member cannot leave n1" in c.apply(on="n2", code=2)


def heal_a_rank(c: EtcdMachines) -> None:
    os.kill(c["n2"].pids()["rank/serve/0"], signal.SIGKILL)
    c.wait("the restart", lambda: c.get_generations() == {(2, "running")}, TIMEOUT_S)
    c.wait_for_target()


def return_old_member(c: EtcdMachines) -> None:
    c.power_on("n0")
    follow_on_command(c, "n0")
    c.wait("the stop of its ranks", lambda: "n0" in c["n0"].status()["operator_requests"])
    since_boot = c["n0"].output.read_text().rpartition("--- boot")[2]
    assert "etcd starting" not in since_boot
    assert "rank/old/0 starting" not in since_boot
    run_command(c["n2"], "start", "n0")
    c.wait_for_target("old")


def add_certificates(c: EtcdMachines) -> None:
    """The only member keeps its data, and with them a peer URL without TLS."""
    c.set_members("n1")
    c.change(TLS)
    c.distribute_file()
    for name in ("n0", "n2", "n1"):
        assert c[name].stop() == 0
        run_command(c[name], "apply", "--local")
    c.start()
    c.wait_for_config(revision=102)
    assert c.run_etcdctl("n1", "member", "list")["members"][0]["peerURLs"][0].startswith("http://")


def add_members(c: EtcdMachines) -> None:
    c.wait_for_target()
    seen, generations = c.get_last_event("n1"), c.get_generations()
    c.set_members("n1", "n0", "n2")
    c.apply("--rollout", on="n2")
    assert {node.component("etcd")["state"] for node in c.nodes.values()} == {"ready"}
    c.wait_for_members(*c.nodes)
    assert list_changes(c, "n1", seen) == ["etcd-member-updated"]
    assert list_changes(c, "n0") == ["etcd-data-set-aside", *JOINING]
    assert get_target(c["n2"], "serve")["progress"] == "ready"
    assert c.get_generations() == generations


def start_from_outdated_file(c: EtcdMachines) -> None:
    """The file of n1 still has it as the only member."""
    power_off(c, "n1")
    shutil.rmtree(c.dir / "n1")
    c.power_on("n1")
    c.wait_for_config(revision=103)
    c.wait_for_members(*c.nodes)
    assert list_changes(c, "n1") == ["etcd-member-removed", *JOINING]
    assert c.list_event_types("n1").count("starting") == 1


@contextlib.contextmanager
def start_without_last_node(file: ClusterFile) -> Iterator[RunningCluster]:
    *present, absent = file["nodes"]
    with manage(RunningCluster(file, present)) as nodes:
        nodes["n0"].wait_ready()
        for node in nodes.nodes.values():
            node.wait_for_etcd()
        yield nodes
        assert not nodes["n0"].status()["peers"][absent]["up"]


@pytest.mark.usefixtures("quick_commands")
def test_a_cluster_notifies_drains_and_grows_although_a_node_was_never_present(tmp_path: Path) -> None:
    first_port = free_everywhere(4, 6)
    groups = {"serve": fake_group({"n0": 1}, first_port + 4), "far": fake_group({"n3": 1}, first_port + 5)}
    file = cluster_file(4, first=first_port, groups=groups)
    with WebhookReceiver() as chat, start_without_last_node(file) as nodes:
        first = nodes["n0"]
        assert "node n3 is absent" in apply_changes(first, {"etcd.nodes": ["n0", "n1", "n3"]}, code=2)
        apply_changes(first, {"etcd.nodes": ["n0", "n1", "n2"], "notify": chat.build_settings(tmp_path, ["json"])})
        for name in ("n1", "n2"):
            nodes[name].wait_for_event("etcd", "etcd-member-promoted")

        run_command(nodes["n1"], "stop", "serve", "--drain")
        first.wait_for_event("serve", "drained")
        nodes.wait("the stop", lambda: first.component("rank/serve/0")["state"] == "stopped")
        nodes.wait("a notification", chat.list_messages, 120)


def read_hash_seed(nodes: RunningCluster) -> bytes:
    variables = Path(f"/proc/{nodes['n0'].component('rank/serve/0')['pid']}/environ").read_bytes().split(b"\0")
    return next(variable for variable in variables if variable.startswith(b"PYTHONHASHSEED="))


@pytest.mark.heavy
@pytest.mark.usefixtures("quick_commands")
def test_other_blocks_get_another_hash_seed_although_a_node_was_never_present() -> None:
    # The first start of the cache waits for each node with a worker, and a spare has none.
    changes = {"spares": ["n2"], "groups.serve.ranks": {"n0": 1}, **DEFAULT_WORKER_TIMES}
    with start_without_last_node(cluster_file(3, cache=True).changed(changes)) as nodes:
        seed, workers = read_hash_seed(nodes), nodes.pids("worker")
        apply_changes(nodes["n1"], {"groups.serve.args.dtype": "float16"})
        run_command(nodes["n1"], "rollout", "serve")
        nodes["n0"].wait_ready()
        assert read_hash_seed(nodes) != seed
        assert nodes.pids("worker") == workers
