"""Which paths and devices of its host a container gets, and how a replaced file is noticed."""

import json
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.programs.preflight.contexts import create_context
from tests.support.npu_tables import format_npu_table
from yrnode.deploy.agent import agent
from yrnode.deploy.agent.host_facts import describe_paths
from yrnode.deploy.containers import host_driver
from yrnode.deploy.containers.container import Container
from yrnode.deploy.containers.container_state import (
    ContainerRequest,
    ContainerSpec,
    FoundContainer,
    Goal,
    HostContainers,
    fits,
)
from yrnode.deploy.containers.mounts import HostPath, MountChoice, NodePaths
from yrnode.deploy.containers.run_options import remove_npus
from yrnode.deploy.containers.runtime import Runtime
from yrnode.deploy.on_host.rank_paths import find_mentioned_paths
from yrnode.deploy.remote.into_container import _warn_of_stale_mounts
from yrnode.programs.vllm.preflight import npus

KEY = "/srv/tls/key"
PLAIN = HostPath(parents=["/srv/tls"])
DIRECTORY = HostPath(is_directory=True)
CERTBOT = ["/etc/letsencrypt/live/a", "/etc/letsencrypt/archive/a"]


def write_program(path, script):
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("path", "found", "further", "expected"),
    [
        (KEY, PLAIN, {}, ["/srv/tls"]),
        (KEY, HostPath(), {}, [KEY]),
        (KEY, HostPath(exists=False), {}, []),
        (KEY, PLAIN, {"image": ["/srv/tls"]}, [KEY]),
        (KEY, PLAIN, {"image": ["/srv/tls"], "earlier": ["/srv/tls"]}, [KEY]),
        (KEY, PLAIN, {"earlier": [KEY]}, ["/srv/tls"]),
        (KEY, PLAIN, {"earlier": ["/srv/old"]}, ["/srv/tls", "/srv/old"]),
        (KEY, PLAIN, {"earlier": ["/srv/old"], "image": ["/srv/old"]}, ["/srv/tls"]),
        (KEY, PLAIN, {"targets": ["/srv"]}, []),
        (KEY, PLAIN, {"targets": [KEY]}, []),
        (KEY, PLAIN, {"targets": ["/srv/tls/other"]}, [KEY]),
        (KEY, HostPath(is_link=True), {"targets": ["/srv"]}, [KEY]),
        (f"{CERTBOT[0]}/key", HostPath(is_link=True, parents=CERTBOT), {}, CERTBOT),
        *(
            (f"{parent}/key", HostPath(parents=[parent]), {}, [f"{parent}/key"])
            for parent in ("/opt", "/etc", "/etc/pki/tls/private", "/root/.ssh", "/home/me", "/usr/bin", "/data/yr")
        ),
        ("/srv/draft", DIRECTORY, {}, ["/srv/draft"]),
        ("/srv/draft", DIRECTORY, {"image": ["/srv/draft"]}, []),
        ("/srv/app/key", HostPath(parents=["/srv/app"]), {}, ["/srv/app/key"]),
        ("/usr", DIRECTORY, {}, []),
        ("/data/me", replace(DIRECTORY, is_home=True), {}, []),
    ],
)
def test_the_mounts_of_a_new_container(path, found, further, expected):
    earlier = further.get("earlier", [])
    paths = NodePaths(optional=(path,), directories=("/data/yr/state",), mentioned=(path, "/srv/app/traces"))
    choice = MountChoice(
        paths, dict.fromkeys(earlier, DIRECTORY) | {path: found}, earlier, further.get("targets", [])
    )
    in_image = set(further.get("image", [])).intersection(choice.list_doubtful_directories())
    assert choice.list_mounts(in_image) == expected


@pytest.mark.parametrize(("mounted", "does_fit"), [((KEY,), True), (("/srv/tls",), True), ((), False)])
def test_a_container_with_single_files_still_fits(mounted, does_fit):
    choice = MountChoice(NodePaths((KEY,), ("/srv/draft",)), {KEY: PLAIN, "/srv/draft": DIRECTORY})
    spec = ContainerSpec("image", "1", files=tuple(choice.list_mounts([])))
    assert fits(FoundContainer(replace(spec, files=mounted), True), Goal(spec, tuple(choice.needed))) == does_fit


@pytest.mark.parametrize(
    ("name", "parents"),
    [("archive/key", "archive"), ("live/key", "live archive"), ("key", ""), ("linked/key", ""), ("live/loop", "")],
)
def test_the_directories_that_can_replace_a_file(tmp_path, name, parents):
    for directory in ("archive", "live"):
        (tmp_path / directory).mkdir()
    (tmp_path / "archive/key").touch()
    for link, target in {"live/key": "../archive/key", "linked": "archive", "live/loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    [found] = describe_paths(str(tmp_path / name)).values()
    assert HostPath(**found).parents == [str(tmp_path / parent) for parent in parents.split()]


@pytest.mark.parametrize(
    ("on_host", "inside", "is_stale"),
    [
        ("a/new", "a/old", True),
        ("b/old", "a/old", False),
        ("a/new", "missing", True),
        ("b", "a", True),
        ("a", "a", False),
        ("empty", "a", False),
        ("missing", "a", False),
    ],
)
def test_a_stale_mount(tmp_path, capsys, on_host, inside, is_stale):
    for directory in ("a", "b", "empty"):
        (tmp_path / directory).mkdir()
    for file in (tmp_path / "a/old", tmp_path / "a/new", tmp_path / "b/old"):
        file.write_text(file.name)
    mount = {"Type": "bind", "Source": str(tmp_path / on_host), "Destination": str(tmp_path / inside)}
    script = f"""[ $1 = exec ] || exec echo '{json.dumps([{"Mounts": [mount]}])}'; shift 2; exec "$@" """
    script = f"""[ "$4" != -Im ] || exec echo '["npu7", ["{tmp_path}/a/old"]]'; {script}"""
    failure = _warn_of_stale_mounts(write_program(tmp_path / "runtime", script), "yrnode", sys.executable)
    assert (f"npu7: the container still has the old {mount['Source']}," in capsys.readouterr().err) == is_stale
    assert ("take effect on npu7 only after" in failure) == (is_stale and inside != "missing")


def plan_container(found, options=()):
    """Return the container for a node with KEY, and the commands that have run for it."""
    commands = []
    connection = SimpleNamespace(call=lambda _, *paths: {p: vars(PLAIN if p == KEY else DIRECTORY) for p in paths})
    host = SimpleNamespace(connection=connection, run=lambda *argv: commands.append(argv) or "")
    container = Container(Runtime(host, "docker"), found, Goal(ContainerSpec("image", "1")))
    container.use_paths(ContainerRequest(options=options), NodePaths((KEY,)))
    return container, commands


@pytest.mark.parametrize("place", ["current", "replaced", "previous"])
def test_a_stopped_container_is_checked_with_its_own_mounts(place):
    spec = ContainerSpec("image", "1", files=(KEY,), directories=("/usr/lib/yrnode",))
    container, commands = plan_container(HostContainers(**{place: FoundContainer(spec)}))
    assert (container.spec.files, commands) == ((KEY,), [])


def test_only_a_new_container_gets_the_files_of_an_ascend_950():
    old = FoundContainer(ContainerSpec("image", "1", files=(KEY,), directories=("/usr/lib/yrnode",)), True)
    assert plan_container(HostContainers(old))[0].moves == []
    assert "/etc/hixlep" in plan_container(HostContainers())[0].spec.files


def test_the_image_is_searched_without_the_mounts_and_the_user():
    options = ("--workdir=/w", "-w=/w", "--user=7", "--volume=/w:/w", "--ulimit=nproc=9")
    _, [command] = plan_container(HostContainers(), options)
    assert set(options) & set(command) == {"--ulimit=nproc=9"}


def test_only_used_parents_are_inherited():
    spec = ContainerSpec("old", "0", files=("/srv/a", "/srv/b", "/srv/own"), parents=("/srv/a", "/srv/b"))
    container, _ = plan_container(HostContainers(FoundContainer(spec, True)))
    container.drop_unused_parents([NodePaths((KEY,)), NodePaths(("/srv/a/key",))])
    assert [path for path in container.spec.files if path.startswith("/srv")] == ["/srv/tls", "/srv/a", "/srv/own"]


def test_no_directory_in_a_home_replaces_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr("pwd.getpwall", lambda: [SimpleNamespace(pw_dir=str(tmp_path))])
    [found] = describe_paths(str(tmp_path / "tls/key")).values()
    assert found["parents"] == []


def test_a_mounted_file_keeps_its_inode(tmp_path):
    (tmp_path / "file").write_text("the old text")
    with (tmp_path / "file").open() as mounted:
        agent.overwrite(str(tmp_path / "file"), 0o600, b"new")
        assert mounted.read() == "new"


def test_the_paths_that_a_rank_mentions():
    argv = ("vllm", "--a=/a", "--json", '{"x": "/b/c.json"}', "--lora", "n=/d", "--url", "http://h/v1", "org/name")
    env = {"PATH": "/e:/usr/local/sbin", "LD_PRELOAD": "/f.so /g.so", "HOME": "/root", "X": "/usr/local/Ascend/x"}
    found = find_mentioned_paths(SimpleNamespace(argv=argv, env=env), {"PATH": "/usr/local/sbin"})
    of_flags = {"/a": "--a", "/b/c.json": "--json", "/d": "--lora"}
    assert found == {**of_flags, "/e": "PATH", "/f.so": "LD_PRELOAD", "/g.so": "LD_PRELOAD"}


def test_a_temporary_container_gets_no_npu():
    removed = (
        "--device=/dev/davinci0 --device=vendor/npu=all --device-cgroup-rule=a --runtime=ascend --volume=/dev:/dev "
        "--env=ASCEND_VISIBLE_DEVICES=0-7 --mount=type=bind,src=/dev/davinci1,dst=/d --privileged --privileged=true"
    )
    kept = ["--volume=/dev/shm:/dev/shm", "--volume=/devel:/d", "--runtime=crun", "--privileged=false"]
    added = ["--cap-add=ALL", "--security-opt=seccomp=unconfined", "--env=ASCEND_VISIBLE_DEVICES="]
    assert remove_npus([*kept, *removed.split()]) == [*kept, *added]


@pytest.mark.parametrize("script", [f"echo '{format_npu_table(16)}'", "echo broken >&2; exit 3"], ids=["good", "bad"])
def test_the_checks_find_the_same_with_the_report_of_the_host(tmp_path, monkeypatch, script):
    write_program(tmp_path / "npu-smi", script)
    monkeypatch.setenv("PATH", str(tmp_path))
    report = host_driver.read_driver(SimpleNamespace(call=lambda function, *arguments: function(*arguments)))
    direct = npus.check_npus(create_context(tmp_path, path=str(tmp_path)))
    assert direct != npus.check_npus(create_context(tmp_path))
    assert direct == npus.check_npus(replace(create_context(tmp_path), driver=report))
