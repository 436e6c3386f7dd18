"""The operator's packets are dropped in three phases of a new image. One group spans two hosts with podman."""

import contextlib
import copy
import shutil
import time
from functools import partial

import pytest

from tests.deploy.test_image import read_rank_variables
from tests.support.images import BROKEN_IMAGE, IMAGE, LIMITS, NEW_IMAGE, add_podman, build_image, needs_podman
from tests.support.ssh_site import MODEL
from tests.support.waiting import wait_until
from tests.support.webhook_receiver import WebhookReceiver

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(1500), needs_podman]
DEADLINE_S = 120
COMMAND = "yrnode deploy cluster.yaml"
GATED_SYNC = "while [ -e /run/gate -a -e /usr/lib/yrnode/next-image ]; do touch /run/arrived; sleep 0.2; done"
"""`deploy` runs `sync` between the drain and the step that changes the container."""


class LostOperator:
    def __init__(self, site):
        self.site = site
        self.hosts = [add_podman(site.add_host()) for _ in range(2)]
        for host in self.hosts:
            host.write_program("/usr/local/bin/sync", GATED_SYNC)
        self.second = copy.copy(site)
        self.second.desk = site.switch.add_host("second", "10.77.0.201")
        self.second.dir = site.dir / "second"
        self.second.dir.mkdir()
        shutil.copy(site.dir / "ssh", self.second.dir)
        with self.second.desk.entered():
            self.chat = site.enter_context(WebhookReceiver("10.77.0.201"))
        site.write_file(
            {
                "groups": {"pair": {"ranks": {"npu1": 1, "npu2": 1}, "model": MODEL, "args": {"fake-load-time": 5}}},
                "router.groups": ["pair"],
                "deploy": {"image": IMAGE, "container_options": list(LIMITS)},
                "notify": self.chat.build_settings(kinds=["json"]),
            }
        )
        self.first_output = site.deploy()

    def read_service(self):
        return self.hosts[0].status()["service"]

    def list_advice(self):
        problems = self.hosts[0].status()["problems"]
        return {(problem["kind"], *problem["advice"]["commands"]) for problem in problems}

    def list_ranks(self):
        return [pid for host in self.hosts for name, pid in host.pids().items() if name.startswith("rank/") and pid]

    def wait(self, condition):
        wait_until(condition, DEADLINE_S, partial(self.hosts[0].run, "yrnode", "status", check=False), pause_s=1)

    def build_release(self, image, release):
        for host in self.hosts:
            build_image(host, image, f"ENV RELEASE={release}")

    @contextlib.contextmanager
    def deploy_until(self, text, gated):
        """The `gated` hosts do not begin their change of container before the end of this block."""
        for host in gated:
            host.sh("rm -f /run/arrived; touch /run/gate")
        process = self.site.enter_context(self.site.start("deploy", "cluster.yaml", "--yes"))
        self.site.callback(process.kill)
        for line in process.stdout:
            print(line, end="", flush=True)
            if text in line:
                break
        else:
            pytest.fail(f"deploy exited before: {text}")
        for host in gated:
            self.wait(partial(host.run, "ls", "/run/arrived", check=False))
        yield process
        for host in gated:
            host.sh("rm /run/gate")

    @contextlib.contextmanager
    def cut_at(self, text, gated=()):
        """The network returns after this block and the end of the lease."""
        with self.deploy_until(text, gated) as process:
            self.site.switch.cut("desk")
            cut_at = time.monotonic()
        yield
        print(f"{time.monotonic() - cut_at:.0f} s after the cut: {self.read_service()['headline']}", flush=True)
        for host in self.hosts:
            host.sh("flock /usr/lib true")
        with self.site.unchanged():
            self.site.switch.mend("desk")
            rest = process.stdout.read()
            print(rest, flush=True)
        assert process.wait() == 1
        assert "the lease was lost" in rest.splitlines()[-1]
        assert "rolling back" not in rest

    def wait_until_serving(self, release):
        self.wait(lambda: self.read_service()["state"] == "serving")
        assert self.second.complete(self.first_output) == 4
        assert all(f"RELEASE={release}" in read_rank_variables(host) for host in self.hosts)

    def wait_until_held(self):
        self.wait(lambda: self.list_advice() == {("wrong-image", COMMAND)})
        assert (self.read_service()["state"], self.list_ranks()) == ("not-serving", [])

    def take_over(self, release):
        shutil.copy(self.site.file, self.second.dir)
        self.second.deploy()
        self.wait_until_serving(release)
        for host in self.hosts:
            host.sh("[ ! -e /usr/lib/yrnode/next-image ] && ! podman container exists yrnode-replaced")


def cut_after_the_drain(lab):
    lab.site.change({"deploy.image": NEW_IMAGE})
    with lab.cut_at("these hosts are updated together", gated=lab.hosts):
        assert (lab.list_advice(), lab.list_ranks()) == ({("deploying",)}, [])
        lab.wait_until_serving("1")
    lab.take_over("2")


def cut_between_two_hosts(lab):
    lab.build_release("serving:3", "3")
    lab.site.change({"deploy.image": "serving:3"})
    assert not any(COMMAND in message.text for message in lab.chat.list_messages())
    with lab.cut_at("npu1: yrnode runs in", gated=lab.hosts[1:]):
        lab.wait_until_held()
        lab.wait(lambda: any(COMMAND in m.text and "NOT SERVING" in m.text for m in lab.chat.list_messages()))
    print(lab.chat.list_messages()[-1].text)
    metrics = lab.hosts[0].run("curl", "-s", "--noproxy", "*", "127.0.0.1:8470/metrics").splitlines()
    assert any('kind="wrong-image"' in line and line.endswith(" 2.0") for line in metrics)
    assert "run: yrnode deploy" in lab.hosts[0].sh("! yrnode start pair --yes 2>&1")
    print(status := lab.hosts[0].run("yrnode", "status", check=False))
    assert "yrnode start" not in status
    lab.wait_until_held()
    lab.take_over("3")


def cut_while_the_ranks_start(lab):
    lab.build_release("serving:4", "4")
    lab.site.change({"deploy.image": "serving:4"})
    with lab.cut_at("waiting for pair"):
        lab.wait_until_serving("4")
    ranks = lab.list_ranks()
    lab.take_over("4")
    assert lab.list_ranks() == ranks


def roll_back_two_images_of_one_name(lab):
    for host in lab.hosts:
        host.sh("podman tag serving:4 saved; podman tag serving:3 serving:4")
    with lab.deploy_until("npu1: yrnode runs in", gated=lab.hosts[1:]) as process:
        process.kill()
    lab.wait_until_held()
    for host in lab.hosts:
        host.sh("podman tag saved serving:4")
    lab.take_over("4")


def test_the_cluster_serves_or_alerts_and_a_second_machine_takes_over(site):
    lab = LostOperator(site)
    cut_after_the_drain(lab)
    cut_between_two_hosts(lab)
    cut_while_the_ranks_start(lab)
    roll_back_two_images_of_one_name(lab)
    site.change({"deploy.image": BROKEN_IMAGE})
    assert "npu1, npu2: starting the old container" in site.deploy(code=1)
    lab.wait_until_serving("4")
