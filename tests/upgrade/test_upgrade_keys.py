"""An upgrade gives no rank a key that its clients lack, and takes none away."""

import pytest

from tests.node.test_own_key import KEY, RANK, RELAY, assert_needs_key, request, restart_rank, wait_for_problem
from tests.support.rank_client import url
from tests.support.revisions import apply_changes
from tests.support.routed_node import routed_file
from tests.upgrade.upgraded_node import list_pending, start_old_cluster, start_unsecured_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]


@pytest.mark.parametrize("problem", ["has changed in its source", "VLLM_API_KEY of a is empty"])
def test_an_open_cluster_stays_open(tmp_path, monkeypatch, problem):
    (tmp_path / "key.sh").write_text("export VLLM_API_KEY=\n" if "empty" in problem else "true\n")
    if "empty" not in problem:
        monkeypatch.setenv("VLLM_API_KEY", KEY)
    with start_unsecured_cluster(
        routed_file({"a": {}}, RELAY).changed({"env_from": [tmp_path / "key.sh"]})
    ) as cluster:
        node = cluster["n0"]
        node.wait_members(a="in")
        node.upgrade()
        node.wait("the report", lambda: problem in str(node.status()))
        assert list_pending(node) == []
        restart_rank(node)
        if "empty" in problem:
            assert problem in apply_changes(node, {"restarts.max_delay": "77s"}, code=1)
        node.kill_everything()
        node.start()
        node.wait_members(a="in")
        assert (request(node.router), request(url(node, RANK))) == (200, 200)


@pytest.mark.parametrize("key", [KEY, ""])
def test_the_key_of_the_daemon_stays_and_so_does_the_lack_of_one(monkeypatch, key):
    monkeypatch.setenv("VLLM_API_KEY", key) if key else monkeypatch.delenv("VLLM_API_KEY", raising=False)
    with start_old_cluster(routed_file({"a": {}}, RELAY)) as cluster:
        node = cluster["n0"]
        node.wait_members(a="in")
        pid = node.pids()[RANK]
        node.upgrade()
        apply_changes(node, {"restarts.max_delay": "77s"})
        assert (list_pending(node), node.pids()[RANK]) == ([], pid)
        restart_rank(node)
        for base in (node.router, url(node, RANK)):
            assert (request(base), request(base, key)) == (401 if key else 200, 200)


def test_a_key_whose_file_has_vanished_before_the_upgrade_is_kept(tmp_path):
    (tmp_path / "key").write_text(KEY)
    (tmp_path / "key.sh").write_text(f"export VLLM_API_KEY=$(cat {tmp_path}/key)\n")
    with start_unsecured_cluster(
        routed_file({"a": {}}, RELAY).changed({"env_from": [tmp_path / "key.sh"]})
    ) as cluster:
        node = cluster["n0"]
        node.wait_members(a="in")
        (tmp_path / "key").unlink()
        node.upgrade()
        wait_for_problem(node, "has vanished from its source")
        restart_rank(node)
        assert_needs_key(node)


def test_an_open_model_beside_one_with_a_key_stays_open_and_blocks_no_change(tmp_path):
    (tmp_path / "key.sh").write_text(f"export KEY_OF_B={KEY}\n")
    with_key = {"model": "b", "args": {}, "env": {"VLLM_API_KEY": "${KEY_OF_B}"}}
    file = routed_file({"a": {}, "b": with_key}, RELAY | {"groups": ["a", "b"]})
    with start_unsecured_cluster(file.changed({"router.guard": True, "env_from": [tmp_path / "key.sh"]})) as cluster:
        node = cluster["n0"]
        node.wait_members(a="in", b="in")
        node.upgrade()
        wait_for_problem(node, "a has no API key, although b has one")
        apply_changes(node, {"groups.a.args.max-num-seqs": 8}, "--rollout")
        assert (request(node.router), request(node.router, model="b")) == (200, 401)
