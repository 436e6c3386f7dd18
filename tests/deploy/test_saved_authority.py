"""The CA that a deployment keeps beside the cluster file."""

import stat

from tests.support.cluster_file import REMOTE_CLUSTER
from tests.support.synced_disk import SyncedDisk
from yrnode.deploy.hosts.files import Certificates
from yrnode.deploy.on_host.inspection import parse_for_host


def test_the_authority_survives_a_power_cut(tmp_path):
    ca_dir = tmp_path / "ca"
    disk = SyncedDisk(ca_dir)
    certificates = Certificates(parse_for_host(REMOTE_CLUSTER), ca_dir, tmp_path / "scratch")
    certificates.issue({"n0": {}})
    with disk.record_syncs():
        certificates.save()
    issued = tmp_path / "scratch/ca"
    assert disk.read_synced() == {name: (issued / name).read_bytes() for name in ("ca.key", "ca.crt", ".gitignore")}
    modes = {(file.suffix, stat.S_IMODE(file.stat().st_mode)) for file in ca_dir.rglob("*.*")}
    assert modes == {(".key", 0o600), (".crt", 0o644), ("", 0o644)}
