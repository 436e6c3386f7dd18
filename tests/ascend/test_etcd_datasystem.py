"""Real blocks with the datasystem whose workers meet in etcd, which existing clusters keep."""

import shutil
from functools import partial

import pytest

from tests.ascend.failed_load import check_failed_load
from tests.support.ascend_cluster import READY_S, LabNode
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import A, B, block_cluster
from tests.support.cluster_file import REMOVED
from tests.support.releases import LAST_RELEASE, use_datasystem
from tests.support.revisions import run_command
from tests.upgrade.upgraded_node import UpgradedNode

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.releases(*WITH_STORE),
    pytest.mark.one_release,
    pytest.mark.timeout(2400),
]


class UpgradedLabNode(UpgradedNode, LabNode):
    """One with its own network, and with ranks of a lab."""


def test_a_new_rank_finds_the_blocks_of_the_last_release_and_survives_a_failed_load(etcd_lab, tmp_path):
    # This datasystem rejects a dot in a key, so the plug-ins of both releases convert the keys.
    model = shutil.copytree(etcd_lab.get_model(), tmp_path / "GLM-5.2")
    changes = {"groups.a.model": model, "groups.b.model": model, "bin.dscli": use_datasystem()["bin.dscli"]}
    # The last release rejects these keys.
    changes |= {"datasystem.coordinator_port": REMOVED, "generate_api_key": REMOVED}
    with block_cluster(etcd_lab, changes, kind=partial(UpgradedLabNode, LAST_RELEASE)) as cluster:
        cluster.wait_until_shared()
        document = cluster.store(A)
        for node in cluster.nodes.nodes.values():
            node.upgrade()
        old = cluster.nodes["n1"].component("rank/b/0")["pid"]
        run_command(cluster.nodes["n1"], "restart", "b", timeout=READY_S)
        cluster.wait_for_replacement("n1", old, "rank/b/0")
        assert cluster.count_hits(B, document + "y") == len(document)
        check_failed_load(cluster, "copy-in", "")
