"""A real node for the tests that damage its files and fill its disks. Each test leaves it ready."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.tmpfs import mounted


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    """Each of its directories has its own file system, also etcd's, because etcd exits on a full disk."""
    file = node_file(1, cache=True).changed({"etcd.data_dir": "./data/etcd"})
    with yrnode(file, start=False) as found, contextlib.ExitStack() as stack:
        for name in ("state", "run", "log", "data"):
            (found.dir / name).mkdir()
            stack.enter_context(mounted(found.dir / name, "400m" if name == "data" else "80m"))
        found.start()
        found.wait_ready()
        yield found
        found.close()
