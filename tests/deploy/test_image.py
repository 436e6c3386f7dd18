"""Images are rolled out with a real podman, and taken back. They have Python and the fake vLLM, but no yrnode."""

import pytest

from tests.support.cluster_file import REMOVED
from tests.support.images import (
    BROKEN_IMAGE,
    IMAGE,
    LIMITS,
    NEW_IMAGE,
    add_podman,
    build_image,
    list_containers,
    needs_podman,
)
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.ssh_site import MODEL
from yrnode.config.port_filter import get_node_groups, get_table_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), needs_podman]
ENTRY_POINT = r'ENTRYPOINT ["sh", "-c", "export OF_ENTRY=$RELEASE; exec \"$@\"", "--"]'


def read_rank_variables(host):
    pid = next(pid for name, pid in host.pids().items() if name.startswith("rank/"))
    return set(host.run("podman", "exec", "yrnode", "cat", f"/proc/{pid}/environ").split("\0"))


def test_one_host_returns_from_a_broken_image_and_takes_a_good_one(site):
    host = add_podman(site.add_host())
    site.write_file({"deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
    assert "mount a volume there" not in site.deploy()
    site.change({"deploy.image": BROKEN_IMAGE})
    assert "rolled back to the old container, which is serving" in site.deploy(code=1)
    assert list_containers(host) == {"yrnode": f"{IMAGE} true always"}
    site.change({"deploy.image": NEW_IMAGE})
    assert site.complete(site.deploy()) == 4
    assert "RELEASE=2" in read_rank_variables(host)
    assert list_containers(host) == {"yrnode": f"{NEW_IMAGE} true always", "yrnode-previous": f"{IMAGE} false no"}


def test_a_container_of_the_previous_release_keeps_its_options(site):
    host = add_podman(site.add_host())
    host.sh(f"mkdir /templates; echo chat >/templates/file; cp -r {MODEL} /models/next")
    build_image(host, "entry:1", ENTRY_POINT)
    site.write_file({"router": REMOVED})
    flags = [f"--image={IMAGE}", *(f"--container-option={word}" for word in (*LIMITS, "-v", "/templates:/t:ro"))]
    host.sh("mv /usr/local/bin/nft /root/nft")
    site.deploy(*flags, program=build_release(LAST_RELEASE) / "yrnode")
    host.sh("podman exec yrnode sh -c 'echo mine >/patch'")
    before = host.pids()
    assert "upgrade yrnode 0.7.0" in site.deploy(*flags)
    assert (host.pids(), host.status()["config"]["images"]) == (before, {"npu1": IMAGE})
    with site.unchanged():
        assert "to close them: yrnode deploy --filter" in (output := site.deploy(*flags))
        assert "the hosts have this file and this yrnode" in output
        assert "nftables on the host, or set network.filter to false" in site.deploy(*flags, "--filter", code=1)

    host.sh("mv /root/nft /usr/sbin/nft")
    assert "network.filter" in site.deploy(*flags, "--filter")
    rank = host.pids()["rank/on-npu1/0"]
    group = host.run("podman", "exec", "yrnode", "sed", "-n", "s/^Gid://p", f"/proc/{rank}/status").split()[0]
    assert int(group) in get_node_groups("prod", "npu1")
    assert get_table_name("prod", "npu1") in host.run("nft", "list", "tables")
    assert (host.pids()["etcd"], list_containers(host)) == (before["etcd"], {"yrnode": f"{IMAGE} true always"})

    first_file = site.read_file()
    site.change({"deploy": {"image": "entry:1"}, "groups.on-npu1.model": "/models/next"})
    output = site.deploy()
    assert "OUTAGE: no replica serves in place of on-npu1; etcd loses its quorum" in output
    assert f"image {IMAGE} -> entry:1, mounts /models/next)" in output
    assert site.complete(output) == 4
    assert host.sh("podman exec yrnode sh -c 'cat /t/file; echo /dev/davinci*'") == "chat\n/dev/davinci_manager"
    assert read_rank_variables(host) >= {"OF_ENTRY=1", "OMP_NUM_THREADS=1"}

    site.file.write_text(str(first_file.changed({"deploy": {"image": IMAGE}})))
    host.run("podman", "stop", "yrnode")
    assert site.complete(site.deploy()) == 4
    assert host.sh("podman exec yrnode cat /patch") == "mine"
