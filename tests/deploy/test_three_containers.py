"""Three hosts with podman get commands from the operator's machine, and new images. The tests share them."""

import json
import shlex
import tarfile

import pytest

from bench.week.client import Client
from bench.week.record import Outcome
from tests.support.images import BROKEN_IMAGE, IMAGE, LIMITS, NEW_IMAGE, add_podman, list_containers, needs_podman
from tests.support.ssh_site import ADDRESS, MODEL, VENV, SshSite
from tests.support.terminal import TerminalCommand
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), needs_podman]
TEXT = """it's "a b" $(id) `id`"""


@pytest.fixture(scope="module")
def site():
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(3):
            add_podman(site.add_host())
        # Streams then overlap, so each drain has some.
        slow = {"model": MODEL, "args": {"fake-token-time": 0.03}}
        # One replica has both routers and the majority of etcd.
        groups = {"pair": {"ranks": {"npu1": 1, "npu2": 1}, **slow}, "one": {"ranks": {"npu3": 1}, **slow}}
        layout = {"groups": groups, "router.groups": list(groups), "router.nodes": ["npu1", "npu2"]}
        site.write_file({**layout, "deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
        site.deploy()
        admins = {f"nodes.{name}.ssh": f"admin@{name}" for name in site.hosts}
        (site.dir / "admin.yaml").write_text(str(site.read_file().changed(admins)))
        yield site


def type_command(site, *words):
    return TerminalCommand(site.build_command(*words), cwd=site.dir)


def list_followers(host):
    return host.sh(r"grep -las -e '--fol[l]ow' /proc/[0-9]*/cmdline || :").split()


def test_the_files_of_a_host_with_a_container(site):
    host = site.hosts["npu3"]
    host.write("/root/my file.yaml", str(site.read_file().changed({"groups.one.args.seed": 9})))
    assert host.sh("cd /root; yrnode apply 'my file.yaml' --dry-run").startswith("my file.yaml, compared with")
    name = shlex.quote(f"{TEXT}.tar.gz")
    assert "status.json" in host.sh(f"cd /root; yrnode collect {name}; tar -tf {name}")
    second = host.run(f"{VENV}/bin/yrnode", "drain", "--dry-run", "--config", "/root/my file.yaml")
    assert second.startswith("drain npu3: stops")


def test_the_page_of_the_status_restores_the_terminal(site):
    with type_command(site, "status", "--watch", "--node", "npu2", "--config=admin.yaml") as terminal:
        terminal.expect("SERVING")
        terminal.type("\3")
        terminal.expect("\x1b[?1049l")


def test_a_password_for_sudo(site):
    site.hosts["npu3"].sh("echo admin:of-a-test | chpasswd; echo 'admin ALL=(ALL) ALL' >/etc/sudoers")
    with type_command(site, "verify", "--all", "--node=npu3", "--config=admin.yaml") as terminal:
        terminal.expect("password for sudo")
        terminal.type("of-a-test\n")
        assert (terminal.wait(), "3 of 3 ranks tested" in terminal.read()) == (0, True), terminal.read()


def test_logs_are_followed_until_ctrl_c(site):
    host = site.hosts["npu3"]
    with type_command(site, "logs", "rank/one/0", "--follow") as terminal:
        terminal.expect("on npu3:")
        for line in ("the first line", "the next line"):
            host.run("sh", "-c", "cat >>/var/log/yrnode/rank-one-0.log", stdin=f"{line}\n")
            terminal.expect(line)
        assert list_followers(host)
        terminal.type("\3")
        assert terminal.wait() == 130
    wait_until(lambda: not list_followers(host))


def collect_from_all(site, code=0):
    """Return the nodes whose status is in the archive."""
    (site.dir / TEXT).mkdir(exist_ok=True)
    result = json.loads(site.operate("collect", TEXT, "--all", "-o", "json", code=code).stdout)
    assert result["path"].startswith(f"{TEXT}/yrnode-prod-all-")
    with tarfile.open(site.dir / result["path"]) as archive:
        return sorted(name.split("/")[1] for name in archive.getnames() if name.endswith("/status.json"))


def test_collect_leaves_no_file_in_the_containers(site):
    assert collect_from_all(site) == list(site.hosts)
    for host in site.hosts.values():
        assert host.sh("podman exec yrnode sh -c 'echo /tmp/*/written'") == "/tmp/*/written"


def kill_while_the_old_container_stops(site, name):
    with site.start("deploy", "cluster.yaml", "--yes") as process:
        try:
            assert any(f"{name}: replacing the container" in line for line in process.stdout)
            site.hosts[name].sh("until podman container exists yrnode-replaced; do sleep 0.2; done")
        finally:
            process.kill()


def test_a_broken_and_a_good_image_lose_no_request(site):
    hosts = list(site.hosts.values())
    hosts[0].sh("podman exec yrnode sh -c 'echo mine >/patch'")
    untouched = hosts[2].pids()

    with Client(site.desk, f"http://{ADDRESS}:8000", MODEL, waits=True) as client:
        site.change({"deploy.image": BROKEN_IMAGE})
        output = site.deploy(code=1)
        assert "npu1, npu2 (pair): no outage" in output
        assert "such as patches, are not carried over" in output
        assert "this image is broken" in output
        assert "rolled back to the old container, which is serving" in output
        assert list(map(list_containers, hosts)) == [{"yrnode": f"{IMAGE} true always"}] * 3
        assert hosts[0].sh("podman exec yrnode cat /patch") == "mine"
        assert (hosts[2].pids(), hosts[2].status()["config"]["revision"]) == (untouched, 1)

        site.change({"deploy.image": NEW_IMAGE})
        kill_while_the_old_container_stops(site, "npu2")
        assert hosts[2].status()["config"]["images"].items() >= {("npu1", NEW_IMAGE), ("npu3", IMAGE)}
        site.deploy(kill_at="npu3: yrnode runs in")
        site.deploy()

    print(f"{len(client.requests)} requests")
    assert {(request.outcome, request.error) for request in client.requests} == {(Outcome.ANSWERED, "")}
    expected = {"yrnode": f"{NEW_IMAGE} true always", "yrnode-previous": f"{IMAGE} false no"}
    assert list(map(list_containers, hosts)) == [expected] * 3
    assert hosts[0].status()["operator_requests"] == {}
    with site.unchanged():
        assert "the hosts have this file and this yrnode" in site.deploy()
