"""Three hosts are operated and changed while one is dead, as in docs/guides/nodes.md.

The tests share them. The last one replaces a host.
"""

import json

import pytest

from tests.deploy.test_three_containers import TEXT, collect_from_all, type_command
from tests.support.cluster_file import REMOVED
from tests.support.ssh_site import ADDRESS, MODEL, VENV, WITH_ETCD, SshSite
from tests.support.steady_client import SteadyClient
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
GROUPS = ("replica1", "replica2", "replica3")


@pytest.fixture(scope="module")
def shared():
    with SshSite(VENV / "bin/yrnode") as site:
        for init in ("systemd", "none", "none"):
            site.add_host(init)
        site.run("init", "--hosts=npu[1-3]", "--model", MODEL, "--address", ADDRESS, WITH_ETCD, "--no-api-key")
        no_cache = {"datasystem": False} | {f"groups.{name}.kv_connector": REMOVED for name in GROUPS}
        site.change({"cluster": "prod", **no_cache})
        site.deploy()
        site.is_first_off = False
        yield site


@pytest.fixture
def healthy(shared):
    if shared.is_first_off:
        boot_first(shared)
    return shared


@pytest.fixture
def without_first(shared):
    """A command from the operator's machine tries that host first."""
    if not shared.is_first_off:
        cut_power(shared, "npu1")
        shared.is_first_off = True
    return shared


def read_status(site):
    return site.hosts["npu2"].fetch_status()


def wait_for_status(site, condition):
    wait_until(lambda: condition(read_status(site)), 120, lambda: site.hosts["npu2"].sh("yrnode status || :"), 1)


def cut_power(site, name):
    site.power_off(name, orderly=False)
    wait_for_status(site, lambda status: status["nodes"][name]["state"] == "absent" and status["etcd"]["available"])


def boot_first(site):
    site.boot("npu1")
    site.is_first_off = False
    wait_for_status(site, lambda status: status["service"]["state"] == "serving")


def fence(site, name):
    site.operate("fence", name, "--confirm-off", "--yes")


def list_hosts_with_flag(site, names):
    return [name for name in names if "--max-num-seqs 17" in site.hosts[name].run("ps", "axww")]


def test_status_and_collect_use_the_other_hosts(without_first):
    assert json.loads(without_first.operate("status", "-o", "json").stdout)["node"] in ("npu2", "npu3")
    assert collect_from_all(without_first, code=1) == ["npu2", "npu3"]


def test_drain_and_start_of_another_host(without_first):
    site = without_first
    assert "pass --yes to confirm" in site.operate("drain", "npu2", code=2).stderr
    assert "npu2: stopped" in site.operate("drain", "npu2", "--yes", "--reason", TEXT).stdout
    assert TEXT in read_status(site)["operator_requests"]["npu2"]["reason"]
    site.operate("start", "npu2", "--yes")
    wait_for_status(site, lambda status: status["ready"])


def test_apply_asks(without_first):
    site = without_first
    site.change({"groups.replica3.args.seed": 2})
    name = f"{TEXT}.yaml"
    (site.dir / name).write_text(site.file.read_text())
    with type_command(site, "apply", name) as terminal:
        terminal.expect("[y/N] ")
        terminal.type("y\n")
        assert terminal.wait() == 0, terminal.read()
        assert f"\n{name}, compared with revision" in terminal.read()
    assert "seed: 2" in site.hosts["npu3"].run("yrnode", "config", "show")


def test_a_flag_changes_on_the_others_and_the_fenced_host_gets_it_when_it_returns(without_first):
    site = without_first
    site.change({f"groups.{name}.args.max-num-seqs": 17 for name in GROUPS} | {"router.relay.max_waiting": 500})
    fence(site, "npu1")
    with site.desk.entered(), SteadyClient(f"http://{ADDRESS}:8000") as client:
        output = site.deploy()
    client.assert_nothing_lost()
    print(f"{client.sent} requests, none lost")
    assert "npu1 is skipped because it is fenced: ssh: " in output
    assert "leaving out replica1: node npu1 is fenced" in output
    assert list_hosts_with_flag(site, ["npu2", "npu3"]) == ["npu2", "npu3"]

    boot_first(site)
    assert list_hosts_with_flag(site, site.hosts) == ["npu1", "npu2", "npu3"]
    assert read_status(site)["config"]["notices"] == []


def test_a_new_machine_with_another_address(healthy):
    """The dead one has a member of etcd, a router and a replica."""
    site = healthy
    before = site.hosts["npu1"].pids()
    cut_power(site, "npu3")
    fence(site, "npu3")
    new = site.add_host()
    # As an operator does, wherever the name stands in the file.
    site.file.write_text(site.file.read_text().replace("npu3", "npu4").replace("10.77.0.3", "10.77.0.4"))
    assert site.complete(site.deploy()) == 4
    assert new.pids().keys() >= {"etcd", "rank/replica3/0", "router"}
    assert site.hosts["npu1"].pids()["rank/replica1/0"] == before["rank/replica1/0"]
