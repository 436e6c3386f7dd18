"""The arm64 package with the real etcd and datasystem, on an emulated machine. The tests share it, in order."""

import json
import os
import shlex
import time
from pathlib import Path

import pytest

from tests.arm.disk import DATASYSTEM_HOME, SITE_PACKAGES, WORK, add_file, build_system, copy_disk
from tests.arm.emulator import REBOOT_S, EmulatedMachine
from yrnode import __version__
from yrnode.deploy.ssh.wheels import hash_file

pytestmark = [pytest.mark.arm, pytest.mark.timeout(3600)]
CLUSTER = """cluster: arm
nodes: {n0: {address: 127.0.0.1}}
bin: {vllm: [python, -E, -m, yrnode.fake_vllm], etcd: /usr/bin/etcd}
datasystem: {shared_memory: 256MB}
groups:
  serve:
    ranks: {n0: 1}
    port: 8100
    model: demo
    args: {served-model-name: demo, fake-token-time: 0.05}
    kv_connector: {ascend_store: {backend: yuanrong}}
router: {node: n0, port: 8000, kind: relay, groups: [serve]}
"""
RANK = "rank/serve/0"
BODY = {"model": "demo", "prompt": "a story", "max_tokens": 40, "ignore_eos": True, "temperature": 0, "stream": True}
STREAM = f"curl -sSN -m 60 127.0.0.1:8000/v1/completions --json '{json.dumps(BODY)}'"
GET = r"exec 4<>/dev/tcp/127.0.0.1/8470 && printf 'GET {} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n' >&4"
"""Each start of curl would take a second."""
FAIL_WITH_JOURNAL = "{ journalctl -b -u yrnode -n 80 -o cat; false; }"
OFF_S = 3 * 3600


def install_package(system, package):
    """Return a disk with the package. Another run with the same package reuses it."""
    installed = system / f"disk-{hash_file(package)[:12]}"
    if installed.exists():
        return installed
    for earlier in system.glob("disk-*"):
        earlier.unlink()
    copy_disk(system / "disk", WORK / "disk")
    add_file(WORK / "disk", package, "yrnode.deb")
    machine = EmulatedMachine(system, WORK / "disk")
    try:
        machine.boot(time.time())
        machine.run("dpkg -i /yrnode.deb")
        # The fake vLLM runs in yrnode's Python, and needs the datasystem's client.
        client = f"/{DATASYSTEM_HOME}/{SITE_PACKAGES}/{{yr,openyuanrong*}}"
        machine.run(f"ln -s {client} /usr/lib/yrnode/venv/{SITE_PACKAGES}/ && sync")
    finally:
        machine.cut_power()
    return (WORK / "disk").rename(installed)


def read_api(machine, path):
    return json.loads(machine.run(f"{GET.format(path)} && cat <&4").partition("\r\n\r\n")[2])


def read_pids(machine):
    return {name: component["pid"] for name, component in read_api(machine, "/status")["components"].items()}


def wait_until_ready(machine):
    """The deadline is on the machine's clock."""
    is_ready = f"{GET.format('/readyz')} && read -r -t 9 line <&4 && [[ $line = *200* ]]"
    machine.run(f"for _ in {{1..90}}; do {is_ready} && exit; sleep 1; done 2>/dev/null; {FAIL_WITH_JOURNAL}")


def read_stream(machine, script=STREAM):
    output = machine.run(script)
    events = [line.removeprefix("data:").strip() for line in output.splitlines() if line.startswith("data:")]
    assert events[-1:] == ["[DONE]"], output
    return "".join(choice["text"] for event in events[:-1] for choice in json.loads(event)["choices"])


@pytest.fixture(scope="module")
def machine():
    system = build_system()
    package = Path(os.environ.get("YRNODE_ARM_PACKAGE") or WORK / f"dist/yrnode_{__version__}-1_arm64.deb")
    copy_disk(install_package(system, package), WORK / "disk")
    machine = EmulatedMachine(system, WORK / "disk")
    try:
        machine.boot(time.time())
        machine.run(f"echo {shlex.quote(CLUSTER)} >/etc/yrnode/cluster.yaml")
        machine.run(f"systemctl enable --now yrnode || {FAIL_WITH_JOURNAL}")
        wait_until_ready(machine)
        yield machine
    finally:
        machine.cut_power()


@pytest.fixture(scope="module")
def first_answer(machine):
    return read_stream(machine)


@pytest.fixture(scope="module")
def power_cut(machine):
    """The machine returns three hours later, with the cgroups of openEuler 22.03. Return the event before the cut."""
    last = read_api(machine, "/events?since=0")[-1]
    # The daemon writes its events in the background.
    machine.run("sleep 2")
    clock = machine.read_clock()
    machine.cut_power()
    machine.boot(clock + OFF_S, cgroup_version=1)
    wait_until_ready(machine)
    return last


def test_it_serves(machine, first_answer):
    assert machine.run("uname -m") == "aarch64"
    assert read_pids(machine).keys() == {"etcd", "worker", RANK, "router"}
    assert first_answer


def test_it_serves_after_a_reboot(machine, first_answer):
    machine.reboot()
    wait_until_ready(machine)
    assert read_stream(machine) == first_answer
    assert "Deactivated successfully" in machine.run("journalctl -b -1 -u yrnode -o cat")
    assert read_api(machine, "/availability")["not_serving"]["planned_s"] > REBOOT_S / 2


def test_a_stream_outlasts_a_killed_rank(machine, first_answer):
    # Otherwise the kernel's timer would decide whether these events survive the power cut.
    machine.run("sync && echo 0 >/proc/sys/vm/dirty_writeback_centisecs")
    before = read_pids(machine)
    kill_after_first_chunk = f'{STREAM} | {{ read -r chunk; kill -9 {before[RANK]}; echo "$chunk"; cat; }}'
    assert read_stream(machine, kill_after_first_chunk) == first_answer
    wait_until_ready(machine)
    assert [name for name, pid in read_pids(machine).items() if pid != before[name]] == [RANK]


def test_it_serves_after_a_power_cut(machine, first_answer, power_cut):
    assert read_stream(machine) == first_answer


def test_the_last_event_survives_the_power_cut(machine, power_cut):
    same_number = [event for event in read_api(machine, "/events?since=0") if event["seq"] == power_cut["seq"]]
    assert same_number == [power_cut]


def test_the_hours_without_power_are_an_outage(machine, power_cut):
    availability = read_api(machine, "/availability")
    assert availability["not_serving"]["unplanned_s"] > OFF_S / 2, availability
