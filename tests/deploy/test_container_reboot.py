"""The systemd unit of a deployed container, with Docker and podman, on a host that really shuts down and boots."""

import json

import pytest

from tests.support import images
from tests.support.images import BROKEN_IMAGE, IMAGE, LIMITS, NEW_IMAGE
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.ssh_site import VENV, SshSite
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), images.needs_podman]
RUNTIMES = [pytest.param("docker", marks=[images.needs_docker, pytest.mark.release]), "podman"]
RANK = "rank/on-npu1/0"
SPARE_NPU = "/dev/davinci1"
"""The container has it, but no rank uses it."""
LOG_OPTIONS = ("--log-driver=json-file", "--log-opt=max-size=100m", "--log-opt=max-file=3")
REPLACED_ONCE = {"yrnode": f"{NEW_IMAGE} true no", "yrnode-previous": f"{IMAGE} false no"}


class ContainerNode:
    """A site's only host, after its first deployment."""

    def __init__(self, site, runtime, program=None):
        self.site = site
        self.runtime = runtime
        add_runtime = images.add_docker if runtime == "docker" else images.add_podman
        self.host = add_runtime(site.add_host("systemd"))
        self.add_spare_npu()
        options = [*LIMITS, *LOG_OPTIONS] if runtime == "docker" else list(LIMITS)
        site.write_file({"deploy": {"image": IMAGE, "container_options": options}})
        self._output = site.deploy(program=program)

    def add_spare_npu(self):
        self.host.run("mknod", SPARE_NPU, "c", "1", "3")

    def deploy_image(self, image, **options):
        self.site.change({"deploy.image": image})
        return self.site.deploy(**options)

    def list_containers(self):
        return images.list_containers(self.host, self.runtime)

    def identify_processes(self):
        """A restarted container could give its components the same PIDs again."""
        return self.host.run(self.runtime, "inspect", "--format={{.Id}} {{.State.Pid}}", "yrnode"), self.host.pids()

    def count_events(self, component, kind):
        events = map(json.loads, self.host.run("cat", "/var/lib/yrnode/events.jsonl").splitlines())
        return sum((event["target"], event["type"]) == (component, kind) for event in events)

    def read_log(self):
        return self.host.sh(f"{self.runtime} logs --tail=30 yrnode 2>&1 || :")

    def read_journal(self):
        return self.host.run("journalctl", "--unit=yrnode", "--lines=40")

    def wait(self, condition):
        wait_until(condition, 120, lambda: f"{self.read_journal()}\n{self.read_log()}", pause_s=1)

    def is_serving(self):
        try:
            return self.site.complete(self._output) == 4
        except OSError:
            return False

    def wait_until_serving(self):
        self.wait(lambda: self.host.show("ActiveState") == "active" and self.is_serving())


@pytest.fixture(scope="class", params=RUNTIMES)
def node(request):
    with SshSite(VENV / "bin/yrnode") as site:
        yield ContainerNode(site, request.param)


class TestLifeOfAContainer:
    """They share one deployment, and run in this order."""

    def test_the_unit_replaces_the_restart_policy(self, node):
        assert (node.host.show("ActiveState"), node.host.show("UnitFileState")) == ("active", "enabled")
        assert node.list_containers() == {"yrnode": f"{IMAGE} true no"}
        assert node.is_serving()

    @pytest.mark.parametrize("verb", ["restart", "reload"])
    def test_a_new_daemon_keeps_the_ranks(self, node, verb):
        processes = node.identify_processes()
        adoptions = node.count_events(RANK, "adopted")
        node.host.systemctl(verb, "yrnode")
        node.wait(lambda: node.count_events(RANK, "adopted") > adoptions)
        node.wait_until_serving()
        assert node.identify_processes() == processes

    def test_stop_and_start(self, node):
        node.host.systemctl("stop", "yrnode")
        assert node.list_containers() == {"yrnode": f"{IMAGE} false no"}
        assert node.host.show("ActiveState") == "inactive"
        node.host.systemctl("start", "yrnode")
        node.wait_until_serving()

    def test_a_killed_container_starts_again(self, node):
        node.host.run(node.runtime, "kill", "yrnode")
        node.wait(lambda: node.host.show("NRestarts") != "0")
        node.wait_until_serving()

    def test_the_unit_does_not_undo_a_stop(self, node):
        node.host.run(node.runtime, "stop", "yrnode")
        node.wait(lambda: node.host.show("ActiveState") == "inactive")
        node.host.systemctl("start", "yrnode")
        node.wait_until_serving()
        if node.runtime == "docker":
            node.host.systemctl("stop", "docker")
            node.wait(lambda: int(node.host.show("NRestarts")) >= 2)
            assert node.host.systemctl("is-active", "docker", check=False) == "inactive"
            node.host.systemctl("start", "docker")
            node.wait_until_serving()

    def test_a_reboot_with_a_late_npu(self, node):
        containers = node.list_containers()
        orderly_stops = node.count_events("etcd", "stopped")
        node.host.run("rm", SPARE_NPU)
        if node.runtime == "docker":
            # Some distributions enable only the socket.
            node.host.sh("systemctl disable docker.service; systemctl enable docker.socket")
        node.site.reboot("npu1")
        # Podman has stored the device's numbers, and starts without its file.
        node.wait(lambda: SPARE_NPU in node.read_journal() or node.host.show("ActiveState") == "active")
        node.add_spare_npu()
        node.wait_until_serving()
        assert node.list_containers() == containers
        assert node.count_events("etcd", "stopped") == orderly_stops + 1

    def test_an_npu_is_lost_in_a_power_cut(self, node):
        node.host.run("rm", SPARE_NPU)
        node.site.reboot("npu1", orderly=False)
        if node.runtime == "podman":
            node.wait_until_serving()
            node.host.systemctl("stop", "yrnode")
        assert f"{SPARE_NPU} is gone" in node.site.deploy()
        node.wait_until_serving()
        assert node.host.sh(f"{node.runtime} exec yrnode sh -c 'echo /dev/davinci*'") == "/dev/davinci_manager"

    def test_the_removal_leaves_no_unit(self, node):
        node.site.deploy("--remove")
        assert (node.host.show("LoadState"), node.host.show("ActiveState")) == ("not-found", "inactive")
        assert node.host.sh("find /etc/systemd /usr/lib/systemd /usr/libexec -name 'yrnode*'") == ""
        assert node.list_containers() == {}


@pytest.mark.release
@images.needs_docker
def test_docker_returns_from_a_broken_image_and_from_a_good_one(site):
    """test_image.py has both with podman."""
    node = ContainerNode(site, "docker")
    assert "this image is broken" in node.deploy_image(BROKEN_IMAGE, code=1)
    assert node.list_containers() == {"yrnode": f"{IMAGE} true no"}
    node.wait_until_serving()
    node.deploy_image(NEW_IMAGE)
    assert node.is_serving()

    # A script has to apply the earlier file first.
    node.deploy_image(IMAGE, code=1)
    assert node.list_containers() == REPLACED_ONCE
    site.operate("apply", "--yes")
    site.deploy()
    assert node.is_serving()
    assert node.list_containers()["yrnode"] == f"{IMAGE} true no"


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_an_upgraded_container_keeps_its_unit(site, runtime):
    node = ContainerNode(site, runtime, build_release(LAST_RELEASE) / "yrnode")
    unchanged = {"yrnode": f"{IMAGE} true no"}
    processes = node.identify_processes()
    assert "upgrade yrnode 0.7.0" in site.deploy()
    assert node.host.show("ActiveState") == "active"
    assert (node.identify_processes(), node.list_containers()) == (processes, unchanged)

    node.host.systemctl("stop", "yrnode")
    assert not node.is_serving()
    node.host.systemctl("start", "yrnode")
    node.wait_until_serving()
    site.reboot("npu1")
    node.wait_until_serving()
    assert node.list_containers() == unchanged

    node.deploy_image(NEW_IMAGE)
    site.reboot("npu1")
    node.wait_until_serving()
    assert node.list_containers() == REPLACED_ONCE
