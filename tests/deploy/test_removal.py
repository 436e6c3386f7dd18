"""`deploy --remove` on hosts that serve."""

import json
import socket

import pytest

from tests.interface.described_json import list_violations
from tests.support.cluster_file import REMOVED
from tests.support.host_inventory import list_changes, take_inventory
from tests.support.images import IMAGE, LIMITS, add_podman, needs_podman
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.ssh_site import WITH_ETCD
from tests.support.waiting import wait_until
from yrnode.config.port_filter import get_table_name

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
BESIDE_OURS = ("/etc/yrnode", "/usr/lib/yrnode", "/var/lib/yrnode", "/var/lib/yrnode/etcd", "/var/log/yrnode")
READ_DATA = "cd /var/lib/yrnode; cat ownership.key; stat -c %w etcd/member"


def test_the_hosts_are_as_before(site):
    service, bare = hosts = site.add_host("systemd"), site.add_host()
    site.write_file({"nodes.npu2.state_dir": "/srv/a b/state", "nodes.npu2.log_dir": "/var/log"})
    bare.write("/etc/yrnode/cluster.yaml", "cluster: prod")
    bare.sh("ln -s /opt/own/yrnode /usr/bin/yrnode; nft add table ip own; echo own >/var/log/worker.log")
    before = [take_inventory(host) for host in hosts]
    assert site.complete(site.deploy(WITH_ETCD)) == 4
    for directory in BESIDE_OURS:
        service.write(f"{directory}/notes.log", "own")

    with site.unchanged():
        plan = json.loads(site.deploy("--remove", "--purge", "--dry-run", "-ojson").splitlines()[-1])
        assert site.run("deploy", "cluster.yaml", "--remove", code=2).endswith("pass --yes to confirm\n")
    assert not list_violations("deploy", [plan])
    assert any("API keys" in line and "usage" in line and "yrnode backup" in line for line in plan["warnings"])
    assert set(plan["steps"]["npu1"]) >= {
        "stop yrnode and all its components",
        "disable yrnode.service",
        "remove the nftables table yrnode_10_77_0_100",
        f"remove the nftables table {get_table_name('prod', 'npu1')}",
        "remove the user yrnode-etcd",
    }

    site.operate("backup", "backup.tar.gz")
    # Its components go on without a daemon.
    bare.sh("daemon=$(cat '/srv/a b/state/yrnode.lock'); kill -9 $(ps -o ppid= $daemon) $daemon")
    site.deploy("--remove", kill_at=": stopped")
    site.deploy("--remove")
    left = list_changes(service, before[0])
    assert left >= {"/var/lib/yrnode/etcd/member", "/var/log/yrnode/etcd.log", "/etc/passwd"}
    assert left.isdisjoint({"process", "nft", "address", "/usr/bin/yrnode", "/etc/yrnode/certs", "/run/yrnode"})
    assert "there is nothing to remove" in site.deploy("--remove")

    assert "npu1: /var/lib/yrnode/etcd/notes.log" in site.deploy("--remove", "--purge")
    assert list_changes(service, before[0]) == {*BESIDE_OURS, *(f"{path}/notes.log" for path in BESIDE_OURS)}
    assert service.sh("find /var/lib/yrnode -nouser") == ""
    assert list_changes(bare, before[1]) == set()
    assert "has nothing that yrnode deploy has created" in site.deploy("--remove", "--purge")
    assert "Next: yrnode deploy" in site.operate("restore", "backup.tar.gz", "--yes").stdout
    assert service.sh("cat /var/lib/yrnode/first-revision").strip() == "2"


@needs_podman
def test_a_container_goes_and_its_data_is_used_again(site):
    host = add_podman(site.add_host("systemd"))
    host.systemctl("disable", "podman-restart")
    # An image that the user has committed from our container passes its label on.
    host.run("podman", "create", "--name=own", "--net=host", f"--label=yrnode.image={IMAGE}", IMAGE, "env")
    site.write_file({"deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
    before = take_inventory(host)
    site.deploy()
    data = host.sh(READ_DATA)
    assert "remove the container yrnode," in site.deploy("--remove")
    assert site.complete(site.deploy()) == 4
    assert host.sh(READ_DATA) == data
    site.operate("keys", "add", "team-a", "--yes")
    assert f"on {socket.gethostname()} via npu1" in site.operate("keys", "list").stdout
    site.operate("backup", "backup.tar.gz")
    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()

    site.operate("restore", "backup.tar.gz", "--yes")
    site.deploy()
    wait_until(lambda: "restore-" not in host.run("ls", "/var/lib/yrnode"))
    assert "team-a" in site.operate("keys", "list").stdout
    assert "nothing new" in site.operate("restore", "backup.tar.gz", "--yes").stdout
    assert "nothing new" in host.sh("cd /root; yrnode backup a.tar.gz; yrnode restore a.tar.gz --yes; rm a.tar.gz")
    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()


def test_a_host_that_the_previous_release_has_deployed(site):
    host = site.add_host("systemd")
    site.write_file({"router": REMOVED})
    before = take_inventory(host)
    site.deploy(WITH_ETCD, program=build_release(LAST_RELEASE) / "yrnode")
    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()
