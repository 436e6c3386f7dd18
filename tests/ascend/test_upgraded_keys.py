"""Ranks of 0.5.0, which use the keys of vllm-ascend, outlive two upgrades and share the cache with new ranks."""

from functools import partial

import pytest

from tests.ascend.test_real_blocks import write_weights
from tests.support import netns
from tests.support.ascend_cluster import READY_S, LabNode, build_group
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import RIGHT, WRONG, A, B, block_cluster, count_results
from tests.support.cluster_file import STORE
from tests.support.releases import LAST_RELEASE
from tests.support.revisions import run_command
from tests.upgrade.upgraded_node import RELEASE_BEFORE_LAST, UpgradedNode

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.releases(*WITH_STORE),
    pytest.mark.one_release,
    pytest.mark.timeout(2400),
]

OTHER = f"http://{netns.address(0)}:6700"


class UpgradedLabNode(UpgradedNode, LabNode):
    """One with its own network, and with ranks of a lab."""


def list_collisions(node):
    return sorted(each["component"] for each in node.status()["problems"] if each["kind"] == "key-collision")


def restart(nodes, group):
    node = nodes["n0"]
    old = node.component(f"rank/{group}/0")["pid"]
    run_command(node, "restart", group, timeout=READY_S)
    node.wait("a new rank", lambda: node.component(f"rank/{group}/0").get("pid") not in (old, None), READY_S)
    nodes.wait_ready(READY_S)


def test_an_upgrade_restarts_no_rank_and_names_those_that_may_collide(lab, tmp_path):
    """The replicas a and b serve one fine-tune. The group `other` serves another one, beside the relay."""
    sft, dpo = tmp_path / "sft/final", tmp_path / "dpo/final"
    write_weights(lab, sft, 1)
    write_weights(lab, dpo, 2)
    other = build_group(lab, {"n0": 1}, kv_connector=STORE, devices={"n0": [4]}) | {"model": str(dpo), "port": 6700}
    changes = {"groups.a.model": str(sft), "groups.b.model": str(sft), "groups.other": other}
    with block_cluster(lab, changes, kind=partial(UpgradedLabNode, RELEASE_BEFORE_LAST)) as cluster:
        nodes = cluster.nodes
        cluster.wait_until_shared()
        documents = [cluster.store(base, blocks=4) for base in (A, B, A, B)]
        assert cluster.complete(OTHER, documents[0] + "y").result == WRONG, "0.5.0 has the fault"
        ranks = nodes.pids("rank")
        with cluster.under_load(documents, clients=2) as responses:
            for release in (LAST_RELEASE, ""):
                for node in nodes.nodes.values():
                    node.upgrade(to=release)
            nodes.wait(
                "the problems", lambda: list_collisions(nodes["n0"]) == ["rank/a/0", "rank/b/0", "rank/other/0"]
            )
            assert nodes.pids("rank") == ranks
            assert "no change" in run_command(nodes["n0"], "apply", "--rollout")
            restart(nodes, "other")
            restart(nodes, "a")
            nodes.wait("only the old rank", lambda: list_collisions(nodes["n0"]) == ["rank/b/0"])
            for base in (A, B, OTHER):
                assert {cluster.complete(base, document + "z").result for document in documents} == {RIGHT}
        print(count_results(responses))
        assert count_results(responses).keys() == {RIGHT}
        assert nodes.pids("rank")["n1 rank/b/0"] == ranks["n1 rank/b/0"]
