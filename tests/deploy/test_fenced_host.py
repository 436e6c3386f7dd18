"""Three hosts with containers are changed while one is dead or sick. The tests share them, in their order."""

import pytest

from tests.support.images import IMAGE, LIMITS, NEW_IMAGE, add_podman, needs_podman
from tests.support.ssh_site import ADDRESS, MODEL, SshSite
from tests.support.steady_client import SteadyClient
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_podman]


@pytest.fixture(scope="module")
def site(installed):
    with SshSite(installed) as site:
        for _ in range(3):
            add_podman(site.add_host())
        site.write_file({"deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
        site.change({f"groups.on-{name}.args.served-model-name": "demo" for name in site.hosts})
        site.deploy()
        yield site


def read_status(site):
    return site.hosts["npu1"].status()


def switch_off(site):
    site.switch.cut("npu3")
    site.hosts["npu3"].sh(f"podman stop -t 0 yrnode; ip address flush to {ADDRESS}/32")
    wait_until(lambda: read_status(site)["nodes"]["npu3"]["state"] == "absent", 60)


def fence(site):
    site.hosts["npu1"].run("yrnode", "fence", "npu3", "--confirm-off")


def switch_on(site):
    site.switch.mend("npu3")
    site.hosts["npu3"].run("podman", "start", "yrnode")


def change_flag(site, value):
    site.change({f"groups.on-{name}.args.max-num-seqs": value for name in site.hosts})


def list_hosts_with_flag(site, value):
    return [name for name, host in site.hosts.items() if f"--max-num-seqs {value}" in host.run("ps", "axww")]


def test_a_flag_changes_on_the_others_and_the_host_gets_it_when_it_returns(site):
    switch_off(site)
    change_flag(site, 17)
    site.change({"router.relay.max_waiting": 500})
    assert "run: yrnode fence npu3 --confirm-off" in site.deploy(code=1)
    fence(site)
    with site.desk.entered(), SteadyClient(f"http://{ADDRESS}:8000") as client:
        output = site.deploy()
    client.assert_nothing_lost()
    print(f"{client.sent} requests, none lost")
    assert "npu3 is skipped because it is fenced: ssh: " in output
    assert "leaving out on-npu3: node npu3 is fenced" in output
    assert list_hosts_with_flag(site, 17) == ["npu1", "npu2"]

    switch_on(site)
    wait_until(lambda: read_status(site)["service"]["state"] == "serving", 90)
    assert list_hosts_with_flag(site, 17) == ["npu1", "npu2", "npu3"]
    assert read_status(site)["config"]["notices"] == []


def test_a_serving_host_without_its_weights_keeps_its_rank(site):
    sick = site.hosts["npu2"]
    sick.run("mv", f"{MODEL}/model.safetensors", "/root")
    change_flag(site, 18)
    output = site.deploy()
    sick.run("mv", "/root/model.safetensors", MODEL)
    assert "only a warning, because the cluster already serves with it" in output
    assert "skipping on-npu2: node npu2 rejects revision" in output
    assert list_hosts_with_flag(site, 18) == ["npu1", "npu3"]


def test_a_host_that_has_missed_an_image_waits_for_a_deployment(site):
    switch_off(site)
    fence(site)
    site.change({"deploy.image": NEW_IMAGE})
    site.deploy()

    switch_on(site)
    wait_until(lambda: "wrong-image" in read_status(site)["nodes"]["npu3"]["problems"], 90)
    print(text := site.hosts["npu1"].run("yrnode", "status", check=False))
    assert "action needed: run yrnode deploy" in text
    assert site.hosts["npu3"].pids()["rank/on-npu3/0"] is None

    assert "\nSERVING\n" in site.deploy()
    assert read_status(site)["config"]["images"] == dict.fromkeys(site.hosts, NEW_IMAGE)
