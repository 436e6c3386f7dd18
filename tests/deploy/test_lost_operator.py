"""The operator's packets are dropped when one of two hosts has a new image. One group spans both, with podman."""

import copy
import shutil
import time
from functools import partial

import pytest

from tests.deploy.test_image import read_rank_variables
from tests.support.images import IMAGE, LIMITS, NEW_IMAGE, add_podman, needs_podman
from tests.support.ssh_site import MODEL
from tests.support.waiting import wait_until
from tests.support.webhook_receiver import WebhookReceiver

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_podman]
COMMAND = "yrnode deploy cluster.yaml"
GATED_SYNC = "while [ -e /run/gate -a -e /usr/lib/yrnode/next-image ]; do touch /run/arrived; sleep 0.2; done"
"""`deploy` runs `sync` between the drain and the step that changes the container."""


class LostOperator:
    def __init__(self, site):
        self.site = site
        self.hosts = [add_podman(site.add_host()) for _ in range(2)]
        self.second = copy.copy(site)
        self.second.desk = site.switch.add_host("second", "10.77.0.201")
        self.second.dir = site.dir / "second"
        self.second.dir.mkdir()
        shutil.copy(site.dir / "ssh", self.second.dir)
        with self.second.desk.entered():
            self.chat = site.enter_context(WebhookReceiver("10.77.0.201"))
        site.write_file(
            {
                "groups": {"pair": {"ranks": {"npu1": 1, "npu2": 1}, "model": MODEL}},
                "router.groups": ["pair"],
                "deploy": {"image": IMAGE, "container_options": list(LIMITS)},
                "notify": self.chat.build_settings(kinds=["json"]),
            }
        )
        site.deploy()

    def read_service(self):
        return self.hosts[0].status()["service"]

    def list_advice(self):
        problems = self.hosts[0].status()["problems"]
        return {(problem["kind"], *problem["advice"]["commands"]) for problem in problems}

    def list_ranks(self):
        return [pid for host in self.hosts for name, pid in host.pids().items() if name.startswith("rank/") and pid]

    def list_alerts(self):
        return [message.text for message in self.chat.list_messages() if COMMAND in message.text]

    def wait(self, condition):
        wait_until(condition, 120, partial(self.hosts[0].run, "yrnode", "status", check=False), pause_s=3)

    def deploy_to_first_host(self):
        """Return the running command. The second host waits at its gate."""
        gated = self.hosts[1]
        gated.write_program("/usr/local/bin/sync", GATED_SYNC)
        gated.sh("touch /run/gate")
        self.site.change({"deploy.image": NEW_IMAGE})
        process = self.site.enter_context(self.site.start("deploy", "cluster.yaml", "--yes"))
        self.site.callback(process.kill)
        for line in process.stdout:
            print(line, end="", flush=True)
            if "npu1: yrnode runs in" in line:
                self.wait(partial(gated.run, "ls", "/run/arrived", check=False))
                return process
        pytest.fail("deploy has exited before the first host got the image")

    def wait_until_held(self):
        self.wait(lambda: self.list_advice() == {("wrong-image", COMMAND)})
        assert (self.read_service()["state"], self.list_ranks()) == ("not-serving", [])


def test_the_cluster_alerts_and_a_second_machine_takes_over(site):
    lab = LostOperator(site)
    first, gated = lab.hosts
    process = lab.deploy_to_first_host()
    lab.wait(lambda: lab.list_advice() == {("deploying",)})
    assert (lab.list_ranks(), lab.list_alerts()) == ([], [])
    site.switch.cut("desk")
    cut_at = time.monotonic()
    gated.sh("rm /run/gate")

    lab.wait_until_held()
    lab.wait(lambda: any("NOT SERVING" in text for text in lab.list_alerts()))
    print(f"{time.monotonic() - cut_at:.0f} s after the cut: {lab.list_alerts()[-1]}")
    assert first.status()["operator_requests"] == {}
    metrics = first.run("curl", "-s", "--noproxy", "*", "127.0.0.1:8470/metrics").splitlines()
    assert any('kind="wrong-image"' in line and line.endswith(" 2.0") for line in metrics)
    assert "run: yrnode deploy" in first.sh("! yrnode start pair --yes 2>&1")
    assert "yrnode start" not in first.run("yrnode", "status", check=False)
    lab.wait_until_held()

    for host in lab.hosts:
        host.sh("flock /usr/lib true")
    with site.unchanged():
        site.switch.mend("desk")
        rest = process.stdout.read()
    assert process.wait() == 1
    assert "the lease was lost" in rest.splitlines()[-1]
    assert "rolling back" not in rest

    shutil.copy(site.file, lab.second.dir)
    assert lab.second.complete(lab.second.deploy()) == 4
    for host in lab.hosts:
        assert "RELEASE=2" in read_rank_variables(host)
        host.sh("[ ! -e /usr/lib/yrnode/next-image ] && ! podman container exists yrnode-replaced")
