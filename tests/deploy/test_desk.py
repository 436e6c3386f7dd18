"""Commands from the operator's machine to three hosts with containers. The tests share the site, in their order."""

import json
import shlex
import tarfile

import pytest

from tests.support.images import IMAGE, LIMITS, add_podman, needs_podman
from tests.support.ssh_site import VENV, SshSite
from tests.support.terminal import TerminalCommand
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_podman]
TEXT = """it's "a b" $(id) `id`"""


@pytest.fixture(scope="module")
def site(installed):
    with SshSite(installed) as site:
        for _ in range(3):
            add_podman(site.add_host())
        site.write_file({"deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
        site.deploy()
        site.change({"nodes.npu2.ssh": "admin@npu2"})
        (site.dir / TEXT).mkdir()
        yield site


def type_command(site, *words):
    return TerminalCommand(site.build_command(*words), cwd=site.dir)


def list_followers(host):
    return host.sh(r"grep -las -e '--fol[l]ow' /proc/[0-9]*/cmdline || :").split()


def test_the_files_of_a_host_with_a_container(site):
    host = site.hosts["npu3"]
    host.write("/root/my file.yaml", str(site.read_file().changed({"groups.on-npu3.args.seed": 9})))
    assert host.sh("cd /root; yrnode apply 'my file.yaml' --dry-run").startswith("my file.yaml, compared with")
    name = shlex.quote(f"{TEXT}.tar.gz")
    assert "status.json" in host.sh(f"cd /root; yrnode collect {name}; tar -tf {name}")
    second = host.run(f"{VENV}/bin/yrnode", "drain", "--dry-run", "--config", "/root/my file.yaml")
    assert second.startswith("drain npu3: stops")


def test_the_page_of_the_status_restores_the_terminal(site):
    with type_command(site, "status", "--watch", "--node", "npu2") as terminal:
        terminal.expect("SERVING")
        terminal.type("\3")
        terminal.expect("\x1b[?1049l")


def test_a_password_for_sudo(site):
    site.hosts["npu3"].sh("echo admin:of-a-test | chpasswd; echo 'admin ALL=(ALL) ALL' >/etc/sudoers")
    (site.dir / "admin.yaml").write_text(str(site.read_file().changed({"nodes.npu3.ssh": "admin@npu3"})))
    with type_command(site, "verify", "--all", "--node=npu3", "--config=admin.yaml") as terminal:
        terminal.expect("password for sudo")
        terminal.type("of-a-test\n")
        assert (terminal.wait(), "3 of 3 ranks tested" in terminal.read()) == (0, True), terminal.read()


@pytest.fixture(scope="module", params=["all run", "the first is dead"])
def living(request, site):
    """The nodes that answer."""
    if request.param == "all run":
        return list(site.hosts)
    site.switch.cut("npu1")
    site.hosts["npu1"].close()
    wait_until(lambda: site.hosts["npu2"].status()["nodes"]["npu1"]["state"] == "absent", 60)
    assert "drain did not run: npu1: ssh: " in site.operate("drain", "npu1", "--yes", code=1).stderr
    assert "npu1" not in site.hosts["npu2"].status()["operator_requests"]
    return ["npu2", "npu3"]


def test_status(site, living):
    assert json.loads(site.operate("status", "-o", "json").stdout)["node"] in living


def test_logs_are_followed_until_ctrl_c(site, living):
    host = site.hosts["npu3"]
    with type_command(site, "logs", "rank/on-npu3/0", "--follow") as terminal:
        terminal.expect("on npu3:")
        for line in (f"first of {living}", f"next of {living}"):
            host.run("sh", "-c", "cat >>/var/log/yrnode/rank-on-npu3-0.log", stdin=f"{line}\n")
            terminal.expect(line)
        assert list_followers(host)
        terminal.type("\3")
        assert terminal.wait() == 130
    wait_until(lambda: not list_followers(host))


def test_apply_asks(site, living):
    name = f"{TEXT}/{len(living)}.yaml"
    (site.dir / name).write_text(str(site.read_file().changed({"groups.on-npu3.args.seed": len(living)})))
    with type_command(site, "apply", name) as terminal:
        terminal.expect("[y/N] ")
        terminal.type("y\n")
        assert terminal.wait() == 0, terminal.read()
        assert f"\n{name}, compared with revision" in terminal.read()
    assert f"seed: {len(living)}" in site.hosts["npu3"].run("yrnode", "config", "show")


def test_collect(site, living):
    result = json.loads(site.operate("collect", TEXT, "--all", "-o", "json", code=int(len(living) < 3)).stdout)
    assert result["path"].startswith(f"{TEXT}/yrnode-prod-all-")
    with tarfile.open(site.dir / result["path"]) as archive:
        assert sorted(name.split("/")[1] for name in archive.getnames() if name.endswith("/status.json")) == living
    for name in living:
        assert site.hosts[name].sh("podman exec yrnode sh -c 'echo /tmp/*/written'") == "/tmp/*/written"


def test_drain(site, living):
    host = site.hosts["npu2"]
    assert "pass --yes to confirm" in site.operate("drain", "npu2", code=2).stderr
    assert "npu2: stopped" in site.operate("drain", "npu2", "--yes", "--reason", TEXT).stdout
    assert TEXT in host.status()["operator_requests"]["npu2"]["reason"]
    site.operate("start", "npu2", "--yes")
    wait_until(lambda: host.status()["ready"], 120)
