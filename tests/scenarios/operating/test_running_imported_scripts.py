"""The guides' scripts for three machines, imported and started by the commands of docs/guides/migrating.md.

Each machine has its own network, mounts and processes, so all use the default paths and ports.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import socket
import subprocess
import sys
import tarfile

import psutil
import pytest

from tests.docs.test_docs_first_steps import list_commands
from tests.support.etcd import ETCD_34
from tests.support.netns import Switch, require_namespaces
from tests.support.node import BIN
from tests.support.pages import ROOT
from tests.support.waiting import scale, wait_until
from tests.support.windows import add_windows

WINDOWS = {"yrnode.cli.peer_client.SILENCE_TIMEOUT_S": 10.0, "yrnode.api.command_stream.HEARTBEAT_S": 1.0}
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.windows(WINDOWS)]
SCRIPTS = ROOT / "tests/importer/scripts"
ADDRESSES = {"n0": "10.0.0.1", "n1": "10.0.0.2", "n2": "10.0.0.3"}
PEER_PORT = 8471
SECRET = "hush-of-the-script"
SET_UP = """
set -e
mount -t tmpfs layers layers
mkdir layers/upper layers/work
mount -t overlay -o lowerdir=/etc,upperdir=$PWD/layers/upper,workdir=$PWD/layers/work overlay /etc
mkdir -p /etc/yrnode
mount --bind etc/yrnode /etc/yrnode
for top in /var/lib /var/log /run /dev/shm; do mount -t tmpfs private $top; done
echo ready
# As the first process of the namespace, the shell reaps orphans, and ends everything when it ends.
cat
"""
PROGRAMS = {
    "vllm": f'exec {sys.executable} -m yrnode.fake_vllm "$@"',
    # /etc/yrnode of each machine is a directory below its address.
    "ssh": 'mkdir -p "$MACHINES/${1#root@}${2#mkdir -p }"',
    "scp": 'to=${3#root@}; cp "$1" "$2" "$MACHINES/${to%%:*}${to#*:}"',
}


class Machine:
    def __init__(self, where, network, address):
        self.network = network
        self.directory = where / address
        self.log = self.directory / "daemon.log"
        for name in ("layers", "etc/yrnode"):
            (self.directory / name).mkdir(parents=True)
        path = f"{where}/programs:/usr/sbin:/usr/bin:/sbin:/bin"
        env = {"PATH": path, "HOME": str(self.directory), "LANG": "C.UTF-8", "MACHINES": str(where)}
        self._env = add_windows(env)
        argv = [*network.prefix, "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._holder = subprocess.Popen([*argv, "sh", "-c", SET_UP], cwd=self.directory, **pipes)
        assert self._holder.stdout.readline() == b"ready\n"
        (self._first,) = psutil.Process(self._holder.pid).children()
        self._started = []

    def start(self, command, **pipes):
        inside = ["nsenter", f"--target={self._first.pid}", "--mount", "--net", "--pid"]
        argv = [*inside, "sh", "-c", f"cd {shlex.quote(str(self.directory))} && {command}"]
        options = {"stdin": subprocess.DEVNULL, "env": self._env, "text": True, "start_new_session": True}
        self._started.append(subprocess.Popen(argv, **options, **pipes))
        return self._started[-1]

    def run(self, command, code=0):
        """Return stdout and stderr. `code`: the expected exit code, or None for any."""
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=scale(300))
        assert code in (None, process.returncode), f"{command}: exit code {process.returncode}\n{output}"
        return output

    def close(self):
        self._holder.communicate(timeout=scale(60))
        for process in self._started:
            process.wait(scale(60))


def write_scripts(directory):
    """Those for two machines, and a third like the second. They are reduced to what this host can run."""
    texts = {path.name: path.read_text() for path in (SCRIPTS / "a3/run_yr.sh", *(SCRIPTS / "a2").glob("*.sh"))}
    second = next(text for name, text in texts.items() if name.endswith("node1.sh"))
    texts["run_node2.sh"] = second.replace("10.0.0.2", "10.0.0.3").replace("start-rank 1", "start-rank 2")
    (directory / "model").mkdir()
    for name in ("config.json", "tokenizer.json", "model.safetensors"):
        (directory / "model" / name).write_text('{"model_type": "glm"}')
    replacements = {
        "data-parallel-size 2": "data-parallel-size 3",
        "tensor-parallel-size 8": "tensor-parallel-size 1",
        "SHM_SIZE=512000": "SHM_SIZE=256",
        r'nic_name="\w+"': 'nic_name="eth0"',
        "/tmp/etcd-data": "/var/lib/etcd-data",
        "/home/models/GLM-5-w4a8": str(directory / "model"),
        "export VLLM_USE_V1=1": f"export VLLM_API_KEY={SECRET}",
    }
    for name, original in texts.items():
        text = original
        for pattern, replacement in replacements.items():
            text = re.sub(pattern, replacement, text)
        (directory / name).write_text(text)


def find_documented(page, beginning):
    (command, *_) = (line for line in list_commands(page, blocks_only=True) if line.startswith(beginning))
    return command


def wait_for_machines(machines, condition):
    wait_until(condition, 400, lambda: "\n".join(m.log.read_text()[-3000:] for m in machines.values()), pause_s=1)


@pytest.fixture(scope="module")
def switch():
    require_namespaces()
    with contextlib.closing(Switch(())) as created:
        yield created


@pytest.fixture(scope="module")
def machines(switch, tmp_path_factory):
    if not ETCD_34.exists():
        pytest.skip("needs Debian's etcd, because yrnode check rejects several members of etcd 3.5.1")
    where = tmp_path_factory.mktemp("machines")
    programs = where / "programs"
    programs.mkdir()
    for name in ("yrnode", "etcdctl", "dscli"):
        (programs / name).symlink_to(BIN / name)
    for name, text in PROGRAMS.items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    with contextlib.ExitStack() as stack:
        found = {
            name: stack.enter_context(contextlib.closing(Machine(where, switch.add_host(name, address), address)))
            for name, address in ADDRESSES.items()
        }
        prepare_cluster(found)
        start_cluster(found)
        yield found


def prepare_cluster(machines):
    first = machines["n0"]
    write_scripts(first.directory)
    notes = first.run("yrnode import run_*.sh > cluster.yaml")
    # What the notes and comments request: this host has no CANN, and the etcd beside yrnode is 3.5.1.
    first.run(f"sed -i -E 's|^env_from:.*|bin: {{etcd: {ETCD_34}}}|' cluster.yaml")
    first.run(find_documented("docs/guides/migrating.md", "cp cluster.yaml"))
    assert "yrnode certs" in first.run("yrnode run", 2)
    create = find_documented("docs/guides/migrating.md", "yrnode certs")
    assert f": {create}\n" in notes
    for command in re.findall(r"^  (.*)", first.run(create), re.MULTILINE):
        first.run(command)
    for address in list(ADDRESSES.values())[1:]:
        first.run(find_documented("docs/guides/migrating.md", "scp").replace("ADDRESS", address))
    for machine in machines.values():
        assert "etcd access: with a client certificate" in machine.run("yrnode check --quick")


def start_cluster(machines):
    """The port of the peer API of one node is in use until the cluster serves."""
    with machines["n2"].network.entered():
        taken = socket.create_server((ADDRESSES["n2"], PEER_PORT))
    with taken:
        assert "(api.peer_port)" in machines["n2"].run("yrnode check --quick")
        for machine in machines.values():
            machine.start(f"exec yrnode run > {machine.log} 2>&1")
        for machine in machines.values():
            wait_for_machines(
                machines, lambda m=machine: m.start("yrnode probe ready >/dev/null 2>&1").wait(scale(300)) == 0
            )
    wait_for_machines(machines, lambda: "is free again" in machines["n2"].log.read_text())


def test_etcd_accepts_a_write_only_with_the_certificates(machines, thread_pool):
    documented = find_documented("docs/guides/certificates.md", "yrnode etcdctl").partition(" get ")[0]
    client = machines["n1"]
    attempts = [
        f"! etcdctl --command-timeout=2s --endpoints={options} put plain value"
        for address in ADDRESSES.values()
        for options in (f"{address}:2379", f"https://{address}:2379 --cacert=/etc/yrnode/certs/ca.crt")
    ]
    assert all("Error: " in output for output in thread_pool.map(client.run, attempts))
    for address in ADDRESSES.values():
        etcdctl = f"{documented} --endpoints=https://{address}:2379 --command-timeout=60s"
        assert "OK" in client.run(f"{etcdctl} put key {address}").splitlines()
        assert "value" not in client.run(f"{etcdctl} get plain").splitlines()
    assert client.run(f"{etcdctl} member list").count("started") == 3
    assert "as root" not in client.run("yrnode status", None)


def test_verify_covers_one_node_or_all(machines):
    assert "1 of 3 ranks tested; external cache not tested" in machines["n1"].run("yrnode verify")
    report = json.loads(machines["n1"].run("yrnode verify --all -o json"))
    assert (report["tested_ranks"], report["external_cache_tested"], report["gaps"]) == (3, True, {})
    assert all(rank["external_hits"] > 0 for rank in report["ranks"].values())


def test_logs_of_other_nodes(machines):
    for log in ("rank-serve-2.log", "etcd.log"):
        machines["n2"].run(f"echo 'written on n2 with {SECRET}' >> /var/log/yrnode/{log}")
    for name in ("rank/serve/2", "etcd --node n2"):
        assert "written on n2 with ***\n" in machines["n0"].run(f"yrnode logs {name} -n 10000")
    assert "written on n2" not in machines["n0"].run("yrnode logs etcd -n 10000")


def test_a_node_that_is_cut_off_is_a_named_gap(machines, switch):
    first = machines["n0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    following = first.start("yrnode logs etcd --node n2 --follow -n 1", **pipes)
    assert following.stdout.readline()
    switch.cut("n2")
    verifying = first.start("yrnode verify --all", **pipes)
    assert f"n2: NOT COLLECTED: no response from 10.0.0.3:{PEER_PORT}" in first.run(
        "yrnode collect --all a.tar.gz", 1
    )
    with tarfile.open(first.directory / "a.tar.gz") as tar:
        files = {name: tar.extractfile(name).read().decode() for name in tar.getnames()}
    assert json.loads(files["a/n1/status.json"])["node"] == "n1"
    assert "a/n1/log/rank-serve-1.log" in files
    assert [name for name, text in files.items() if SECRET in text or "PRIVATE KEY" in text] == []
    assert "node n2: no response" in following.communicate(timeout=scale(300))[1]
    assert "node n2 not reached: no response" in verifying.communicate(timeout=scale(300))[0]
    assert (following.returncode, verifying.returncode) == (1, 1)
