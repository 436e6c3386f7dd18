"""The traffic of a real prefill rank and a real decode rank behind the sample proxy."""

import pytest

from tests.support.ascend_cluster import RANK_PORT, build_cluster_file, build_group, running
from tests.support.counting_client import compare_with_client

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1200)]


def test_a_request_through_prefill_and_decode_counts_once(lab):
    beside = {"port": RANK_PORT + 100, "devices": {"n0": [1]}, "kv_connector": {"mooncake": {"kv_port": 30200}}}
    groups = {
        "prefill": build_group(lab, {"n0": 1}, role="producer", kv_connector={"mooncake": {"kv_port": 30100}}),
        "decode": build_group(lab, {"n0": 1}, role="consumer", **beside),
    }
    router = {"node": "n0", "script": str(lab.proxy), "prefill": "prefill", "decode": "decode"}
    with running(build_cluster_file(lab, groups, router=router), 1) as cluster:
        with cluster["n0"].namespace.entered():
            traffic = compare_with_client(cluster["n0"])
        rates = [figures["requests_per_s"] for figures in traffic["groups"].values()]
        assert rates == pytest.approx([traffic["total"]["requests_per_s"]] * 2, rel=0.1)
