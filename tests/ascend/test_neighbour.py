"""What a fourth host and an ordinary user get from a cluster of three hosts that `init` and `deploy` have set up."""

import json
import re
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from tests.ascend.test_readme_commands import (
    MODEL_NAME,
    add_lab_host,
    count_hits,
    create_lab_without_datasystem,
    read_commands,
    shares_blocks,
)
from tests.support import netns, stranger
from tests.support.block_cluster import A, B, create_text
from tests.support.etcd import ETCD, find_executable
from tests.support.images import LIMITS, needs_podman
from tests.support.node import open_url
from tests.support.ssh_site import ADDRESS, VENV, SshSite
from tests.support.stranger import DROPPED, REJECTED, REQUESTS, UNREACHABLE
from tests.support.waiting import scale, wait_until

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(2400), needs_podman]
C = f"http://{netns.address(2)}:6600"
WORKER, COORDINATOR = 18481, 31511
DESK = "10.77.0.200"
INFERENCE = {"/v1/completions": 401, "/invocations": 401, "/tokenize": 401}
NO_ETCD = dict.fromkeys(REQUESTS["etcd"], REJECTED)
PORTS = {
    8000: ("model", INFERENCE | {"/metrics": 401}),
    6600: ("model", INFERENCE | {"/metrics": 200}),
    2379: ("etcd", NO_ETCD),
    2380: ("etcd", NO_ETCD),
    WORKER: ("cache", REJECTED),
    COORDINATOR: ("other", "connects"),
    8471: ("daemon", dict.fromkeys(REQUESTS["daemon"], REJECTED)),
    8470: ("daemon", {"/status": 200, "/control/stop": 405}),
}
"""By port: how the stranger tries it, and what it gets if it reaches the port."""


@dataclass(frozen=True, order=True)
class Listener:
    port: int
    address: str
    program: str
    protocol: str

    @property
    def is_local(self):
        return self.address in ("127.0.0.1", "[::1]")

    @property
    def is_of_engine(self):
        """Whether it is one of the ports between vLLM's processes, which have no authentication."""
        return self.port not in PORTS and self.program.lower().startswith("vllm")

    @property
    def is_filtered(self):
        return not self.is_local and (self.is_of_engine or self.port in (WORKER, COORDINATOR))

    @property
    def attempt(self):
        """Its row of `PORTS`. No result is right for an unknown port."""
        return ("other", "connects") if self.is_of_engine else PORTS.get(self.port, ("other", None))


def list_listeners(host):
    """List the TCP and UDP ports, without that of the test's sshd."""
    found = re.findall(r'(?m)^(\w+) .* (\S+):(\d+) +\S+ +users:\(\("([^"]+)"', lines := host.run("ss", "-Hltunp"))
    assert len(found) == len(lines.splitlines()), lines
    listeners = {Listener(int(port), address, program, protocol) for protocol, address, port, program in found}
    return sorted(listener for listener in listeners if listener.program != "sshd")


def try_from_desk(site, kind, address, port, variables=None):
    words = [*site.desk.prefix, sys.executable, stranger.__file__, kind, address, str(port)]
    return json.loads(subprocess.check_output(words, env=variables or {}, timeout=scale(300)))


def try_all_from_desk(site, address, listeners):
    """The attempts overlap, because a dropped one takes seconds."""
    with ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda each: try_from_desk(site, each.attempt[0], address, each.port), listeners)
        return dict(zip(listeners, results, strict=True))


def remove_worker_from_desk(site):
    """Run the datasystem's own command against the worker of npu1, and return its result."""
    nodes = [name for name, host in site.hosts.items() if host.pids().get("coordinator")]
    coordinators = ",".join(f"{site.read_file()['nodes'][name]['address']}:{COORDINATOR}" for name in nodes)
    options = f"--coordinator_address={coordinators}", f"--worker_address={netns.address(0)}:{WORKER}", "--force"
    words = [*site.desk.prefix, VENV / "bin/dscli", "delete", "cluster", *options]
    done = subprocess.run(words, cwd=site.dir, env={}, capture_output=True, timeout=scale(300), check=False)
    print(done.stdout.decode()[:2000], done.stderr.decode()[:2000])
    return json.loads(done.stdout)


def list_problems(site, kind):
    return [json.dumps(each) for each in site.hosts["npu1"].fetch_status()["problems"] if each["kind"] == kind]


def try_as_guest(host, kind, address, port):
    words = ["runuser", "-u", "guest", "--", sys.executable, stranger.__file__, kind, address, str(port)]
    return json.loads(host.run(*words, timeout=300))


@pytest.fixture(scope="module")
def site(lab, tmp_path_factory):
    lab = create_lab_without_datasystem(lab.release, tmp_path_factory.mktemp("neighbour") / "lab")
    init, deploy = ([word.replace("npu[1-2]", "npu[1-3]") for word in words] for words in read_commands())
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(3):
            add_lab_host(site, lab)
        shutil.copy(find_executable(ETCD), site.dir / "etcd")
        site.run(init[0], *(f"--container-option={option}" for option in LIMITS), *init[1:])
        site.output = site.run(*deploy, "--yes", "--timeout=15m")
        yield site


def test_the_printed_request_is_served(site):
    assert site.run_printed_request(site.output)["choices"]
    assert "every host can" not in site.output


def test_no_port_of_ours_serves_a_stranger(site):
    # With parameters, pytest would run it after the last test, which allows the stranger.
    for index in range(3):
        assert_ports_are_closed(site, index)


def assert_ports_are_closed(site, index):
    host, own = site.hosts[f"npu{index + 1}"], netns.address(index)
    listeners = list_listeners(host)
    # The filter covers only TCP.
    assert [listener for listener in listeners if listener.protocol != "tcp"] == []
    from_desk = try_all_from_desk(site, own, listeners)
    results, expected = {}, {}
    for listener in listeners:
        kind, result = listener.attempt
        local = listener.address.strip("[]") if listener.is_local else own
        results[listener] = from_desk[listener], try_as_guest(host, kind, local, listener.port)
        of_stranger = UNREACHABLE if listener.is_local else result
        expected[listener] = DROPPED if listener.is_filtered else of_stranger, result
        print(f"{listener.address}:{listener.port} of {listener.program}: {results[listener]}")
    assert results == expected
    assert {listener.port for listener in results} >= PORTS.keys() - (
        set() if host.pids().get("coordinator") else {COORDINATOR}
    )
    assert all(listener.is_local for listener in results if listener.port == 8470)


def test_the_stranger_removes_no_worker_and_the_status_names_it(site):
    assert remove_worker_from_desk(site)["status"] != "OK"
    wait_until(lambda: list_problems(site, "dropped-connections"), 60)
    assert all(DESK in each and "network.allow" in each for each in list_problems(site, "dropped-connections"))
    assert not list_problems(site, "port-filter")


def test_a_local_user_finds_no_key(site):
    host = site.hosts["npu1"]
    lines = host.run("cat", "/var/lib/yrnode/cache-keys.env").splitlines()
    secrets = [site.read_key(), *(line.partition("=")[2] for line in lines if "SECRET" in line)]
    assert len(secrets) == 2
    places = "/etc/yrnode /var/lib/yrnode /var/log/yrnode /run/yrnode /proc/[0-9]*/cmdline /proc/[0-9]*/environ"
    search = f"grep -rlsF -D skip -f - {places}"
    assert host.run("sh", "-c", search, stdin="\n".join(secrets), check=False)
    assert not host.run("runuser", "-u", "guest", "--", "sh", "-c", search, stdin="\n".join(secrets), check=False)


def test_a_block_of_one_host_hits_on_the_others(site):
    # vllm-ascend 0.35 saves in the background, so a lookup may precede the save.
    for writer, reader in ((A, B), (B, C), (C, A)):
        wait_until(lambda writer=writer, reader=reader: shares_blocks(site, writer, reader), 60)


def complete(site, key, prompt, base=f"http://{ADDRESS}:8000"):
    """Return the status."""
    body = json.dumps({"model": MODEL_NAME, "prompt": prompt, "max_tokens": 4}).encode()
    request = urllib.request.Request(
        f"{base}/v1/completions", body, site.headers | {"Authorization": f"Bearer {key}"}
    )
    try:
        with site.desk.entered(), open_url(request, timeout=scale(120)) as response:
            assert json.load(response)["choices"][0]["text"] == "aaaa"
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def test_a_named_key_works_only_at_the_relays_and_shares_no_block(site):
    key = json.loads(site.operate("keys", "add", "team-a", "-o", "json").stdout)["key"]
    relays = [f"http://{netns.address(index)}:8000" for index in range(3)]
    prompt = create_text(6.5)
    assert [complete(site, key, "Hello", base) for base in (*relays, A)] == [200, 200, 200, 401]
    assert complete(site, key, prompt) == 200
    before = count_hits(site, A)
    assert complete(site, site.read_key(), prompt, A) == 200
    assert count_hits(site, A) == before
    site.operate("keys", "revoke", "team-a")
    assert [complete(site, key, "Hello", base) for base in relays] == [401, 401, 401]


def test_the_same_attempts_succeed_once_the_host_is_allowed(site):
    """It is the last test, because it disturbs the cache."""
    host, own = site.hosts["npu1"], netns.address(0)
    before = host.pids()
    # The file of `init` has no such section.
    site.file.write_text(f"{site.file.read_text()}network: {{allow: [{DESK}]}}\n")
    site.operate("apply", "--yes")
    wait_until(lambda: not list_problems(site, "dropped-connections"), 60)
    assert host.pids() == before
    filtered = [listener for listener in list_listeners(host) if listener.is_filtered]
    assert {listener.port for listener in filtered} >= {WORKER, COORDINATOR}
    assert try_all_from_desk(site, own, filtered) == {listener: listener.attempt[1] for listener in filtered}

    lines = host.run("cat", "/var/lib/yrnode/cache-keys.env").splitlines()
    variables = dict(line.removeprefix("export ").split("=", 1) for line in lines if "=" in line)
    assert try_from_desk(site, "cache", own, WORKER, variables) == "writes"
    removal = remove_worker_from_desk(site)
    assert (removal["status"], len(removal["deleted_members"])) == ("OK", 1)
