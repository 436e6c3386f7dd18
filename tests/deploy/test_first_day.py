"""Empty hosts become a cluster, which then grows. The tests share it, in their order."""

import contextlib
import shlex
import time
import urllib.error
import urllib.request

import pytest

from tests.docs.test_docs_first_steps import list_commands
from tests.support.etcd import ETCD
from tests.support.node import open_url
from tests.support.ssh_site import ADDRESS, MODEL, SshSite
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.heavy, pytest.mark.timeout(900)]
INIT, DEPLOY, STATUS, VERIFY = list_commands("docs/guides/deploy.md", blocks_only=True)[:4]
VALUES = {"/models/GLM-5.2-w4a8": MODEL, "10.0.0.100": ADDRESS, "etcd=./etcd": f"etcd={ETCD}"}


@contextlib.contextmanager
def follow_tutorial(program, host_count):
    with SshSite(program) as site:
        site.add_host("systemd")
        for _ in range(host_count - 1):
            site.add_host()
        values = {**VALUES, "npu[1-4]": f"npu[1-{host_count}]"}
        with site.unchanged():
            began_at = time.monotonic()
            # These hosts have vLLM and the cache without a container.
            words = shlex.split(INIT.replace("--image $IMAGE", ""))
            site.run(*(values.get(word, word) for word in words[1:]))
        site.output = site.run(*DEPLOY.split()[1:], "--yes", "--timeout=5m")
        site.first_text = site.file.read_text()
        print(f"{site.first_text}\n{time.monotonic() - began_at:.0f} s, {len(site.first_text.splitlines())} lines")
        yield site


@pytest.fixture(scope="module")
def site(installed):
    with follow_tutorial(installed, 2) as site:
        yield site


def request_models(site, server, key):
    """Return the status of the response."""
    request = urllib.request.Request(f"http://{server}/v1/models", None, {"Authorization": f"Bearer {key}"})
    try:
        with site.desk.entered(), open_url(request, timeout=scale(60)) as response:
            return response.status
    except urllib.error.HTTPError as e:
        return e.code


def assert_serves_as_in_tutorial(site):
    assert site.output.endswith(f"model demo at http://{ADDRESS}:8000/v1\n")
    assert "max-model-len: 32768 tokens in replica1, " in site.output
    assert site.complete(site.output) == 4
    assert site.run_printed_request(site.output)["usage"]["completion_tokens"]
    assert site.read_key() not in site.output
    assert [request_models(site, url, "") for url in (f"{ADDRESS}:8000", "10.77.0.1:6600")] == [401, 401]
    first = site.hosts["npu1"]
    assert first.pids().keys() == {"etcd", "coordinator", "worker", "rank/replica1/0", "router", "service/keepalived"}
    assert first.systemctl("is-enabled", "yrnode") == "enabled"
    secret = first.sh("cd /etc/yrnode; runuser -u guest -- find . -type f ! -readable | sort")
    assert secret.split() == ["./certs/node.key", "./cluster.key.sh", "./cluster.yaml"]
    assert "SERVING" in site.operate(*STATUS.split()[1:]).stdout
    assert f"{len(site.hosts)} of {len(site.hosts)} ranks tested" in site.operate(*VERIFY.split()[1:]).stdout
    assert "cluster.yaml equals revision 1" in site.operate("apply", "--dry-run").stdout


@pytest.mark.release
def test_the_four_hosts_of_the_tutorial(installed):
    with follow_tutorial(installed, 4) as site:
        assert_serves_as_in_tutorial(site)


def test_two_commands(site):
    assert_serves_as_in_tutorial(site)


def test_a_second_run_changes_nothing(site):
    local = {file: file.stat().st_mtime_ns for file in site.dir.rglob("*")}
    with site.unchanged():
        assert "the hosts have this file and this yrnode" in site.run("deploy", "cluster.yaml")
    assert {file: file.stat().st_mtime_ns for file in site.dir.rglob("*")} == local


def test_a_third_host_joins_and_the_first_file_is_stale(site):
    before = {name: host.pids() for name, host in site.hosts.items()}
    third = site.add_host()
    file = site.read_file()
    site.change(
        {
            "nodes.npu3.address": "10.77.0.3",
            "groups.replica3": {**file["groups"]["replica1"], "ranks": {"npu3": 1}},
            "router.groups": [*file["router"]["groups"], "replica3"],
        }
    )
    with site.desk.entered(), SteadyClient(f"http://{ADDRESS}:8000", key=site.read_key()) as client:
        output = site.deploy()
    client.assert_nothing_lost()
    print(f"{client.sent} requests, none lost")
    assert "differs from the running revision 1" in output
    assert third.status()["traffic"]["groups"]["replica3"]
    assert "10.77.0.3:6600" in str(site.hosts["npu1"].status()["router"])
    assert {name: site.hosts[name].pids() for name in before} == before

    site.file.write_text(site.first_text)
    with site.unchanged():
        assert "is stale: it is revision 1, and the cluster has revision 2" in site.deploy(code=1)


def test_an_edited_key_is_rolled_out(installed):
    with follow_tutorial(installed, 2) as site:
        old = site.read_key()
        (site.dir / "cluster.key.sh").write_text("export VLLM_API_KEY=the-new-key\n")
        output = site.deploy()
        assert "the script with the API key has changed" in output
        assert site.run_printed_request(output)["usage"]["completion_tokens"]
        for server in (f"{ADDRESS}:8000", "10.77.0.2:6600"):
            assert [request_models(site, server, key) for key in (old, "the-new-key")] == [401, 200]
        assert "the hosts have this file and this yrnode" in site.deploy()
