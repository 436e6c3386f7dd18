"""A host or container without a datasystem gets one, from the first use to the removal."""

import os
import sys

import pytest

from tests.support.cluster_file import STORE
from tests.support.host_inventory import list_changes, take_inventory
from tests.support.images import IMAGE, LIMITS, add_podman, build_image, needs_podman
from tests.support.ssh_site import PROGRAMS, VENV, copy_as_version

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
COPY = "/usr/lib/yrnode/programs/dscli-"
OWN = "/opt/own"
PYTHON = os.path.realpath(sys.executable)
OWN_FILES = {
    "/usr/local/bin/dscli": f"#!{PYTHON}\nfrom yr.datasystem.cli.command import main\nmain()\n",
    f"{os.path.dirname(os.__file__)}/site-packages/own.pth": OWN,
}


def assert_only_in_use(host, directory):
    """The worker and the ranks have loaded the datasystem from there, and their files still exist."""
    maps = host.sh("cat /proc/[0-9]*/maps 2>/dev/null | grep -o '/.*/yr/datasystem/.*' | sort -u").splitlines()
    assert any(path.endswith("datasystem_worker") for path in maps)
    assert [path for path in maps if not path.startswith(directory) or path.endswith("(deleted)")] == []


def leave_out_datasystem(directory):
    """Return an option of `deploy` for an operator who lacks the wheel of the datasystem."""
    for wheel in VENV.glob("wheels/*.whl"):
        if not wheel.name.startswith("openyuanrong"):
            (directory / wheel.name).symlink_to(wheel)
    return f"--packages={directory}"


@needs_podman
def test_the_life_of_a_copy(site, installed, tmp_path):
    host = add_podman(site.add_host())
    (wheel,) = VENV.glob("wheels/openyuanrong*.whl")
    host.run(sys.executable, "-m", "pip", "install", "-q", "--no-index", "-t", OWN, str(wheel))
    build_image(host, "own:1", files=OWN_FILES)
    before = take_inventory(host)
    deploy = {"image": IMAGE, "container_options": list(LIMITS), "mounts": [OWN]}
    site.write_file({"deploy": deploy, "groups.on-npu1.ranks.npu1": 2})
    site.change({"datasystem": {"shared_memory": "256MB"}, "groups.on-npu1.kv_connector": STORE})
    assert "copy etcd, keepalived, nft, the datasystem;" in site.deploy()
    site.operate("verify")
    assert_only_in_use(host, COPY)

    pids = host.pids()
    site.program = copy_as_version(installed, "0.99.0", tmp_path)
    assert "npu1: upgraded" in site.deploy(leave_out_datasystem(tmp_path))
    assert [name for name, pid in host.pids().items() if pid != pids[name] and name != "router"] == []
    assert_only_in_use(host, COPY)

    site.change({"deploy.image": "own:1"})
    assert "use the datasystem of /usr/local/bin/dscli" in site.deploy()
    assert_only_in_use(host, OWN)

    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()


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
