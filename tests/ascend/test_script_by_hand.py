"""A start script for vllm-ascend 0.18, copied into a cluster file by hand, serves with the latest release."""

import pytest

from tests.support import netns
from tests.support.ascend_cluster import RANK_PORT, build_cluster_file, build_group, running

pytestmark = [pytest.mark.ascend, pytest.mark.releases("0.35.0rc1"), pytest.mark.timeout(1200)]
CONNECTOR = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"lookup_rpc_port": "0", "backend": "yuanrong"},
}


def test_the_variable_of_the_script_reaches_a_backend_that_reads_only_a_file(lab):
    group = build_group(lab, {"n0": 1}, args={"kv-transfer-config": CONNECTOR})
    file = build_cluster_file(lab, {"serve": group}, env=lab.device_env, cache=True)
    file = file.changed({"env.DS_WORKER_ADDR": f"{netns.address(0)}:{file['datasystem']['port']}"})
    with running(file, 1) as cluster:
        node = cluster["n0"]
        assert node.chat(f"http://{netns.address(0)}:{RANK_PORT}") == "aaaa"
        log = (cluster.dir / "n0/log/rank-serve-0.log").read_text()
        assert "have the identity" in log
        assert "shares no cached blocks" not in log
