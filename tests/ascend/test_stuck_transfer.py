"""A real decode engine uses CPU time while it waits for a transfer, which must not count as a compilation."""

import pytest

from tests.support.ascend_cluster import build_cluster_file, build_group, running

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1500)]


def test_a_rollout_whose_transfers_hang_returns(lab, tmp_path):
    (tmp_path / "transfer").write_text("hang")
    connector = {"mooncake": {}}
    faults = {"ASCEND_LAB_FAULTS": "/no-faults"}
    groups = {
        "prefill": build_group(lab, {"n0": 1}, role="producer", peer="decode", kv_connector=connector),
        "decode": build_group(lab, {"n1": 1}, role="consumer", peer="prefill", kv_connector=connector, env=faults),
    }
    file = build_cluster_file(lab, groups)
    with running(file, 2) as cluster:
        node = cluster["n0"]
        node.config.write_text(str(file.changed({"groups.decode.env.ASCEND_LAB_FAULTS": tmp_path})))
        done = node.cli("apply", "--rollout", "--yes", timeout=480)
        print(done.stdout, done.stderr, cluster["n1"].tail())
        assert done.returncode == 1
        assert "check canary keeps failing" in done.stderr
        assert "returns to revision 1" in done.stderr
