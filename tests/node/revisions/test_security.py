"""Which clusters are secured, and where their default certificates are."""

from dataclasses import replace

import pytest

from tests.support.cluster_file import REMOVED, ClusterFile
from tests.support.commands import call_yrnode
from yrnode.cli.daemon import _require_certificates
from yrnode.config.layout import list_etcd_endpoints
from yrnode.config.load import read_cluster_file
from yrnode.config.ports import find_peer_port
from yrnode.deploy.hosts.connected_hosts import is_secured
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.security import keep_security
from yrnode.node.revisions.startup import find_local_config

TWO = ClusterFile(
    cluster="c",
    nodes={"a": {"address": "10.0.0.1", "nic": "lo"}, "b": {"address": "10.0.0.2"}},
    bin={"vllm": ["python", "-m", "yrnode.fake_vllm"]},
    datasystem=False,
    groups={"serve": {"ranks": {"a": 1}, "model": "/m"}},
    **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
)
ONE = {"nodes.b": REMOVED}


def write_node(directory, changes, *, has_run=None):
    """Return the path of the cluster file. `has_run`: the mark of the saved revision, if there is one."""
    file = directory / "cluster.yaml"
    file.write_text(str(TWO.changed(changes)))
    if has_run is not None:
        revision = Revision(1, file.read_text(), is_secured=has_run)
        files = RevisionFiles(directory / "state")
        files.save_text(revision)
        files.save_state(SavedRevisions(revision.id, file=str(file), node="a"))
    return str(file)


@pytest.mark.parametrize(
    ("changes", "directory", "endpoint", "peer_port"),
    [
        ({}, "certs", "https://10.0.0.1:2379", 8471),
        (ONE, "state/certs", "https://127.0.0.1:2379", None),
        ({"etcd.tls": "./own"}, "own", "https://10.0.0.1:2379", 8471),
        ({"network.trusted": True}, None, "http://10.0.0.1:2379", None),
        ({"etcd.external": ["http://10.0.0.9:2379"]}, None, "http://10.0.0.9:2379", None),
    ],
)
def test_a_new_cluster_is_secured_whatever_its_file_says_of_etcd(tmp_path, changes, directory, endpoint, peer_port):
    local = find_local_config(write_node(tmp_path, changes), "a")
    cluster = local.renderer.parse_revision(local.current)
    assert cluster == local.cluster
    assert cluster.is_secured
    assert (cluster.etcd.tls and cluster.etcd.tls.directory) == (directory and tmp_path / directory)
    assert (list_etcd_endpoints(cluster), find_peer_port(cluster, "a")) == ((endpoint,), peer_port)


@pytest.mark.parametrize("changes", [{}, ONE])
@pytest.mark.parametrize("damaged", ["", "revisions.json", "revisions/*"])
def test_an_earlier_cluster_gets_no_certificates_even_with_damaged_state(tmp_path, changes, damaged):
    file = write_node(tmp_path, changes, has_run=False)
    for path in (tmp_path / "state").glob(damaged) if damaged else ():
        path.write_text("{")
    local = find_local_config(file, "a")
    assert (local.current.is_secured, local.cluster.etcd.tls) == (False, None)


def test_a_node_that_has_only_waited_for_etcd_is_still_new(tmp_path):
    file = write_node(tmp_path, {})
    RevisionFiles(tmp_path / "state").save_state(SavedRevisions(file=file, node="a"))
    assert find_local_config(file, "a").current.is_secured


@pytest.mark.parametrize(("value", "has_run"), [("", None), ("0", None), ("1", True)])
def test_a_node_without_certificates_does_not_start_without_tls(tmp_path, monkeypatch, value, has_run):
    monkeypatch.setenv("YRNODE_JOIN_WITHOUT_TLS", value)
    with pytest.raises(UsageError, match="has no certificates") as error:
        _require_certificates(find_local_config(write_node(tmp_path, {}, has_run=has_run), "a"))
    assert ("YRNODE_JOIN_WITHOUT_TLS=1" in str(error.value)) is (has_run is None)


@pytest.mark.parametrize(("has_certificates", "scheme"), [(False, "http"), (True, "https")])
def test_a_first_start_that_is_told_to_joins_without_tls(tmp_path, monkeypatch, has_certificates, scheme):
    monkeypatch.setenv("YRNODE_JOIN_WITHOUT_TLS", "1")
    if has_certificates:
        (tmp_path / "certs").mkdir()
        (tmp_path / "certs/ca.crt").touch()
    local = _require_certificates(find_local_config(write_node(tmp_path, {}), "a"))
    assert list_etcd_endpoints(local.cluster) == (f"{scheme}://10.0.0.1:2379",)
    assert local.current.is_secured is has_certificates


def test_a_draft_in_another_directory_has_the_certificates_of_the_daemon(tmp_path):
    write_node(tmp_path, {}, has_run=True)
    (tmp_path / "drafts").mkdir()
    draft = read_cluster_file(write_node(tmp_path / "drafts", {}))
    assert keep_security(draft, tmp_path / "state").cluster.etcd.tls.directory == tmp_path / "certs"


def test_secure_changes_nothing_on_a_node_without_its_certificates(tmp_path):
    file = write_node(tmp_path, {}, has_run=False)
    words = ("apply", "--local", "--secure", "--yes", "--config", file, "--node", "a")
    plan = call_yrnode(*words, "--dry-run")
    assert (plan.returncode, "OUTAGE" in plan.stdout, "yrnode certs --install" in plan.stdout) == (0, True, True)
    refused = call_yrnode(*words)
    assert (refused.returncode, refused.stderr.count("\n"), "yrnode certs --install" in refused.stderr) == (
        2,
        1,
        True,
    )
    assert not find_local_config(file, "a").current.is_secured


OLD = Revision(1, "")
GUESSED = replace(OLD, is_secured=True)


@pytest.mark.parametrize(
    ("revisions", "expected"),
    [
        ([None, None], True),
        ([None, OLD], False),
        ([GUESSED, OLD], False),
        ([GUESSED, replace(OLD, number=2)], False),
        ([OLD, replace(GUESSED, number=2)], True),
    ],
)
def test_deploy_takes_the_mark_of_the_latest_revision(revisions, expected):
    assert is_secured(revisions) is expected
