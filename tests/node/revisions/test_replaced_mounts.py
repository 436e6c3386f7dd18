"""Every node reports the files that its host has replaced and its container has not got."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions, load
from yrnode.api.config_status import build_config_status
from yrnode.model.cluster import NodeRegistration
from yrnode.model.incident import NodeHealth
from yrnode.node.revisions import validation
from yrnode.policy.revisions.report import build_revision_report


@pytest.mark.parametrize(
    ("path", "mark", "is_listed"),
    [
        ("/opt/key.sh", "//deleted", True),
        ("/opt/key.sh", "", False),
        ("/templates", "//deleted", True),
        ("/opt/key", "//deleted", False),
        ("/key.sh", "//deleted", False),
        ("/etc/localtime", "//deleted", False),
    ],
)
def test_only_a_path_of_the_cluster_file_counts(monkeypatch, tmp_path, path, mark, is_listed):
    (tmp_path / "table").write_text(f"9 1 8:1 {path}{mark} {path} ro - ext4 /dev/a rw\n")
    monkeypatch.setattr(validation, "MOUNT_TABLE", tmp_path / "table")
    cluster = load(1, {"env_from": ["/opt/key.sh"], "groups.blue.args.chat-template": "/templates/a.jinja"}).cluster
    assert validation.list_replaced_mounts(cluster) == ([path] if is_listed else [])


def test_the_status_and_the_rollout_name_the_other_nodes():
    other = TwoRevisions({})
    other.state.revisions = replace(other.state.revisions, replaced_mounts="/opt/key.sh")
    node = NodeRegistration("id", health=NodeHealth(revisions=build_revision_report(other.create_snapshot())))
    state = (two := TwoRevisions({})).state
    assert build_config_status(two.create_snapshot())["notes"] == []
    state.cluster = replace(state.cluster, nodes={**state.cluster.nodes, "b": node, "c": node})
    config = build_config_status(two.create_snapshot())
    (text,) = (notice["text"] for notice in config["notices"] if notice["kind"] == "replaced-mounts")
    assert text.startswith("the container on b, c still has the old /opt/key.sh,")
    assert config["notes"] == [f"warning: {text}"]
