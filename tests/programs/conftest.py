"""Hosts from the text of a cluster file."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from yrnode.config.load import load_cluster
from yrnode.model.spec import ComponentSpec
from yrnode.programs import specs
from yrnode.programs.base.spec.host import Host

CALLER = {"PATH": "/usr/bin:/bin", "HOME": "/root"}

BASE = """
cluster: c
nodes: {n0: {address: 10.0.0.1}}
groups: {serve: {ranks: {n0: 1}, model: /models/m}}
"""
PAIR = """
cluster: c
nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}
etcd: {nodes: [n1]}
groups:
  serve: {ranks: {n0: 1, n1: 2}, model: /models/m, port: 7000, rpc_port: 9500, tensor_parallel: 4}
"""
THREE = """
cluster: c
nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}, n2: {address: 10.0.0.3}, n3: {address: 10.0.0.4}}
etcd: {nodes: [n0, n1, n2]}
groups: {serve: {ranks: {n3: 1}, model: /models/m}}
"""

WITH_ETCD = "bin: {dscli: /datasystem-0.8/dscli}\n"
"""A line for a cluster file. A dscli whose package is not found counts as one whose workers use etcd."""

HostOf = Callable[..., Host]


def by_name(host: Host) -> dict[str, ComponentSpec]:
    return {spec.name: spec for spec in specs.build_specs(host)}


def flags(argv: tuple[str, ...]) -> dict[str, str]:
    """`--a=1 --b 2 --c` as {"a": "1", "b": "2", "c": ""}."""
    found: dict[str, str] = {}
    name = ""
    for word in argv:
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            found[name] = value
            name = "" if equals else name
        elif name:
            found[name] = word
            name = ""
    return found


@pytest.fixture
def create_host(tmp_path: Path) -> HostOf:
    """Create the host of a node from the text of a cluster file. `caller`: yrnode's own environment."""

    def make(text: str, name: str = "n0", caller: Mapping[str, str] = CALLER) -> Host:
        path = tmp_path / "cluster.yaml"
        path.write_text(text)
        return specs.create_host(load_cluster(path), name, caller)

    return make


@pytest.fixture(scope="session")
def demo_host(tmp_path_factory: pytest.TempPathFactory) -> Host:
    path = tmp_path_factory.mktemp("demo") / "cluster.yaml"
    path.write_text((ROOT / "config/local-demo.yaml").read_text())
    return specs.create_host(load_cluster(path), "n0", CALLER)
