"""Which local files a deployment needs beside the cluster file."""

import argparse
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.deploy.test_deploy_plan import observe_site
from tests.deploy.test_removal_limits import TEXT
from tests.support.cluster_file import REMOTE_CLUSTER
from yrnode.cli.host_options import add_host_options, read_supplies
from yrnode.deploy.hosts.connected_hosts import CLUSTER_FILE, ConnectedHosts, _require_copies
from yrnode.deploy.hosts.files import Certificates
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.plan.plan import build_plan
from yrnode.model.errors import UsageError


@pytest.fixture(scope="module")
def authorities(tmp_path_factory):
    """Return the directory of two CAs, and by name the files that a host may have."""
    directory = tmp_path_factory.mktemp("authorities")
    hosts = {"new": {}}
    for name, ca in (("ours", "ours"), ("renewed", "ours"), ("other", "other")):
        certificates = Certificates(parse_for_host(REMOTE_CLUSTER), directory / ca, tmp_path_factory.mktemp(name))
        hosts[name] = {path: file.content for path, file in certificates.issue({name: {}})[name].items()}
        certificates.save()
    shutil.copytree(directory / "ours", directory / "keyless", ignore=shutil.ignore_patterns("ca.key"))
    return directory, hosts


@pytest.mark.parametrize(
    ("ca", "second_host", "problem"),
    [
        ("missing", "ours", ""),
        ("missing", "renewed", ""),
        ("other", "ours", ""),
        ("ours", "new", ""),
        ("missing", "other", "b: its certificates were signed by a different CA than those of a"),
        ("missing", "new", "b: it needs a certificate, but the cluster's CA is not in"),
        ("other", "new", "b: it needs a certificate, but the cluster's CA is not in"),
        ("keyless", "new", "b: it needs a certificate, but .*ca.key is missing"),
    ],
)
def test_only_a_new_certificate_needs_the_ca(authorities, tmp_path, ca, second_host, problem):
    directory, hosts = authorities
    certificates = Certificates(parse_for_host(REMOTE_CLUSTER), directory / ca, tmp_path)
    with pytest.raises(HostsFailed, match=problem) if problem else nullcontext():
        issued = certificates.issue({"a": hosts["ours"], "b": hosts[second_host]})
        assert list(issued) == (["b"] if second_host == "new" else [])
    assert certificates.has_other_authority is (ca == "other")
    certificates.save()
    assert not (directory / "missing").exists()


@pytest.mark.parametrize(
    ("deployed", "has_copy", "is_kept"),
    [("./etcd", True, True), ("./etcd", False, False), ("./older-etcd", True, False), (None, True, False)],
)
def test_a_host_keeps_its_copy_of_a_program_that_this_machine_lacks(deployed, has_copy, is_kept):
    text = TEXT + "deploy: {programs: {etcd: ./etcd}}"
    node = Mock()
    node.name = "n0"
    node.read_files.return_value = {CLUSTER_FILE: text.replace("./etcd", deployed).encode()} if deployed else {}
    node.machine.host.list_existing.return_value = has_copy
    with nullcontext() if is_kept else pytest.raises(UsageError, match="there is no copy of it on n0"):
        _require_copies(
            ConnectedHosts(Mock(), parse_for_host(text), [node], Mock(), print), "etcd", Path("/desk/etcd")
        )


def test_a_missing_directory_of_packages_is_only_a_warning():
    site = observe_site({"deploy.packages": "/nowhere"})
    parser = argparse.ArgumentParser()
    add_host_options(parser)
    supplies = read_supplies(parser.parse_args([]), site.cluster.deploy)
    assert supplies.bundles._packages is None
    plan = build_plan(replace(site, absent_packages=supplies.absent_packages), is_unattended=True)
    assert plan.warnings == ["deploy.packages: /nowhere is not on this machine, so the default wheels are used"]
