"""HCCL's ports: a possible overlap is only a warning, and the digest depends on the order of the groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.rendering import compute_group_digest
from yrnode.config import hccl
from yrnode.config.cluster import Cluster
from yrnode.config.load import load_cluster
from yrnode.config.ports import find_possible_overlaps
from yrnode.programs.vllm.preflight import transfer_ports as check

HEAD = "cluster: demo\nnodes: {n0: {address: 10.0.0.1}}\n"
ONE = "groups: {serve: {ranks: {n0: 2}, model: m, tensor_parallel: 2, port: PORT, ENV}}\n"
A = "  a: {ranks: {n0: 1}, model: m, tensor_parallel: 2}\n"
B = "  b: {ranks: {n0: 1}, model: m, tensor_parallel: 2, port: 7000, devices: {n0: [2, 3]}}\n"


def cluster(text: str, tmp_path: Path) -> Cluster:
    path = tmp_path / "c.yaml"
    path.write_text(HEAD + text)
    return load_cluster(path)


def one(tmp_path: Path, port: int, env: str = "") -> Cluster:
    return cluster(ONE.replace("PORT", str(port)).replace("ENV", env), tmp_path)


def test_the_default_range_of_hccl_is_only_a_warning(tmp_path: Path) -> None:
    near = one(tmp_path, 60003)
    assert hccl.get_port_range(near, "serve", "n0") == hccl.HcclPortRange(60000, 4, ("groups", "serve"), implied=True)
    assert [(first.what, use.what, port) for first, use, port in find_possible_overlaps(near, "n0")] == [
        ("HCCL of serve", "group serve", 60003)
    ]
    (found,) = check.evaluate_hccl_ports(near, "n0")
    assert (found.severity, found.blocks_start) == ("warning", False)
    assert found.message == "HCCL of serve and group serve (groups.serve.port) may both take port 60003"
    assert found.advice == "write another port, or HCCL_IF_BASE_PORT under groups.serve.env"
    (good,) = check.evaluate_hccl_ports(one(tmp_path, 60004), "n0")
    assert good.severity == "good"
    # The highest device number matters, not the number of devices.
    high = one(tmp_path, 60007, "devices: {n0: [4, 5, 6, 7]}")
    assert check.evaluate_hccl_ports(high, "n0")[0].severity == "warning"


def test_the_same_base_port_for_two_groups_is_a_warning(tmp_path: Path) -> None:
    both = cluster(f"groups:\n{A}{B}env: {{HCCL_IF_BASE_PORT: 50000}}\n", tmp_path)
    (found,) = check.evaluate_hccl_ports(both, "n0")
    assert (found.severity, found.blocks_start) == ("warning", False)
    assert found.message == "HCCL of a and HCCL of b (env.HCCL_IF_BASE_PORT) may both take port 50000"
    assert found.advice == "write HCCL_IF_BASE_PORT of its own for each group"


def test_the_digest_depends_on_the_order_of_groups_that_share_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, turned = cluster(f"groups:\n{A}{B}", tmp_path), cluster(f"groups:\n{B}{A}", tmp_path)
    assert compute_group_digest(shared, "a") != compute_group_digest(turned, "a")
    alone = one(tmp_path, 7000)
    before = compute_group_digest(alone, "serve"), compute_group_digest(shared, "a")
    monkeypatch.setattr(hccl, "get_derived_base", lambda *_: None)
    # A group that shares no node has a digest without this port.
    assert compute_group_digest(alone, "serve") == before[0]
    assert compute_group_digest(shared, "a") == compute_group_digest(turned, "a") != before[1]
