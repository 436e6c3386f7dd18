"""Timeouts that contradict each other, addresses of the wrong node, and containers that are killed as a whole."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from tests.support.cluster_file import ClusterFile
from yrnode.config import local_node
from yrnode.process import stalled_connections
from yrnode.programs.base.checks import address
from yrnode.programs.base.preflight import network
from yrnode.programs.datasystem import preflight_worker
from yrnode.programs.host_checks import check_group_kill
from yrnode.programs.vllm.preflight import rank_network

TWO_NODES = CLUSTER.replace("{address: 127.0.0.1}", "{address: 192.0.2.1}, n1: {address: 192.0.2.2}")


@pytest.mark.parametrize(
    ("text", "timeout", "warnings"),
    [(TWO_NODES, "45s", 0), (TWO_NODES, "90s", 1), (TWO_NODES, "3m", 2), (CLUSTER, "3m", 0)],
)
def test_the_network_timeout_must_be_the_shortest(tmp_path: Path, text: str, timeout: str, warnings: int) -> None:
    text = text.replace("datasystem: {", "datasystem: {node_dead_timeout: 90s, ")
    context = create_context(tmp_path, f"{text}network: {{timeout: {timeout}}}")
    found = preflight_worker.check_network_timeout(context) + rank_network.check_stall_timeout(context)
    assert list_severities(found) == ["warning"] * warnings


@pytest.mark.parametrize(
    ("addresses", "answered", "severity"),
    [
        (("192.0.2.1",), (), "good"),
        (("192.0.2.9",), (), "blocker"),
        (("192.0.2.1", "192.0.2.2"), (), "blocker"),
        (("192.0.2.1",), ("192.0.2.1",), "blocker"),
        (("192.0.2.1",), ("192.0.2.1", address.UNUSED_ADDRESS), "good"),
    ],
)
def test_the_address_must_be_here_and_nowhere_else(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    addresses: tuple[str, ...],
    answered: tuple[str, ...],
    severity: str,
) -> None:
    monkeypatch.setattr(local_node, "list_interfaces", lambda: {"eth0": addresses})
    monkeypatch.setattr(
        address, "probe_address", lambda probed, _: {"02:00:00:00:00:07"} if probed in answered else set()
    )
    assert list_severities(network.check_node_address(create_context(tmp_path, TWO_NODES))) == [severity]


@pytest.mark.parametrize(("value", "severities"), [("0", []), ("1", ["warning"])])
def test_a_container_that_is_killed_as_a_whole_is_reported(tmp_path: Path, value: str, severities: list[str]) -> None:
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory.oom.group").write_text(f"{value}\n")
    assert list_severities(check_group_kill(create_context(tmp_path, root=tmp_path))) == severities


@pytest.mark.parametrize(("own_directory", "node"), [("", "n0"), (", state_dir: ./n1", "n1")])
def test_a_name_that_was_saved_in_the_own_directory_counts_before_the_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_directory: str, node: str
) -> None:
    monkeypatch.setattr(local_node, "list_interfaces", lambda: {"eth0": ("192.0.2.2",)})
    cluster = create_context(tmp_path, TWO_NODES.replace("192.0.2.2", f"192.0.2.2{own_directory}")).host.cluster
    cluster.state_dir.mkdir()
    local_node.save_node_name(cluster.state_dir, "n0")
    assert local_node.identify_node(cluster, prefer_saved=True) == node


DOCKER_CAPABILITIES = 0xA80425FB
WITH_PTRACE = DOCKER_CAPABILITIES | 1 << 19


@pytest.mark.parametrize(
    ("text", "capabilities", "is_new_kernel", "warns"),
    [
        (TWO_NODES, WITH_PTRACE, True, False),
        (TWO_NODES, DOCKER_CAPABILITIES, True, True),
        (TWO_NODES, WITH_PTRACE, False, True),
        (TWO_NODES.replace("datasystem: {", "datasystem: {node_dead_timeout: 90s, "), 0, False, False),
        (TWO_NODES + "network: {timeout: 20s}", 0, False, False),
        (CLUSTER, 0, False, False),
    ],
)
def test_a_host_that_cannot_end_stalled_connections(tmp_path, monkeypatch, text, capabilities, is_new_kernel, warns):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/status").write_text(f"CapEff:\t0\nCapBnd:\t{capabilities:016x}\n")
    monkeypatch.setattr("yrnode.process.pidfd.open_pidfd", lambda _: os.open(tmp_path, os.O_RDONLY))
    monkeypatch.setattr(stalled_connections, "copy_descriptor", lambda fd, _: os.dup(fd if is_new_kernel else -1))
    file = ClusterFile.parse(str(text)).changed({"bin.dscli": "/datasystem-0.8/dscli"})
    found = preflight_worker.check_network_timeout(create_context(tmp_path, str(file), root=tmp_path))
    assert ["SYS_PTRACE" in finding.advice and "90s" in finding.advice for finding in found] == [True] * warns


@pytest.mark.parametrize(
    ("groups", "timeouts", "advice"),
    [
        ("[blue, green]", "", ["set datasystem.node_timeout: 55s"]),
        ("[blue, green]", "node_timeout: 55s", []),
        ("[blue]", "", []),
    ],
)
def test_replicas_need_a_short_stay_of_a_lost_worker(
    tmp_path: Path, groups: str, timeouts: str, advice: list[str]
) -> None:
    text = f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}, n1: {{address: 127.0.0.2}}}}
datasystem: {{{timeouts}}}
groups: {{blue: {{model: m, ranks: {{n0: 1}}}}, green: {{model: m, ranks: {{n1: 1}}}}}}
router: {{node: n1, kind: vllm-router, groups: {groups}}}"""
    assert [finding.advice for finding in preflight_worker.check_ring_delay(create_context(tmp_path, text))] == advice
