"""The network variables of ranks, by node and group."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.programs.conftest import BASE, CALLER, HostOf, by_name
from yrnode.cli.main import main
from yrnode.config import hccl
from yrnode.config.ports import find_hccl_ports
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.launch import build_environment
from yrnode.programs import specs
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.spec import network

NAMES = ("HCCL_IF_IP", *network.INTERFACES, hccl.BASE_PORT)
TWO = """
cluster: c
nodes: {n0: {address: 10.0.0.1, nic: bond0}, n1: {address: 10.0.0.2, nic: eth1}, n2: {address: 10.0.0.3, nic: eth2}}
groups:
  a: {ranks: {n0: 1, n1: 1}, model: m, tensor_parallel: 4}
  b: {ranks: {n1: 1}, model: m, tensor_parallel: 4, port: 7000, devices: {n1: [4, 5, 6, 7]}}
  c: {ranks: {n2: 1}, model: m, tensor_parallel: 4}
"""


def get_variables(host: Host, rank: str) -> dict[str, str]:
    return {name: value for name, value in by_name(host)[rank].env.items() if name in NAMES}


def on(address: str, nic: str, **more: str) -> dict[str, str]:
    return {"HCCL_IF_IP": address, **dict.fromkeys(network.INTERFACES, nic), **more}


def test_each_rank_uses_its_own_nodes_address_and_interface(create_host: HostOf) -> None:
    assert get_variables(create_host(TWO, "n2"), "rank/c/0") == on("10.0.0.3", "eth2")


def test_groups_that_share_a_node_have_separate_port_ranges(create_host: HostOf) -> None:
    assert get_variables(create_host(TWO, "n0"), "rank/a/0") == on("10.0.0.1", "bond0", HCCL_IF_BASE_PORT="61000")
    assert get_variables(create_host(TWO, "n1"), "rank/a/1") == on("10.0.0.2", "eth1", HCCL_IF_BASE_PORT="61000")
    assert get_variables(create_host(TWO, "n1"), "rank/b/0") == on("10.0.0.2", "eth1", HCCL_IF_BASE_PORT="61032")


def test_the_cluster_file_overrides_network_variables(create_host: HostOf) -> None:
    mine = "env: {HCCL_IF_IP: 1.2.3.4, HCCL_IF_BASE_PORT: 50000, TP_SOCKET_IFNAME: x}"
    text = TWO.replace("port: 7000", f"port: 7000, {mine}")
    expected = {**on("1.2.3.4", "eth1", HCCL_IF_BASE_PORT="50000"), "TP_SOCKET_IFNAME": "x"}
    assert get_variables(create_host(text, "n1"), "rank/b/0") == expected
    text = TWO.replace("port: 7000", "port: 7000, env: {HCCL_HOST_SOCKET_PORT_RANGE: auto}")
    assert hccl.BASE_PORT not in get_variables(create_host(text, "n1"), "rank/b/0")
    text = TWO.replace("port: 7000", "port: 7000, unset: [HCCL_IF_IP]")
    assert "HCCL_IF_IP" not in get_variables(create_host(text, "n1"), "rank/b/0")


def test_env_from_overrides_network_variables(create_host: HostOf, tmp_path) -> None:
    script = tmp_path / "set.sh"
    script.write_text("export HCCL_SOCKET_IFNAME=hb0 HCCL_HOST_SOCKET_PORT_RANGE=auto\n")
    found = get_variables(create_host(TWO + f"env_from: [{script}]\n", "n1"), "rank/b/0")
    assert found == {**on("10.0.0.2", "eth1"), "HCCL_SOCKET_IFNAME": "hb0"}


def test_with_a_loopback_address_only_gloo_gets_the_interface(demo_host: Host, create_host: HostOf) -> None:
    assert get_variables(demo_host, "rank/serve/0") == {"GLOO_SOCKET_IFNAME": "lo"}
    # several nodes and groups on one host
    loopback = TWO.replace("10.0.0.", "127.0.0.").replace(", nic: eth1", "")
    assert get_variables(create_host(loopback, "n1"), "rank/b/0") == {"GLOO_SOCKET_IFNAME": "lo"}
    assert find_hccl_ports(create_host(loopback, "n1").cluster, "b", "n1") is None


def test_for_another_address_of_lo_no_interface_is_set(create_host: HostOf, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(specs, "find_interface", lambda _: "lo")
    assert get_variables(create_host(BASE), "rank/serve/0") == {"HCCL_IF_IP": "10.0.0.1"}
    # A configured interface is used.
    assert get_variables(create_host(BASE.replace("10.0.0.1", "10.0.0.1, nic: lo")), "rank/serve/0") == on(
        "10.0.0.1", "lo"
    )


def test_an_unknown_interface_is_a_placeholder(
    create_host: HostOf, tmp_path, capsys: pytest.CaptureFixture[str]
) -> None:
    """`render` on another host shows the placeholder. When the rank starts, the variables are left out."""
    spec = by_name(create_host(BASE))["rank/serve/0"]
    assert {spec.env[name] for name in network.INTERFACES} == {NIC_PLACEHOLDER}
    record = InstanceRecord("rank/serve/0", "ab", 1, "c/n0/rank/serve/0/ab", "/state", "boot", 0)
    env = build_environment(spec, record)
    assert env["HCCL_IF_IP"] == "10.0.0.1"
    assert not env.keys() & set(network.INTERFACES)
    assert {name for name in env if not name.startswith("YRNODE_")} == spec.env.keys() - set(network.INTERFACES)
    assert main(["render", "--all", "--config", str(tmp_path / "cluster.yaml"), "-o", "json"]) == 0
    (rendered,) = json.loads(capsys.readouterr().out)
    rank = next(c for c in rendered["components"] if c["name"] == "rank/serve/0")
    assert {rank["env"][name] for name in network.INTERFACES} == {"<found on n0>"}


def test_the_interface_is_found_from_the_address(create_host: HostOf) -> None:
    assert create_host(BASE.replace("10.0.0.1", "127.0.0.1")).nic == "lo"
    assert create_host(BASE).nic is None
    assert create_host(TWO, "n1").nic == "eth1"


def test_render_reports_and_skips_missing_scripts(tmp_path, capsys: pytest.CaptureFixture[str]) -> None:
    here, gone = tmp_path / "here.sh", tmp_path / "gone.sh"
    here.write_text("export FROM_HERE=1\n")
    file = tmp_path / "c.yaml"
    file.write_text(f"{BASE}env_from: [{here}, {gone}]\n")
    assert main(["render", "--all", "--config", str(file), "-o", "json"]) == 0
    out, err = capsys.readouterr()
    assert err.startswith(f"env_from: {gone} ")
    assert err.count("\n") == 1
    ranks = [c for c in json.loads(out)[0]["components"] if c["tier"] == "engine"]
    assert [c["env"]["FROM_HERE"] for c in ranks] == ["1"]


def test_a_host_can_be_created_without_the_scripts_of_the_cluster_file(create_host: HostOf) -> None:
    cluster = create_host(BASE).cluster.model_copy(update={"env_from": (Path("/nowhere.sh"),)})
    assert specs.create_host(cluster, "n0", CALLER, ()).engine_env["PATH"] == CALLER["PATH"]


@pytest.mark.parametrize("address", ["10.0.0.1", "127.0.0.7"])
def test_vllm_gets_the_address_of_its_node(create_host: HostOf, address: str) -> None:
    assert by_name(create_host(BASE.replace("10.0.0.1", address)))["rank/serve/0"].env["VLLM_HOST_IP"] == address
