"""A spare replaces a node that has every role. Real etcd, workers and keepalived; vllm-router if it is installed.

n0: etcd, router, blue
n1: etcd, router, green, a service
n2: etcd
n3: spare
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.support import netns
from tests.support.changing_cluster import get_config, supervise
from tests.support.etcd_machines import TIMEOUT_S, EtcdMachines
from tests.support.revisions import run_command
from tests.support.routed_node import VLLM_ROUTER
from tests.support.several_routers import ADDRESS, PORT, add_two_routers, has_address
from tests.support.steady_client import SteadyClient

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(900)]

ROLES = {"etcd", "worker", "service/idle", "service/keepalived", "rank/green/0", "router", "relay"}
MORE = {
    "services.idle": {"argv": ["sleep", 1001], "nodes": ["n1"]},
    "spares": {"nodes": ["n3"], "after": "10s"},
    "network.timeout": "10s",
    "datasystem.node_timeout": "20s",
    "datasystem.node_dead_timeout": "25s",
}


@pytest.fixture
def c() -> Iterator[EtcdMachines]:
    with supervise(EtcdMachines(4, {"blue": "n0", "green": "n1"}, tls=True, cache=True)) as cluster:
        cluster.set_members("n0", "n1", "n2")
        cluster.file = add_two_routers(cluster.file, VLLM_ROUTER).changed(MORE)
        cluster.distribute_file()
        run_command(cluster["n0"], "certs", "--shared")
        cluster.start()
        yield cluster


def wait_for_roles(c: EtcdMachines, name: str) -> None:
    def is_complete() -> bool:
        status = c[name].status()
        # A spare gets a coordinator only with a rollout of the cache.
        has_roles = status["ready"] and status["components"].keys() - {"coordinator"} == ROLES
        return has_roles and status["service"]["state"] == "serving"

    c.wait(f"all roles on {name}", is_complete, TIMEOUT_S)

    def list_voters() -> set[str]:
        members = c.run_etcdctl("n0", "member", "list").get("members", ())
        return {"learner" if member.get("isLearner") else member.get("name", "") for member in members}

    c.wait(f"the member on {name}", lambda: list_voters() == {"n0", "n2", name}, TIMEOUT_S)


def wait_for_spare(c: EtcdMachines, name: str, reason: str = "") -> None:
    c.wait(f"the spare {name}", lambda: get_config(c["n0"])["spares"]["nodes"] == {name: reason}, TIMEOUT_S)
    c.wait("the end of its processes", lambda: not c[name].left())


@contextlib.contextmanager
def send_requests(c: EtcdMachines, host: netns.Namespace) -> Iterator[SteadyClient]:
    with contextlib.ExitStack() as stack:
        with host.entered():
            client = stack.enter_context(SteadyClient(f"http://{ADDRESS}:{PORT}"))
        c.wait("first requests", lambda: client.completed >= 10)
        yield client
        completed = client.completed
        c.wait("last requests", lambda: client.completed >= completed + 10)
    print(f"{client.sent} requests, {len(client.failed)} failed, {len(client.cut)} cut")


def test_a_spare_replaces_a_node_with_every_role(c: EtcdMachines) -> None:
    host = c.switch.add_host("client", "10.77.0.200")
    wait_for_roles(c, "n1")
    wait_for_spare(c, "n3")
    untouched = {name: pid for name, pid in c["n0"].pids().items() if name != "worker"}

    c.switch.cut("n1")
    wait_for_roles(c, "n3")
    assert c["n1"].pids()["rank/green/0"]
    successor = c["n3"].pids()
    with send_requests(c, host) as during_return:
        c.switch.mend("n1")
        wait_for_spare(c, "n1")
    assert has_address(c.switch.nodes["n0"]), "the returning node has displaced the holder that has served"
    assert c["n3"].pids() == successor

    with send_requests(c, host) as during_replacement:
        assert "OUTAGE" not in run_command(c["n2"], "replace", "n3")
        wait_for_roles(c, "n1")
        wait_for_spare(c, "n3", "it is stopped by an operator")
    during_return.assert_nothing_lost()
    during_replacement.assert_nothing_lost()
    assert untouched.items() <= c["n0"].pids().items()


test_a_spare_replaces_a_node_with_every_role.failure = "a machine stays lost, and the cluster has a spare"
