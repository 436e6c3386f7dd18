"""The largest cluster file passes through a real etcd."""

from __future__ import annotations

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.revisions import apply_edit, run_command
from yrnode.config.limits import MAX_BYTES

pytestmark = pytest.mark.long


def test_another_node_reads_the_largest_file_and_a_larger_one_is_refused() -> None:
    with cluster(cluster_file(2), 2, ready=True) as nodes:
        n0, n1 = nodes["n0"], nodes["n1"]
        line = '# "一行注释", which JSON makes longer\n'
        count = (MAX_BYTES - n0.config.stat().st_size) // len(line.encode())
        assert "revision 2 is current" in apply_edit(n0, "groups:", f"{line * count}groups:")
        n1.wait("revision 2", lambda: n1.status()["config"]["revision"] == 2)
        assert run_command(n1, "config", "show").count(line) == count
        assert "the file has more than 1 MB" in apply_edit(n0, "groups:", f"{line}groups:", code=2)
