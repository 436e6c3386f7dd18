"""Real packages on a real systemd without a network: installed, upgraded under load, refused, removed, purged."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import wheelhouse

from tests.packaging.host import CONFIG, KINDS, SETUP, Deb, Host, Rpm
from tests.support.cluster_file import REMOVED
from tests.support.etcd import ETCD, PARTS
from tests.support.host_inventory import list_changes, take_inventory
from tests.support.prometheus import PROMTOOL, needs_promtool
from tests.support.ssh_site import VENV, SshSite
from tests.support.waiting import scale, wait_until
from yrnode import __version__
from yrnode.deploy.ssh.wheels import PYTHONS, hash_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
NEXT = "99.1.0"


def build(out: Path, *argv: str) -> Path:
    tool = ROOT / "packaging/tools/packages.py"
    done = subprocess.run(
        [sys.executable, tool, "--out", out, *argv], capture_output=True, text=True, timeout=scale(600), check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    print(done.stdout)
    return out


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The packages of this version for both architectures, and of a later version for amd64."""
    out = tmp_path_factory.mktemp("packages")
    build(out)
    build(out, "--arch", "amd64", "--version", NEXT)
    return out


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> Deb | Rpm:
    if request.param == "rpm" and not (PARTS / "rpm").exists():
        pytest.skip("rpm is not installed (Debian: rpm)")
    return KINDS[request.param]()


@pytest.fixture
def host(built: Path) -> Iterator[Host]:
    host = Host(built)
    try:
        yield host
    finally:
        host.close()


def package(built: Path, kind: Deb | Rpm, version: str) -> Path:
    names = {".deb": f"yrnode_{version}-1_amd64.deb", ".rpm": f"yrnode-{version}-1.x86_64.rpm"}
    return built / names[kind.suffix]


def install(host: Host, built: Path, kind: Deb | Rpm, version: str = __version__) -> tuple[int, str]:
    return host.run_command(*kind.install(package(built, kind, version)))


def user_of(host: Host, component: str) -> str:
    return host.box.run("ps", "-o", "user:32=", "-p", str(host.pids()[component]))


def test_from_installation_to_removal(built: Path, kind: Deb | Rpm, host: Host) -> None:
    before = host.files()
    code, output = install(host, built, kind)
    assert code == 0, output
    assert "yrnode: put a cluster file into /etc/yrnode/cluster.yaml" in output
    assert host.version() == __version__
    assert host.box.systemctl("is-enabled", "yrnode", check=False) == "disabled"
    assert host.box.show("ActiveState") == "inactive"
    assert host.box.run("sh", "-c", "systemd-analyze verify yrnode.service 2>&1") == ""
    assert "yrnode kv-check" in host.box.run("man", "yrnode")
    assert host.box.run(
        "yrnode", "check", "--config", "/usr/share/yrnode/config/glm5-w4a8-a3-single.yaml", check=False
    )

    host.start()
    url = f"http://{host.api}"
    assert host.box.run("curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", f"{url}/readyz") == "200"
    assert json.loads(host.box.run("yrnode", "status", "-o", "json"))["ready"]
    main, children = host.main(), host.children()
    assert len(children) >= 4, "etcd, worker, and an engine with its core"
    assert user_of(host, "etcd") == "yrnode-etcd"
    assert user_of(host, "worker") == "root"

    with host.under_requests() as answers:
        code, output = install(host, built, kind, NEXT)
        assert code == 0, output
        assert "put a cluster file" not in output
        host.wait_new_main(main)
        asked = len(answers)
        host.wait("further answers", lambda: len(answers) > asked + 5, 20)
    assert set(answers) == {"ok"}
    assert host.children() == children
    assert host.version() == host.status()["version"] == NEXT
    assert [name.startswith(f"{NEXT}-") for name in host.environments()] == [True]
    assert host.box.run("cat", CONFIG) + "\n" == host.text

    code, output = host.run_command(*kind.remove)
    assert code == 0, output
    assert host.box.processes() == {}
    assert "stopping all components of this node" in output
    assert (
        "kept these directories, and all others in the cluster file: /etc/yrnode /var/lib/yrnode /var/log/yrnode"
        in output
    )
    if isinstance(kind, Deb):
        code, output = host.run_command("dpkg", "-P", "yrnode")
        assert code == 0, output
        assert re.findall("kept these directories, .*", output) == [
            "kept these directories, and all others in the cluster file: /etc/yrnode /var/lib/yrnode"
        ]
        kept = ("/etc/yrnode", "/var/lib/yrnode")
    else:
        kept = ("/etc/yrnode", "/var/lib/yrnode", "/var/log/yrnode", "/run/yrnode")
    assert sorted(f for f in host.files() - before - kind.parents if not f.startswith(kept)) == []
    assert host.box.run("cat", CONFIG) + "\n" == host.text
    assert host.box.run("ls", "/var/lib/yrnode/etcd") != ""


@needs_promtool
def test_promtool_accepts_the_metrics_of_the_service(built: Path, host: Host) -> None:
    install(host, built, Deb())
    host.start()
    text = host.box.run("curl", "-s", f"http://{host.api}/metrics") + "\n"
    assert "yrnode_" in text
    assert host.box.run(PROMTOOL, "check", "metrics", stdin=text) == ""


def test_a_failed_upgrade_does_not_affect_running_processes(built: Path, kind: Deb | Rpm, host: Host) -> None:
    install(host, built, kind)
    host.start()
    main, children, environments = host.main(), host.children(), host.environments()

    def assert_upgrade_fails(message: str) -> None:
        code, output = install(host, built, kind, NEXT)
        assert code == kind.fails, output
        assert message in output
        assert f"then run {SETUP}" in output
        assert (host.main(), host.children()) == (main, children)
        assert (host.environments(), host.version()) == (environments, __version__)
        assert host.get("/readyz")[0] == 200

    host.box.write(CONFIG, str(host.file.changed({"no_such_key": 1})))
    assert_upgrade_fails(f"yrnode: version {NEXT} rejects the current cluster file, and nothing has changed.")
    host.box.write(CONFIG, host.text)
    host.box.write("/etc/yrnode/environment", "YRNODE_PYTHON=/usr/bin/false\n")
    assert_upgrade_fails(
        "yrnode: YRNODE_PYTHON=/usr/bin/false is not a supported Python (3.10 3.11 3.12 3.13 3.14 3.15)"
    )
    host.box.write("/etc/yrnode/environment", "")
    interrupt_installation(host, kind.install(package(built, kind, NEXT)))
    assert (host.main(), host.children(), host.version()) == (main, children, __version__)
    # Running the setup again completes the upgrade.
    assert host.run_command(*(["dpkg", "--configure", "yrnode"] if isinstance(kind, Deb) else [SETUP]))[0] == 0
    host.wait_new_main(main)
    assert host.children() == children
    assert host.version() == NEXT
    assert len(host.environments()) == 1


def interrupt_installation(host: Host, argv: list[str]) -> None:
    """Simulate a power failure while the environment of the new version is being created."""
    child = host.box.run("sh", "-c", 'setsid "$@" >/run/half 2>&1 </dev/null & echo $!', "sh", *argv)
    packages = "ls -d /usr/lib/yrnode/venvs/99*/lib/python3*/site-packages/aiohttp"
    host.wait("half an environment", lambda: host.box.run("sh", "-c", packages, check=False), 60)
    host.box.run("kill", "-KILL", "--", f"-{child}")
    assert len(host.environments()) == 2


def test_a_version_that_does_not_start_is_rolled_back(built: Path, host: Host) -> None:
    install(host, built, Deb())
    host.start()
    children = host.children()
    # Shorten the time that systemd waits for the readiness notification.
    host.drop_in("late", "TimeoutStartSec=15s")
    host.box.write(
        "/etc/systemd/system/yrnode.service.d/broken.conf",
        f"[Service]\nExecStartPre=/bin/sh -c 'readlink /usr/lib/yrnode/venv | grep -qv {NEXT}'\n",
    )
    code, output = install(host, built, Deb(), NEXT)
    assert code == 1
    assert (
        f"yrnode: version {NEXT} did not start (journalctl -u yrnode); the previous version was restored." in output
    )
    host.wait("the previous version", lambda: host.status()["ready"], 60)
    assert host.status()["version"] == host.version() == __version__
    assert host.children() == children


def test_the_setup_works_with_each_supported_python(built: Path, host: Host) -> None:
    """Only versions that are installed on this machine are tested."""
    install(host, built, Deb())
    tried = []
    for version in PYTHONS:
        for path in (
            f"/usr/bin/python{version}",
            *map(str, Path.home().glob(f".pyenv/versions/{version}.*/bin/python3")),
        ):
            if host.run_command("test", "-x", path)[0] == 0:
                code, output = host.run_command("env", f"YRNODE_PYTHON={path}", SETUP)
                assert code == 0, output
                python, isolated = host.box.run("head", "-n", "1", "/usr/bin/yrnode").removeprefix("#!").split()
                assert isolated == "-I"
                assert host.box.run(python, "-c", "import sys; print('%d.%d' % sys.version_info[:2])") == version
                assert host.version() == __version__
                tried.append(path)
    print("tried:", tried)
    assert tried
    assert len(host.environments()) == 1


def test_without_systemd_a_running_daemon_keeps_its_files(built: Path, host: Host) -> None:
    """As in a container: an upgrade reports the running daemon, and a removal fails until it has exited."""
    host.box.run("mv", "/run/systemd/system", "/run/systemd/aside")
    try:
        assert install(host, built, Deb())[0] == 0
        host.box.write(CONFIG, host.text)
        host.box.run("sh", "-c", "setsid yrnode run >/run/out 2>&1 </dev/null &")
        host.wait_ready()
        pid = host.box.run("pgrep", "-f", "/yrnode run")
        host.box.write("/etc/systemd/system/yrnode.service", "# of an installation from the source\n")
        code, output = install(host, built, Deb(), NEXT)
        assert code == 0, output
        assert f"yrnode: the previous version still runs as pid {pid}: kill -USR1 {pid}, then yrnode run" in output
        assert "yrnode: /etc/systemd/system/yrnode.service overrides the package's unit: remove it" in output
        assert len(host.environments()) == 2
        code, output = host.run_command("dpkg", "-r", "yrnode")
        assert code != 0
        assert (
            f"yrnode is running outside the service (pid {pid}), so the package is not removed: kill -TERM it first"
            in output
        )
        assert host.version() == NEXT
        assert host.status()["ready"]
        host.box.run("kill", pid)
        host.wait("its end", lambda: not host.box.run("pgrep", "-f", "/yrnode run", check=False), 60)
        assert host.run_command("dpkg", "-r", "yrnode")[0] == 0
        assert host.box.run("ls", "/usr/lib/yrnode", check=False) == ""
    finally:
        host.box.run("mv", "/run/systemd/aside", "/run/systemd/system")


def test_builds_are_reproducible_and_both_architectures_have_the_same_files(built: Path, tmp_path: Path) -> None:
    again = build(tmp_path / "again")
    assert (again / "SHA256SUMS").read_text().count("\n") == 7
    for line in (again / "SHA256SUMS").read_text().splitlines():
        digest, name = line.split()
        assert hash_file(built / name) == digest, name
    names = {}
    for arch, machine in wheelhouse.MACHINES.items():
        deb = built / f"yrnode_{__version__}-1_{arch}.deb"
        listing = subprocess.run(
            ["dpkg", "-c", deb], capture_output=True, text=True, timeout=scale(60), check=True
        ).stdout
        files = [line.split()[5] for line in listing.splitlines()]
        other = set(wheelhouse.MACHINES.values()) - {machine}
        assert not [f for f in files if f.endswith(".whl") and other & set(re.findall("x86_64|aarch64", f))]
        names[arch] = {re.sub(r"-[^-]*\.whl$", "", f) for f in files}
        assert {f"./usr/lib/yrnode/wheelhouse/pydantic_core-2.50.5-cp3{n}-cp3{n}" for n in (10, 11, 12, 13)} <= names[
            arch
        ]
    assert names["amd64"] == names["arm64"]


def test_the_rpm_matches_the_deb(built: Path) -> None:
    rpm = Rpm()
    if not (PARTS / "rpm").exists():
        pytest.skip("rpm is not installed (Debian: rpm)")

    def query_rpm(machine: str, *argv: str) -> list[str]:
        file = built / f"yrnode-{__version__}-1.{machine}.rpm"
        done = subprocess.run(
            [*rpm.rpm, "-qp", *argv, file], capture_output=True, text=True, timeout=scale(60), check=True
        )
        return done.stdout.splitlines()

    for arch, machine in wheelhouse.MACHINES.items():
        deb = built / f"yrnode_{__version__}-1_{arch}.deb"
        listing = subprocess.run(
            ["dpkg", "-c", deb], capture_output=True, text=True, timeout=scale(60), check=True
        ).stdout
        deb_files = {line.split()[5].removeprefix(".") for line in listing.splitlines() if not line.startswith("d")}
        listed = query_rpm(machine, "--qf", "[%{FILEMODES:perms} %{FILENAMES}\n]")
        rpm_files = {line.split()[1] for line in listed if not line.startswith("d")}
        moved = {f for f in deb_files ^ rpm_files if not re.search("copyright$|LICENSE$|_yrnode$", f)}
        assert moved == set()
        assert query_rpm(machine, "--qf", "%{ARCH} %{NAME} %{VERSION} %{BUILDHOST}\n") == [
            f"{machine} yrnode {__version__} localhost"
        ]
        assert "python3" in query_rpm(machine, "--requires")
        scripts = "\n".join(query_rpm(machine, "--scripts"))
        assert re.findall(r"^slot=(\w+)", scripts, re.MULTILINE) == ["post", "preun", "postun"]


@pytest.mark.parametrize("name", ["setup", "deb", "rpm"])
def test_scripts_pass_shellcheck(name: str) -> None:
    import packages

    program = next((p for p in (PARTS / "shellcheck", Path("/usr/bin/shellcheck")) if p.exists()), None)
    if program is None:
        pytest.skip("shellcheck is not installed")
    done = subprocess.run(
        # SC2034: the setup script does not use the variable `slot`.
        [program, "-s", "sh", "-e", "SC2034", "-"],
        input=packages.script(name, name, "1"),
        capture_output=True,
        text=True,
        timeout=scale(60),
        check=False,
    )
    assert done.stdout == ""


def test_the_package_outlasts_the_removal_of_a_deployment(built: Path, kind: Deb | Rpm) -> None:
    with SshSite(VENV / "bin/yrnode") as site:
        host = site.add_host("systemd", bind=(built,))
        site.write_file({"bin": {"etcd": str(ETCD)}, "etcd": REMOVED, "router": REMOVED})
        host.run("rm", "-f", "/var/lib/man-db/auto-update")
        host.run(*kind.install(package(built, kind, __version__)), timeout=180)
        host.write(CONFIG, site.file.read_text())
        host.sh("echo '# of another version' >>/usr/lib/systemd/system/yrnode.service; systemctl daemon-reload")
        before = take_inventory(host)
        host.systemctl("start", "yrnode")
        wait_until(lambda: host.status().get("ready"), 120)
        assert "has nothing that yrnode deploy has created" in site.deploy("--remove", "--purge")

        # That deletes the environment of the package.
        assert "npu1: upgraded" in site.deploy()
        site.deploy("--remove", "--purge")
        changed = {path for path in list_changes(host, before) if not path.startswith("/usr/lib/yrnode/venv")}
        # The package's service had created them.
        assert changed == {"/var/lib/yrnode", "/var/log/yrnode"}
        assert re.fullmatch(rf"{__version__}-\w{{6}}", host.run("ls", "/usr/lib/yrnode/venvs"))
        assert host.run("yrnode", "--version") == f"yrnode {__version__}"
