"""`deploy` upgrades running hosts from the previous release, and finishes an upgrade that was interrupted."""

import json
import re
import urllib.error
import urllib.request

import pytest

from bench.week.client import Client
from bench.week.record import Outcome
from tests.support import netns
from tests.support.cluster_file import REMOVED, STORE
from tests.support.etcd import ETCD
from tests.support.images import IMAGE, LIMITS, add_podman, list_containers, needs_podman
from tests.support.node import open_url
from tests.support.releases import FORMAT_2, LAST_RELEASE, VERSION_0_6_0, build_release
from tests.support.ssh_site import ADDRESS, MODEL, WITH_ETCD
from tests.support.vllm import read_external_hits
from tests.support.waiting import scale, wait_until
from yrnode import __version__
from yrnode.deploy.hosts.supported_versions import PREVIOUS_RELEASE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
KEY = "the-key-of-the-clients"
KEY_SCRIPT = "/etc/yrnode/key.sh"
PROMPT_WORDS = 2000
"""Far more than the checks of a rank send."""


def deploy_previous_release(site, *words):
    site.deploy(*words, program=build_release(LAST_RELEASE) / "yrnode")


def list_versions(hosts):
    return [host.fetch_status()["version"] for host in hosts]


def list_other_pids(hosts, group):
    """Return the PIDs of all components except the ranks of this group."""
    return [{name: pid for name, pid in host.pids().items() if f"/{group}/" not in name} for host in hosts]


def read_generations(host):
    return {name: group["generation"] for name, group in host.fetch_status()["cluster_groups"].items()}


def send_prompt(base, prompt, headers):
    body = json.dumps({"model": MODEL, "prompt": prompt, "max_tokens": 1}).encode()
    with open_url(urllib.request.Request(f"{base}/v1/completions", body, headers), timeout=scale(60)) as response:
        response.read()


def count_external_hits(site, index, word):
    """Send a long prompt of this word to a host's rank, and return how many tokens it has loaded for it."""
    base = f"http://{netns.address(index)}:6600"
    with site.desk.entered():
        before = read_external_hits(base)
        send_prompt(base, " ".join(f"{word}{number}" for number in range(PROMPT_WORDS)), site.headers)
        return read_external_hits(base) - before


def assert_key_is_required(site):
    with site.desk.entered(), pytest.raises(urllib.error.HTTPError, match="401"):
        send_prompt(f"http://{ADDRESS}:8000", "hello", {"Content-Type": "application/json"})


@needs_podman
def test_three_containers_are_upgraded_under_traffic_while_a_rank_is_killed(site):
    hosts = [add_podman(site.add_host()) for _ in range(3)]
    script = f"export VLLM_API_KEY={KEY}\n"
    (site.dir / "cluster.key.sh").write_text(script)
    for host in hosts:
        host.write(KEY_SCRIPT, script)
    # Streams then overlap, so the killed rank has some.
    slow = {"model": MODEL, "kv_connector": STORE, "args": {"fake-token-time": 0.03}}
    groups = {
        "mixed": {"ranks": {"npu1": 1, "npu2": 1}, **slow},
        "other": {"ranks": {"npu3": 1}, **slow},
    }
    deploy = {"image": IMAGE, "container_options": list(LIMITS)}
    site.write_file({"groups": groups, "router.groups": list(groups), "deploy": deploy})
    site.change({"datasystem": {"shared_memory": "256MB"}, "env_from": [KEY_SCRIPT]})
    deploy_previous_release(site)
    assert count_external_hits(site, 2, "old") < PROMPT_WORDS / 2
    before = list_other_pids(hosts, "mixed")
    assert all(pid for pids in before for pid in pids.values())
    assert all(pids.keys() >= {"etcd", "worker", "router"} for pids in before)
    generations = read_generations(hosts[0])
    ranks = [host.pids()[f"rank/mixed/{number}"] for number, host in enumerate(hosts[:2])]

    with Client(site.desk, f"http://{ADDRESS}:8000", MODEL, waits=True, headers=site.headers) as client:
        site.deploy(kill_at="npu1: upgraded")
        assert list_versions(hosts) == [__version__, PREVIOUS_RELEASE, PREVIOUS_RELEASE]
        assert hosts[0].pids()["rank/mixed/0"] == ranks[0]
        for host in hosts:
            # Only the host has this file, so its command must carry it into the container.
            host.write("/root/new.yaml", site.file.read_text())
            assert "vllm" in host.run("yrnode", "render", "--config", "/root/new.yaml")

        hosts[1].run("podman", "exec", "yrnode", "sh", "-c", f"kill -KILL {ranks[1]}")
        generations["mixed"] += 1
        wait_until(lambda: all(read_generations(host) == generations for host in hosts), 60)
        wait_until(lambda: all(host.fetch_status()["ready"] for host in hosts), 120)
        restarted = [host.pids() for host in hosts]
        assert restarted[0]["rank/mixed/0"] != ranks[0]
        assert restarted[1]["rank/mixed/1"] != ranks[1]
        # Each release has started one of these ranks, and neither has the prompt in its own cache.
        assert min(count_external_hits(site, index, "old") for index in (0, 1)) > 0.9 * PROMPT_WORDS
        assert_key_is_required(site)
        assert site.complete(site.deploy()) == 4
        assert_key_is_required(site)
        assert count_external_hits(site, 0, "new") < PROMPT_WORDS / 2
        assert min(count_external_hits(site, index, "new") for index in (1, 2)) > 0.9 * PROMPT_WORDS

    print(f"{len(client.requests)} requests")
    assert {(request.outcome, request.error) for request in client.requests} == {(Outcome.ANSWERED, "")}
    assert list_versions(hosts) == [__version__] * 3
    assert list_other_pids(hosts, "mixed") == before
    assert ([host.pids() for host in hosts], read_generations(hosts[0])) == (restarted, generations)
    assert [list_containers(host) for host in hosts] == [{"yrnode": f"{IMAGE} true always"}] * 3
    with site.unchanged():
        assert "the hosts have this file and this yrnode" in site.deploy()
        refusal = site.deploy(program=build_release(LAST_RELEASE) / "yrnode", code=1)
    assert f"deploy with {__version__} or later" in refusal


def interrupt_upgrade(site, count):
    """Return the hosts, of which only the first one is upgraded. The file is edited together with the upgrade."""
    hosts = [site.add_host() for _ in range(count)]
    site.write_file({"router": {"kind": "relay", "node": "npu1", "groups": ["on-npu1"]}})
    deploy_previous_release(site, WITH_ETCD)
    site.change({"restarts.max_delay": "59s"})
    site.deploy(WITH_ETCD, kill_at="npu1: upgraded")
    assert list_versions(hosts) == [__version__] + [PREVIOUS_RELEASE] * (count - 1)
    return hosts


def test_an_edited_file_with_a_new_host_repairs_an_interrupted_upgrade(site):
    first, second = interrupt_upgrade(site, 2)
    before = first.pids()
    second.sh(f"mv {MODEL} /models/moved")
    second.run("kill", "-KILL", str(second.pids()["rank/on-npu2/0"]))
    wait_until(lambda: not second.fetch_status()["ready"])
    site.change({"groups.on-npu2.model": "/models/moved"})
    refused = site.operate("apply", "--yes", "--node=npu1", code=1)
    assert PREVIOUS_RELEASE in refused.stderr

    third = site.add_host()
    # The cluster has run without the port filter.
    third.run("rm", "/usr/local/bin/nft")
    site.change({"nodes.npu3.address": netns.address(2), "groups.on-npu3": {"ranks": {"npu3": 1}, "model": MODEL}})
    assert site.complete(site.deploy(WITH_ETCD)) == 4
    assert list_versions([first, second, third]) == [__version__] * 3
    assert all(host.fetch_status()["ready"] for host in (first, second, third))
    assert first.pids() == before


def test_an_interrupted_upgrade_ends_without_an_unreachable_host(site):
    *others, last = interrupt_upgrade(site, 3)
    before = [host.pids() for host in others]
    site.power_off("npu3", orderly=False)
    wait_until(lambda: others[0].fetch_status()["nodes"]["npu3"]["state"] == "absent", 60)
    assert "run: yrnode fence npu3 --confirm-off" in site.deploy(WITH_ETCD, code=1)
    others[0].run("yrnode", "fence", "npu3", "--confirm-off")
    assert "skipped: npu3" in site.deploy(WITH_ETCD)
    assert list_versions(others) == [__version__] * 2
    assert others[0].fetch_status()["config"]["revision"] == 2

    site.boot("npu3")
    last.sh("setsid yrnode run --init </dev/null >/var/log/old.log 2>&1 &")
    wait_until(lambda: last.status().get("version") == PREVIOUS_RELEASE, 60)
    assert "npu3: upgraded" in site.deploy(WITH_ETCD)
    assert last.fetch_status()["ready"]
    assert [host.pids() for host in others] == before


def test_an_upgrade_is_refused_until_the_processes_of_the_release_before_last_have_restarted(site):
    # Delete in 0.9.0.
    host = site.add_host()
    aside = {"ranks": {"npu1": 1}, "model": MODEL, "devices": {"npu1": [1]}, "port": 6700}
    site.write_file({"router": {"kind": "relay", "node": "npu1", "groups": ["on-npu1"]}, "groups.aside": aside})
    site.deploy(WITH_ETCD, program=build_release(VERSION_0_6_0) / "yrnode")
    deploy_previous_release(site, WITH_ETCD)
    steps = ["restart on-npu1", "restart router --node npu1"]
    while steps:
        with site.unchanged():
            refusal = site.deploy(WITH_ETCD, code=1)
        assert sorted(re.findall("first run: yrnode (.*)", refusal)) == steps
        before = host.pids()
        host.run("yrnode", *steps.pop().split(), "--yes")
        wait_until(lambda before=before: host.pids() != before and host.fetch_status()["ready"], 120)
    before = host.pids()
    assert "npu1: upgraded" in site.deploy(WITH_ETCD)
    assert host.pids() == before


def test_an_older_release_is_refused_until_it_is_stopped(site):
    host = site.add_host()
    site.write_file({"router": REMOVED, "etcd": {"nodes": ["npu1"]}, "bin": {"etcd": str(ETCD)}})
    host.write("/etc/yrnode/cluster.yaml", site.file.read_text())
    host.run("ln", "-s", str(build_release(FORMAT_2) / "yrnode"), "/usr/bin/yrnode")
    host.sh("setsid yrnode run </dev/null >/var/log/old.log 2>&1 &")
    wait_until(lambda: host.status().get("ready"), 120)
    with site.unchanged():
        refusal = site.deploy(code=1)
    assert "npu1: it runs yrnode 0.1.0" in refusal
    assert f"deploy with {PREVIOUS_RELEASE} first, or stop yrnode on all hosts" in refusal

    host.sh("kill $(cat /var/lib/yrnode/yrnode.lock); flock -w 120 /var/lib/yrnode/yrnode.lock true")
    assert site.complete(site.deploy()) == 4
    assert list_versions([host]) == [__version__]
