"""`deploy` gives a new cluster certificates, and an existing one only with `--secure`."""

import pytest

from tests.support import netns
from tests.support.cluster_file import REMOVED
from tests.support.images import IMAGE, LIMITS, add_podman, needs_podman
from tests.support.releases import LAST_RELEASE, VERSION_0_6_0, build_release
from tests.support.ssh_site import MODEL, WITH_ETCD

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def is_etcd_open(host):
    request = f'curl -s -m 5 -d \'{{"key":"Lw=="}}\' http://{netns.address(0)}:2379/v3/kv/range || :'
    return "cluster_id" in host.sh(request)


def deploy_unsecured(site, *words):
    for release in (VERSION_0_6_0, LAST_RELEASE):
        site.deploy(*words, program=build_release(release) / "yrnode")


def add_third_host(site):
    site.change({"nodes.npu3.address": netns.address(2), "groups.on-npu3": {"ranks": {"npu3": 1}, "model": MODEL}})
    return site.add_host()


def test_a_new_cluster_gets_certificates_without_a_key_in_its_file(site):
    first, second = site.add_host(), site.add_host()
    site.write_file({"etcd.tls": REMOVED})
    assert "the deployment creates a CA" in site.deploy(WITH_ETCD)
    assert not is_etcd_open(second)
    with site.unchanged():
        assert "the hosts have this file and this yrnode" in site.deploy(WITH_ETCD, "--secure")
    third = add_third_host(site)
    site.deploy(WITH_ETCD)
    assert all(host.fetch_status()["ready"] for host in (first, second, third))


def test_an_upgraded_cluster_grows_without_certificates_until_it_is_secured(site):
    first, second = site.add_host(), site.add_host()
    # Behind a relay, the ranks would have to restart between the two upgrades.
    site.write_file({"etcd.tls": REMOVED, "router": REMOVED})
    deploy_unsecured(site, WITH_ETCD)
    before = second.pids()
    third = add_third_host(site)
    site.deploy(WITH_ETCD)
    site.change({"etcd.nodes": ["npu1", "npu2", "npu3"]})
    assert "yrnode deploy --secure" in site.deploy(WITH_ETCD)
    assert is_etcd_open(second)
    assert second.pids().items() >= before.items()

    with site.unchanged():
        plan = site.deploy(WITH_ETCD, "--secure", "--dry-run")
    assert "stop yrnode with all its components" in plan
    assert "OUTAGE" in plan
    assert site.complete(site.deploy(WITH_ETCD, "--secure")) == 4
    assert not is_etcd_open(second)
    assert [host.fetch_status()["config"]["revision"] for host in (first, second, third)] == [4, 4, 4]
    with site.unchanged():
        assert "the hosts have this file and this yrnode" in site.deploy(WITH_ETCD)


@needs_podman
def test_containers_are_upgraded_and_secured_by_one_command(site):
    hosts = [add_podman(site.add_host()) for _ in range(2)]
    site.write_file({"etcd.tls": REMOVED, "deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
    deploy_unsecured(site)
    assert is_etcd_open(hosts[1])
    assert site.complete(site.deploy("--secure")) == 4
    assert not is_etcd_open(hosts[1])
