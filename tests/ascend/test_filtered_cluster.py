"""The port filter never cuts off real ranks, their cache or Prometheus. The tests share one stack, in this order.

    n0: etcd, coordinator, rank/prefill/0
    n1: relay, rank/prefill/1
    n2: rank/decode/0
    n3: is added, with rank/added/0
    n4: is added as a spare, and replaces n2

All traffic between the nodes leaves through their second interfaces, whose addresses the cluster file does not have.
"""

import contextlib
import json
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.incidents.machines import Machine, MachineCluster
from tests.support import netns
from tests.support.ascend_cluster import RANK_PORT, READY_S, LabNode, build_cluster_file, build_group, print_logs
from tests.support.block_cluster import RELAY, RIGHT, BlockCluster, create_text
from tests.support.cluster_file import DEFAULT_SECURITY, STORE, cluster_file, name_nodes
from tests.support.node import open_url
from tests.support.prometheus import needs_prometheus, prometheus
from tests.support.revisions import apply_changes, run_command
from tests.support.waiting import scale
from yrnode.programs.etcd.certificate_authority import issue_certificates

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.heavy, pytest.mark.timeout(2400)]
NODES = cluster_file(5, at=netns.address, first=7000)["nodes"]
NODE_SUBNET = "10.77.0.0/28"
SECOND = "10.78.0."
OUTSIDE = "10.77.0.200"
MOONCAKE = {"mooncake": {}}


class LabMachine(Machine, LabNode):
    has_npu_smi = False

    def set_free_memory(self):
        """vLLM needs all lines of the file."""
        (self.root / "meminfo").write_text(Path("/proc/meminfo").read_text())


class TwoNetworks(MachineCluster):
    """Only the first network has the host `outside`."""

    def __init__(self, file):
        super().__init__(file, name_nodes(3), LabMachine)
        self.second = netns.Switch(())
        self.outside = self.switch.add_host("outside", OUTSIDE)

    def start(self):
        for name in self.nodes:
            self.power_on(name)

    def add_machine(self, name):
        self.nodes[name] = LabMachine(self["n0"].config.read_text(), name, self.dir)
        self.switch.add_host(name, NODES[name]["address"])
        self.power_on(name)

    def power_on(self, name):
        own = NODES[name]["address"]
        host = self[name].namespace = self.switch.reset_host(name, own)
        self.second.add_host(name, SECOND + own.rpartition(".")[2], str(host.pid), "eth1")
        host.run("ip", "route", "add", NODE_SUBNET, "dev", "eth1")
        self[name].boot()

    def power_off(self, name):
        self.second.remove_host(name)
        super().power_off(name)

    def list_running(self):
        return [node for node in self.nodes.values() if node.process]

    def list_pids(self):
        return {f"{node.name} {name}": pid for node in self.list_running() for name, pid in node.pids().items()}

    def list_sockets(self, name, state):
        """Return the local port, the peer and the program of each TCP socket that is not on loopback."""
        words = [*self[name].namespace.prefix, "ss", "-Htnp", "state", state]
        lines = subprocess.check_output(words, text=True, timeout=scale(30))
        return set(re.findall(r'(?m) (?!127\.|\[::1\])\S+:(\d+) +(\S+):\S+ +users:\(\("([^"]+)"', lines))

    def is_reached_from_outside(self, name, port):
        with self.outside.entered(), socket.socket() as probe:
            probe.settimeout(3)
            return probe.connect_ex((NODES[name]["address"], port)) == 0

    def close(self):
        super().close()
        self.second.close()


def build_decode(lab, node):
    return build_group(lab, {node: 1}, role="consumer", kv_connector=MOONCAKE)


@pytest.fixture(scope="module")
def stack(lab, tmp_path_factory):
    """The worker of decode raises an exception if it has to compute a prompt."""
    faults, authority = tmp_path_factory.mktemp("faults"), tmp_path_factory.mktemp("tls") / "ca"
    (faults / "prompt").write_text("raise")
    issue_certificates(authority, {"all": [node["address"] for node in NODES.values()]})
    prefill = build_group(lab, {"n0": 1, "n1": 1}, role="producer", kv_connector=MOONCAKE | STORE)
    groups = {"prefill": prefill, "decode": build_decode(lab, "n2")}
    router = {"nodes": ["n1"], "port": 8000, "kind": "relay", "prefill": "prefill", "decode": "decode"}
    env = lab.device_env | {"ASCEND_LAB_FAULTS": faults, "OMP_NUM_THREADS": "1"}
    file = build_cluster_file(lab, groups, env=env, cache=True, router=router)
    file = file.changed({"etcd.tls": authority / "all", **DEFAULT_SECURITY})
    with contextlib.closing(TwoNetworks(file)) as nodes:
        nodes.start()
        yield BlockCluster(nodes, file, faults)
        # The failure of a test does not reach a fixture.
        print_logs(nodes)
        nodes.print_output()


@pytest.fixture
def nodes(stack):
    return stack.nodes


def assert_unharmed(stack, *decode_nodes):
    """All ranks serve with blocks from other hosts, and no daemon has ever reported a problem of its filter."""
    nodes = stack.nodes

    def is_complete():
        ranks = (nodes[name].status() for name in ("n0", "n1", *decode_nodes))
        return all(status["ready"] and status["service"]["state"] == "serving" for status in ranks)

    def list_filter_events():
        return [
            line for node in nodes.nodes.values() for line in re.findall(".*port filter.*", node.output.read_text())
        ]

    nodes.wait("all ranks", lambda: list_filter_events() or is_complete(), READY_S)
    assert not list_filter_events()
    stack.wait_until_shared()
    for name in decode_nodes:
        base = f"http://{NODES[name]['address']}:{RANK_PORT}"
        before = stack.read_counter(base)

        def has_received_blocks(base=base, before=before):
            assert {each.result for each in stack.complete_all(RELAY, [create_text(2.5) for _ in range(4)])} == {
                RIGHT
            }
            return stack.read_counter(base) > before

        nodes.wait(f"a transfer to {name}", has_received_blocks)
    assert not list_filter_events()


def test_a_group_a_transfer_and_a_hit_use_the_second_interfaces(stack, nodes):
    assert_unharmed(stack, "n2")
    assert [nodes.list_restarts(group) for group in ("prefill", "decode")] == [[], []]
    assert SECOND not in nodes["n0"].config.read_text()
    programs = set()
    for name in ("n0", "n1"):
        ports = {port for port, _, _ in nodes.list_sockets(name, "listening")}
        connections = nodes.list_sockets(name, "established")
        programs |= {program for port, peer, program in connections if port in ports and SECOND in peer}
    print(f"programs that have accepted a connection from a second interface: {sorted(programs)}")
    for expected in ("VLLM::DPCoord", "VLLM::Worker", "datasystem_work", "datasystem_coor"):
        assert any(program.startswith(expected) for program in programs)


def test_a_host_is_added(stack, nodes, lab):
    before = nodes.list_pids()
    changes = {"nodes.n3": NODES["n3"], "groups.added": build_decode(lab, "n3"), "router.decode": ["decode", "added"]}
    apply_changes(nodes["n0"], changes | {"nodes.n4": NODES["n4"], "spares": {"nodes": ["n4"], "after": "10s"}})
    nodes.add_machine("n3")
    nodes.add_machine("n4")
    nodes["n3"].wait_for_etcd()
    run_command(nodes["n0"], "rollout", timeout=READY_S)
    assert_unharmed(stack, "n2", "n3")
    assert before.items() < nodes.list_pids().items()


def test_a_spare_takes_over(stack, nodes):
    nodes.power_off("n2")
    before = nodes.list_pids()
    assert_unharmed(stack, "n3", "n4")
    assert before.items() < nodes.list_pids().items()


def test_the_host_of_etcd_and_the_coordinator_reboots(stack, nodes):
    before = nodes.list_pids()
    nodes.power_off("n0")
    nodes.power_on("n0")
    assert_unharmed(stack, "n3", "n4")
    restarted = {name for name, pid in nodes.list_pids().items() if pid != before[name]}
    assert {name for name in restarted if not name.startswith("n0 ")} == {"n1 rank/prefill/1"}
    assert nodes["n1"].status()["groups"]["prefill"]["generation"] == 2


@needs_prometheus
def test_prometheus_on_a_further_host_scrapes_all_targets(stack, nodes):
    discovery = f"http://{nodes['n0'].api}/prometheus/targets"
    with nodes.outside.entered(), prometheus("5s", discovery) as server:
        with open_url(discovery, timeout=scale(30)) as response:
            targets = json.load(response)
        print(targets)

        def list_targets(query):
            return sorted((each["metric"]["job"], each["metric"]["node"]) for each in server.query(query))

        nodes.wait("all targets", lambda: len(server.query("up")) == len(targets))
        expected = sorted((job, node.name) for job in ("vllm", "yrnode") for node in nodes.list_running())
        nodes.wait("their metrics", lambda: list_targets("up == 1") == expected)
        assert list_targets("up == 0") == [("yrnode", "n2")]
    assert_unharmed(stack, "n3", "n4")


def test_that_host_reaches_no_inner_port(nodes):
    """It comes last, because the nodes then report dropped connections."""
    inner = [
        (node.name, int(port))
        for node in nodes.list_running()
        for port, _, program in nodes.list_sockets(node.name, "listening")
        if program.lower().startswith(("vllm", "datasystem")) and int(port) != RANK_PORT
    ]
    print(f"{len(inner)} inner ports: {sorted(inner)}")
    assert {name for name, _ in inner} == {"n0", "n1", "n3", "n4"}
    with ThreadPoolExecutor(len(inner)) as pool:
        assert not any(pool.map(lambda each: nodes.is_reached_from_outside(*each), inner))
    for node in nodes.list_running():
        assert nodes.is_reached_from_outside(node.name, RANK_PORT)
        node.wait("the report", lambda node=node: f"connections from client {OUTSIDE}" in node.output.read_text())
