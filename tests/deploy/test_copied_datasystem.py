"""A host or container without a datasystem gets one, and a cluster keeps its release until it is moved."""

import os
import sys

import pytest

from bench.week.client import Client
from bench.week.record import Outcome
from tests.deploy.test_upgrade import PROMPT_WORDS, count_external_hits
from tests.support import netns
from tests.support.cluster_file import REMOVED, STORE
from tests.support.host_inventory import list_changes, take_inventory
from tests.support.images import IMAGE, LIMITS, add_podman, build_image, needs_podman
from tests.support.releases import ETCD_DATASYSTEM, VERSION_0_7_0, build_release
from tests.support.ssh_site import ADDRESS, MODEL, PROGRAMS, VENV, WITH_ETCD, copy_as_version
from yrnode.deploy.hosts.bundles import Bundles
from yrnode.deploy.ssh.wheels import Platform

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
COPY = "/usr/lib/yrnode/programs/dscli-"
OWN = "/opt/own"
PYTHON = os.path.realpath(sys.executable)
SITE_PACKAGES = "lib/python{}.{}/site-packages".format(*sys.version_info)
LATEST = Bundles(None, {}).list_locked_datasystems(Platform("3.12", "x86_64", 35))[0]


def assert_only_in_use(host, directory, release=LATEST):
    """The worker and the ranks have loaded this release from there, and their files still exist."""
    maps = host.sh("cat /proc/[0-9]*/maps 2>/dev/null | grep -o '/.*/yr/datasystem/.*' | sort -u").splitlines()
    assert any(path.endswith("datasystem_worker") for path in maps)
    assert [path for path in maps if not path.startswith(directory) or path.endswith("(deleted)")] == []
    (packages,) = {path.partition("/yr/")[0] for path in maps}
    host.run("test", "-d", f"{packages}/openyuanrong_datasystem-{release}.dist-info")


def leave_out_datasystem(directory, release=""):
    """Return an option of `deploy` for an operator who lacks this release of the datasystem, or all of them."""
    directory.mkdir()
    for wheel in VENV.glob("wheels/*.whl"):
        if not wheel.name.startswith(f"openyuanrong_datasystem-{release}"):
            (directory / wheel.name).symlink_to(wheel)
    return f"--packages={directory}"


def build_image_with(host, release):
    """Build the image `own:RELEASE`. Its datasystem is mounted, which is faster than a copy."""
    (wheel,) = VENV.glob(f"wheels/openyuanrong_datasystem-{release}-*.whl")
    home = f"{OWN}/{release}"
    host.run(sys.executable, "-m", "pip", "install", "-q", "--no-index", "-t", f"{home}/{SITE_PACKAGES}", str(wheel))
    host.write(f"{home}/bin/dscli", f"#!{PYTHON}\nfrom yr.datasystem.cli.command import main\nmain()\n")
    host.run("chmod", "+x", f"{home}/bin/dscli")
    files = {f"{os.path.dirname(os.__file__)}/site-packages/own.pth": f"{home}/{SITE_PACKAGES}"}
    build_image(host, f"own:{release}", f"ENV PATH={home}/bin:/usr/local/bin:/usr/bin", files=files)


@needs_podman
def test_the_life_of_a_copy(site, installed, tmp_path):
    host = add_podman(site.add_host())
    for release in (ETCD_DATASYSTEM, LATEST):
        build_image_with(host, release)
    before = take_inventory(host)
    deploy = {"image": IMAGE, "container_options": list(LIMITS), "mounts": [OWN]}
    site.write_file({"deploy": deploy, "groups.on-npu1.ranks.npu1": 2})
    site.change({"datasystem": {"shared_memory": "256MB"}, "groups.on-npu1.kv_connector": STORE})
    output = site.deploy(leave_out_datasystem(tmp_path / "earlier", LATEST))
    assert "copy etcd, keepalived, nft, the datasystem;" in output
    site.operate("verify")
    assert_only_in_use(host, COPY, ETCD_DATASYSTEM)

    pids = host.pids()
    site.program = copy_as_version(installed, "0.99.0", tmp_path)
    without_wheels = leave_out_datasystem(tmp_path / "none")
    assert "npu1: upgraded" in site.deploy(without_wheels)
    assert [name for name, pid in host.pids().items() if pid != pids[name] and name != "router"] == []
    assert_only_in_use(host, COPY, ETCD_DATASYSTEM)

    site.change({"deploy.image": f"own:{ETCD_DATASYSTEM}"})
    assert f"use the datasystem of {OWN}/{ETCD_DATASYSTEM}/bin/dscli" in site.deploy()
    assert_only_in_use(host, OWN, ETCD_DATASYSTEM)

    site.change({"deploy.image": f"own:{LATEST}"})
    with site.unchanged():
        assert f"openyuanrong-datasystem=={ETCD_DATASYSTEM}" in site.deploy(without_wheels, code=1)
    assert f"its own datasystem {LATEST} is not used" in site.deploy()
    assert_only_in_use(host, COPY, ETCD_DATASYSTEM)

    site.change({"datasystem.version": LATEST})
    assert "the cache starts empty" in site.deploy(without_wheels)
    site.operate("verify")
    assert_only_in_use(host, OWN)

    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()


@pytest.mark.heavy
def test_a_cluster_keeps_its_datasystem_until_the_operator_moves_it(site):
    hosts = [site.add_host() for _ in range(3)]
    for host in hosts:
        host.run("rm", "/usr/local/bin/dscli")
    replica = {"model": MODEL, "kv_connector": STORE, "args": {"fake-token-time": 0.03}}
    groups = {f"on-{name}": {"ranks": {name: 1}, **replica} for name in ("npu1", "npu2")}
    site.write_file({"groups": groups, "router.groups": list(groups), "datasystem": {"shared_memory": "256MB"}})
    (wheel,) = VENV.glob(f"wheels/openyuanrong_datasystem-{ETCD_DATASYSTEM}-*.whl")
    # The ranks' Python has an SDK, so no locked wheel would be copied.
    site.deploy(WITH_ETCD, f"--program=dscli={wheel}", program=build_release(VERSION_0_7_0) / "yrnode")
    assert count_external_hits(site, 0, "old") < PROMPT_WORDS / 2
    pids = [{name: pid for name, pid in host.pids().items() if name != "router"} for host in hosts]

    # This host brings the latest release.
    hosts.append(site.add_host())
    site.change({"nodes.npu4.address": netns.address(3)})
    assert "npu3: upgraded" in site.deploy(WITH_ETCD)
    assert all(old.items() <= host.pids().items() for old, host in zip(pids, hosts, strict=False))
    for host in hosts:
        assert_only_in_use(host, COPY, ETCD_DATASYSTEM)
    assert count_external_hits(site, 1, "old") > 0.9 * PROMPT_WORDS

    with Client(site.desk, f"http://{ADDRESS}:8000", MODEL, waits=True, headers=site.headers) as client:
        # With --yes, a file that equals an earlier revision would be refused as stale.
        rollback = {"datasystem.version": REMOVED, "restarts.limit": 7}
        for changes, release in (({"datasystem.version": LATEST}, LATEST), (rollback, ETCD_DATASYSTEM)):
            site.change(changes)
            assert "cache (the cache starts empty)" in site.deploy(WITH_ETCD)
            for host in hosts:
                assert_only_in_use(host, "/", release)
            assert ("coordinator" in hosts[0].pids()) == (release == LATEST)
            word = f"in{release}-"
            assert count_external_hits(site, 0, word) < PROMPT_WORDS / 2
            assert count_external_hits(site, 1, word) > 0.9 * PROMPT_WORDS
    print(f"{len(client.requests)} requests")
    assert {(request.outcome, request.error) for request in client.requests} == {(Outcome.ANSWERED, "")}


def test_other_users_can_use_the_given_wheels_on_a_bare_host(site):
    host = site.add_host()
    site.write_file(
        {
            "datasystem": {"shared_memory": "256MB"},
            "deploy.programs.dscli": str(VENV / "wheels"),
            "groups.on-npu1.kv_connector": STORE,
            "groups.on-npu1.user": "guest",
            "router.kind": "vllm-router",
        }
    )
    assert site.complete(site.deploy(*PROGRAMS)) == 4
    assert COPY in host.run("cat", f"/proc/{host.pids()['rank/on-npu1/0']}/environ")
    assert_only_in_use(host, COPY)
