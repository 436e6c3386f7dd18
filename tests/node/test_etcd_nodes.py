"""`etcd.nodes` changes while the cluster serves, and a new etcd replaces one whose machines are dead."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

from tests.support import netns
from tests.support.changing_cluster import get_config
from tests.support.etcd import ETCD_34, ETCD_35, WHEEL_ETCD
from tests.support.etcd_machines import RANK_PORT, TIMEOUT_S, TLS, EtcdMachines, etcd_machines
from tests.support.revisions import get_target, run_command
from tests.support.steady_client import SteadyClient

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
JOINING = ["etcd-member-added", "etcd-member-joining", "etcd-member-promoted"]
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
def test_members_join_and_are_exchanged_while_requests_are_served() -> None:
    with etcd_machines(4, {"serve": "n1"}, tls=True, cache=True) as c:
        ranks = c.pids("rank")
        c.run_steps(grow_to_three, reject_unsafe_changes, exchange_dead_member)
        c.wait_for_status("n2", "outdated list of etcd's members", "etcd.nodes:", "yrnode rollout cache")
        c.run_steps(exchange_running_member)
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


@pytest.mark.heavy
def test_a_node_that_was_off_while_spares_replaced_all_members_finds_them() -> None:
    members = {"n0": "n4", "n1": "n5", "n2": "n6"}
    spares = {"nodes": list(members.values()), "automatic": False}
    with etcd_machines(7, {"serve": "n3"}, tls=True, members=tuple(members), spares=spares) as c:
        power_off(c, "n3")
        for old, new in list(members.items()):
            c.wait_for_config()
            run_command(c["n6"], "replace", old, new)
            members[new] = members.pop(old)
            c.wait_for_members(*members)
        c.power_on("n3")
        c.wait_for_target()
        c.wait_for_event("n3", "has later replacements of nodes; this node follows it")
        assert get_config(c["n3"])["revision"] == 1


@pytest.mark.heavy
def test_the_only_member_is_replaced_after_the_death_of_its_machine() -> None:
    with etcd_machines(3, {"serve": "n2", "old": "n0"}, tls=True, cache=True) as c:
        assert "etcd works" in run_command(c["n1"], *RECOVER, code=1)
        run_command(c["n0"], "stop", "etcd")
        c.wait("the outage", lambda: not c["n1"].status()["etcd"]["available"])
        assert "the machine of n0 responds" in run_command(c["n1"], *RECOVER, code=1)
        run_command(c["n0"], "start", "etcd")
        c.wait_for_config()
        c.run_steps(recover_on_another_node, heal_a_rank, return_old_member)


def recover_on_another_node(c: EtcdMachines) -> None:
    power_off(c, "n0")
    ranks = c.pids("rank")
    c.wait_for_status("n2", "power on or reconnect n0", "yrnode recover-etcd --confirm-off")
    output = run_command(c["n2"], "fence", "n0", "--confirm-off", code=1)
    assert "etcd is unavailable" in output
    assert "yrnode recover-etcd --confirm-off" in output
    assert "add --confirm-off" in run_command(c["n1"], "recover-etcd", code=2)
    assert "fences n0" in run_command(c["n1"], *RECOVER)
    c.wait_for_config(revision=101)
    c.wait_for_members("n1")
    c.wait("a new ring", lambda: c.get_generations("cache") == {(2, "running")}, TIMEOUT_S)
    c.wait_for_target("cache", pending=False)
    assert c.pids("rank") == ranks
    c.wait_for_status("n2", "declared powered off")
    assert c["n2"].status()["service"]["state"] == "not-serving"
    assert "the only member cannot leave n1" in c.apply(on="n2", code=2)


def heal_a_rank(c: EtcdMachines) -> None:
    os.kill(c["n2"].pids()["rank/serve/0"], signal.SIGKILL)
    c.wait("the restart", lambda: c.get_generations() == {(2, "running")}, TIMEOUT_S)
    c.wait_for_target()


def return_old_member(c: EtcdMachines) -> None:
    return_without_etcd(c, "n0", revision=101)
    c.wait("its worker", lambda: c["n0"].component("worker")["state"] == "ready", TIMEOUT_S)
    assert "rank/old/0 starting" not in c["n0"].output.read_text().rpartition("--- boot")[2]
    run_command(c["n2"], "start", "n0")
    c.wait_for_target("old")


@pytest.mark.heavy
def test_a_member_that_got_certificates_later_grows_to_five_and_survives_their_majority() -> None:
    with etcd_machines(5, {"serve": "n1"}, tls=False) as c:
        c.run_steps(add_certificates, grow_to_five, start_from_outdated_file, recover_on_last_members)


def add_certificates(c: EtcdMachines) -> None:
    """The only member keeps its data, and with them a peer URL without TLS."""
    c.change(TLS)
    c.distribute_file()
    for node in reversed(c.nodes.values()):
        assert node.stop() == 0
        run_command(node, "apply", "--local")
    c.start()
    c.wait_for_config(revision=2)
    assert c.run_etcdctl("n0", "member", "list")["members"][0]["peerURLs"][0].startswith("http://")


def grow_to_five(c: EtcdMachines) -> None:
    for count in (3, 5):
        members = list(c.nodes)[:count]
        c.set_members(*members)
        c.apply("--rollout", on="n4")
        assert {c[name].component("etcd")["state"] for name in members} == {"ready"}
        c.wait_for_members(*members)
    assert list_changes(c, "n0") == ["etcd-member-updated"]


def start_from_outdated_file(c: EtcdMachines) -> None:
    """The file of n0 still has it as the only member."""
    power_off(c, "n0")
    shutil.rmtree(c.dir / "n0")
    c.power_on("n0")
    c.wait_for_config(revision=4)
    c.wait_for_members(*c.nodes)
    assert list_changes(c, "n0") == ["etcd-member-removed", *JOINING]
    assert c.list_event_types("n0").count("starting") == 1


def recover_on_last_members(c: EtcdMachines) -> None:
    c.wait_for_target()
    ranks = c.pids("rank")
    power_off(c, "n0", "n3", "n4")
    c.wait_for_status("n1", "power on or reconnect n0, n3, n4")
    assert "fences n0, n3, n4" in run_command(c["n1"], *RECOVER)
    c.wait_for_config(revision=104)
    c.wait_for_members("n1")
    for name in ("n0", "n3", "n4"):
        return_without_etcd(c, name, revision=104)
    assert c.pids("rank") == ranks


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


@pytest.mark.skipif(not ETCD_34.exists(), reason="needs Debian's etcd")
def test_an_open_etcd_is_followed_only_on_command() -> None:
    with etcd_machines(3, {"serve": "n2"}, tls=False, etcd=ETCD_34) as c:
        power_off(c, "n0")
        c.wait_for_status("n1", "yrnode recover-etcd --confirm-off")
        assert "first run there" in run_command(c["n2"], "recover-etcd", "--follow", "n1", code=1)
        assert "on every other node: yrnode recover-etcd --follow n1" in run_command(c["n1"], *RECOVER)
        c.power_on("n0")
        for name in ("n2", "n0"):
            c.wait_for_status(name, "yrnode recover-etcd --follow n1")
            assert get_config(c[name])["revision"] == 1
            assert "already runs on n1" in run_command(c[name], *RECOVER, code=1)
            run_command(c[name], "recover-etcd", "--follow", "n1")
        assert "etcd starting" not in c["n0"].output.read_text().rpartition("--- boot")[2]
        c.wait_for_members("n1")
        c.set_members("n1", "n0", "n2")
        c.apply("--rollout", on="n2")
        c.wait_for_members("n1", "n0", "n2")
        assert list_changes(c, "n0") == ["etcd-data-set-aside", *JOINING]
        assert get_target(c["n2"], "serve")["progress"] == "ready"
        assert c.get_generations() == {(1, "running")}
