"""The steps of docs/guides/machine-died.md, for a machine with a member of etcd, a router and a replica."""

import pytest

from tests.support.ssh_site import ADDRESS, MODEL, PROGRAMS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def test_a_new_machine_with_another_address(site):
    first, *_ = hosts = [site.add_host() for _ in range(4)]
    first.run("rm", "/usr/local/bin/dscli")
    site.run("init", "--hosts=npu[1-3]", "--model", MODEL, "--address", ADDRESS)
    site.deploy(*PROGRAMS)
    before = first.pids()

    site.switch.cut("npu3")
    hosts[2].close()
    wait_until(lambda: first.status()["nodes"]["npu3"]["state"] != "up")
    wait_until(lambda: "done" in first.sh("yrnode fence npu3 --confirm-off --yes && echo done || :"))
    # As an operator does, wherever the name stands in the file that init has written.
    site.file.write_text(site.file.read_text().replace("npu3", "npu4").replace("10.77.0.3", "10.77.0.4"))
    assert site.complete(site.deploy(*PROGRAMS)) == 4
    assert hosts[3].pids().keys() >= {"etcd", "rank/replica3/0", "router"}
    assert first.pids()["rank/replica1/0"] == before["rank/replica1/0"]
