"""An upgrade from 0.6.0 restarts no rank, and names the groups that lack a protection. Delete in 0.8.0."""

import time
from functools import partial

import pytest

from tests.ascend.test_upgraded_keys import UpgradedLabNode, restart
from tests.support.ascend_cluster import build_cluster_file, build_group, running
from tests.support.cluster_file import STORE
from tests.support.pool_cluster import configure_memcache
from tests.support.releases import VERSION_0_6_0
from tests.support.revisions import run_command
from tests.support.waiting import scale
from yrnode.model.feature import READ_PERIOD_S

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.heavy,
    pytest.mark.releases("0.23.0.post1"),
    pytest.mark.timeout(2400),
]
LACKING = ["decode", "hybrid", "pool"]


def list_problems(node):
    problems = [each for each in node.status()["problems"] if each["kind"] in ("unprotected", "no-breaker")]
    return sorted(problems, key=lambda each: each["component"])


def list_groups(node):
    return [each["component"].split("/")[1] for each in list_problems(node)]


def test_only_the_groups_that_lack_a_protection_are_named_until_they_restart(lab, tmp_path, tmp_path_factory):
    keys = {
        "plain": {"kv_connector": STORE},
        "hybrid": {"kv_connector": STORE, "model": "hybrid"},
        "pool": {"kv_connector": {"ascend_store": {"backend": "memcache"}}},
        "prefill": {"role": "producer", "peer": "decode", "kv_connector": {"mooncake": {"kv_port": 40000}}},
        "decode": {"role": "consumer", "peer": "prefill", "kv_connector": {"mooncake": {"kv_port": 40100}}},
    }
    groups = {
        name: build_group(lab, {"n0": 1}, devices={"n0": [at]}, port=6600 + at, **own)
        for at, (name, own) in enumerate(keys.items())
    }
    env = lab.device_env | {"ASCEND_LAB_FAULTS": str(tmp_path_factory.mktemp("faults"))}
    file = build_cluster_file(lab, groups, env=env, cache=True).changed(configure_memcache(tmp_path))
    with running(file, 1, kind=partial(UpgradedLabNode, VERSION_0_6_0)) as nodes:
        node = nodes["n0"]
        ranks = nodes.pids("rank")
        node.upgrade()
        node.wait("the problems", lambda: list_groups(node) == LACKING)
        print(node.cli("status").stdout)
        for group, problem in zip(LACKING, list_problems(node), strict=True):
            assert f"yrnode restart {group}" in str(problem)
        assert "no change" in run_command(node, "apply", "--rollout")
        assert nodes.pids("rank") == ranks
        for group in LACKING:
            restart(nodes, group)
        # A problem of the new ranks would have appeared by then.
        time.sleep(scale(3 * READ_PERIOD_S))
        assert list_problems(node) == []
        assert nodes.pids("rank")["n0 rank/plain/0"] == ranks["n0 rank/plain/0"]
