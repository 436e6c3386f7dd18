"""Which datasystem a host gets, and how its components find the copy."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, write_files
from tests.support.cluster_file import STORE, ClusterFile
from yrnode.deploy.hosts.bundles import Bundles
from yrnode.deploy.hosts.datasystem import stage_datasystems, stage_first_datasystem
from yrnode.deploy.hosts.datasystem_choice import DatasystemHost, choose_defaults
from yrnode.deploy.hosts.findings import merge_findings
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.hosts.machine import StagedMachine, Supplies
from yrnode.deploy.on_host.datasystem import (
    DatasystemRequest,
    FoundDatasystems,
    FoundDscli,
    RankPython,
    find_datasystems,
)
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.check_params import WorkerParams
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.preflight.finding import Executable
from yrnode.programs.base.preflight.programs import check_programs
from yrnode.programs.base.spec.copied_datasystem import choose_copy, read_copy
from yrnode.programs.base.spec.datasystem_release import select_release
from yrnode.programs.host_checks import list_executables
from yrnode.programs.rollout_targets import select_revision_settings

FILE = """
cluster: c
nodes: {a: {address: 10.0.0.1}}
datasystem: {shared_memory: 1GB}
groups: {g: {ranks: {a: 1}, model: /m}}
"""
PYTHON = RankPython("/opt/python", "3.12", 35, has_sdk=False)
ARM = Platform("3.12", "aarch64", 35)
NOTHING = FoundDatasystems(None, PYTHON)
WHEEL = "openyuanrong_datasystem-{}-cp312-cp312-manylinux_2_34_{}.whl"
OLD, NEW = "0.8.1", "0.10.1"
NAMED = f"dscli-{NEW}"


def create_host(name="a", own=None, copy=None, named=None, is_usable=True, is_searched=True, **fields):
    """`own`, `copy` and `named` are the releases of the host's dscli, of its default copy, and of the further one."""
    links = {"dscli": copy, f"dscli-{named}": named}
    copies = {link: FoundDscli(Path(link), release, is_usable) for link, release in links.items() if release}
    dscli = None if own is None else FoundDscli(Path("/opt/dscli"), own)
    found = FoundDatasystems(dscli, PYTHON, copies=copies, is_searched=is_searched)
    return DatasystemHost(name, found, **{"locked": (NEW, OLD), **fields})


def running(release, **fields):
    return {"present": release, "is_running": True, **fields}


@pytest.mark.parametrize(
    ("hosts", "versions", "expected"),
    [
        pytest.param([{}, {}], [None], NEW, id="new cluster"),
        pytest.param([{}, {"locked": (OLD,)}], [None], OLD, id="one host has no later wheel"),
        pytest.param([{}, {"locked": ()}], [None], NEW, id="one host has no wheel at all"),
        pytest.param([{}, {"own": OLD}], [None], OLD, id="one host brings its own"),
        pytest.param([{"own": NEW}, {"own": OLD}], [None], "a: it has datasystem 0.10.1, unlike", id="two releases"),
        pytest.param([{"own": NEW}, {"own": OLD}], [OLD], OLD, id="two releases, and the key"),
        pytest.param([{"own": NEW, "given": ("0.9.2", OLD)}, {"given": (OLD,)}], [None], OLD, id="given wheels"),
        pytest.param([{"given": (NEW,)}, {"given": (OLD,)}], [None], "cannot be mixed", id="given wheels differ"),
        pytest.param([running(OLD), {}], [None], OLD, id="new host"),
        pytest.param([running(OLD), {"own": NEW}], [None], OLD, id="new host with its own"),
        pytest.param([running("0.7.0"), {}], [None], "0.7.0", id="a release that is not locked"),
        pytest.param([running(""), {}], [None], "", id="a release that is not known"),
        pytest.param([{"present": OLD}, {}], [None], OLD, id="stopped cluster"),
        pytest.param([{"present": NEW}, running(OLD)], [None], OLD, id="a stopped host has missed a change"),
        pytest.param([running(NEW, is_spare=True), running(OLD)], [None], OLD, id="spare"),
        pytest.param([running(OLD), {}], [NEW, None], OLD, id="the move keeps the default"),
        pytest.param([running(OLD, given=(NEW,))], [NEW, None], OLD, id="the move with a given wheel"),
        pytest.param([running(OLD, given=(NEW, OLD))], [None], OLD, id="a directory gets a later wheel"),
        pytest.param([running(OLD, given=(NEW,))], [None], "set datasystem.version: 0.10.1", id="given, running"),
        pytest.param([{"present": OLD, "given": (NEW,)}], [None], NEW, id="given, stopped"),
        pytest.param([running(OLD), running(NEW), {}], [None], "cannot be mixed", id="new host in a mixed cluster"),
        pytest.param([running(OLD), running(NEW)], [None, NEW], "cannot be mixed", id="rollback to a mixture"),
        pytest.param([{"present": OLD}, {"present": NEW}], [None], "cannot be mixed", id="stopped mixed cluster"),
    ],
)
def test_the_release_of_a_cluster(hosts, versions, expected):
    hosts = [create_host(name, **fields) for name, fields in zip("abc", hosts, strict=False)]
    if " " in expected:
        with pytest.raises(HostsFailed, match=expected):
            choose_defaults(hosts, versions)
    else:
        assert set(choose_defaults(hosts, versions).values()) == {expected}


def test_running_hosts_that_differ_already_keep_their_releases():
    hosts = [create_host("a", **running("0.8.0")), create_host("b", **running(OLD))]
    assert choose_defaults(hosts, [None]) == {"a": "0.8.0", "b": OLD}


def stage(host, versions, kept=()):
    """Return what happens to each link in a cluster with 0.8.1, of which only `host.locked` can be copied."""
    outcome = {}

    def build(platform, release):
        assert platform == ARM
        if release not in (*host.locked, *host.given):
            raise CommandFailed("no wheel")
        return release

    machine = SimpleNamespace(
        supplies=SimpleNamespace(bundles=SimpleNamespace(build_datasystem=build), kept_programs=dict(kept)),
        platform=Platform("3.10", "aarch64"),
        stage_bundle=lambda release, _python, _platform, link: outcome.update({link: release}),
        own_programs={},
        datasystem_problem="",
    )
    stage_datasystems(machine, host, OLD, versions)
    return outcome | dict.fromkeys(machine.own_programs, "dropped") or machine.datasystem_problem


@pytest.mark.parametrize(
    ("host", "versions", "expected"),
    [
        ({}, [None], {"dscli": OLD}),
        ({"locked": ()}, [None], "no wheel"),
        ({"own": OLD}, [None], ""),
        ({"own": NEW}, [None], {"dscli": OLD}),
        ({"own": OLD, "given": (OLD,)}, [None], {"dscli": OLD}),
        ({"own": OLD, "is_searched": False}, [None], ""),
        ({"copy": OLD}, [None], ""),
        ({"copy": NEW}, [None], {"dscli": OLD}),
        ({"copy": OLD, "own": OLD}, [None], ""),
        ({"copy": OLD, "has_new_image": True}, [None], ""),
        ({"copy": OLD, "has_new_image": True, "is_usable": False}, [None], {"dscli": OLD}),
        ({"copy": OLD, "has_new_image": True, "own": OLD}, [None], {"dscli": "dropped"}),
        ({"copy": OLD, "has_new_image": True, "own": NEW}, [None], ""),
        ({"copy": OLD}, [OLD, None], ""),
        ({"copy": OLD}, [NEW, None], {NAMED: NEW}),
        ({"copy": OLD, "given": (NEW,)}, [NEW, None], {NAMED: NEW}),
        ({"copy": OLD, "own": NEW}, [NEW, None], ""),
        ({"own": OLD, "is_searched": False}, [NEW, None], {NAMED: NEW}),
        ({"copy": OLD, "named": NEW}, [NEW], ""),
        ({"copy": OLD, "named": NEW, "is_usable": False}, [None, NEW], {"dscli": OLD, NAMED: NEW}),
        ({"copy": OLD, "named": NEW, "own": NEW, "has_new_image": True}, [NEW], {NAMED: "dropped"}),
        ({}, [NEW], {"dscli": OLD, NAMED: NEW}),
        ({"locked": (NEW,)}, [NEW], {NAMED: NEW}),
    ],
)
def test_what_a_host_gets(host, versions, expected):
    assert stage(create_host(**host), versions) == expected


@pytest.mark.parametrize(
    ("host", "versions", "words"),
    [
        ({"own": NEW, "locked": (NEW,)}, [None], "no wheel"),
        ({"own": NEW, "locked": (NEW,)}, [NEW, None], "no wheel"),
        ({"own": NEW, "is_searched": False}, [None], "would be datasystem 0.10.1, but the cluster has 0.8.1"),
        ({"copy": OLD, "locked": (OLD,)}, [NEW, None], "no wheel"),
    ],
)
def test_a_host_that_would_run_another_release_is_refused(host, versions, words):
    with pytest.raises(CommandFailed, match=words):
        stage(create_host(**host), versions)


def test_no_other_wheel_replaces_one_that_this_operator_lacks():
    kept = {"dscli": Path("/wheels")}
    assert stage(create_host(copy=OLD), [None], kept) == ""
    with pytest.raises(CommandFailed, match="/wheels is not on this machine"):
        stage(create_host(copy=OLD, is_usable=False), [None], kept)


@pytest.mark.parametrize(
    ("python", "words"),
    [(replace(PYTHON, has_sdk=True), "has the package yr.datasystem; set bin.dscli"), (None, "cannot copy")],
)
def test_a_host_that_gets_no_copy_says_why(python, words):
    assert words in stage(DatasystemHost("a", replace(NOTHING, python=python), locked=(OLD,)), [None])


@pytest.mark.parametrize(
    ("python", "glibc", "releases"),
    [("3.10", 35, (OLD,)), ("3.11", 34, (OLD,)), ("3.12", 35, (NEW, OLD)), ("3.13", 38, (NEW,)), ("3.14", 38, ())],
)
def test_the_locked_releases_of_a_platform(tmp_path, python, glibc, releases):
    for packages in (None, tmp_path):
        assert Bundles(packages, {}).list_locked_datasystems(Platform(python, "aarch64", glibc)) == releases


def write_wheel(directory, version, machine="aarch64"):
    content = directory / f"{version}-{machine}"
    files = {"METADATA": "Requires-Dist: numpy", "entry_points.txt": "[console_scripts]\ndscli = cli:main"}
    write_files(content / f"openyuanrong_datasystem-{version}.dist-info", files)
    return Path(shutil.make_archive(content, "zip", content)).rename(directory / WHEEL.format(version, machine))


@pytest.mark.parametrize(
    ("platform", "words"),
    [
        (ARM, "is missing the locked wheel .* pip download .* --python-version 3.12 .*_aarch64"),
        (replace(ARM, python="3.13"), "has no wheel of datasystem 0.8.1 for Python 3.13"),
        (replace(ARM, glibc=31), "glibc 2.31 may be too old"),
    ],
)
def test_a_wheel_with_another_hash_is_not_the_locked_one(tmp_path, platform, words):
    write_wheel(tmp_path, "0.8.1")
    with pytest.raises(CommandFailed, match=words):
        Bundles(tmp_path, {}).build_datasystem(platform, OLD)


def test_a_missing_wheel_is_the_advice_for_the_missing_program(tmp_path):
    machine = StagedMachine("a", "", Supplies(Bundles(tmp_path, {})))
    machine.platform = ARM
    machine.call = lambda *_: NOTHING
    stage_first_datasystem([machine], parse_for_host(FILE), FILE)
    (found,) = merge_findings([(machine, check_programs([Executable("bin.dscli", ("no-such-dscli",), {})]))])
    assert found.severity == "blocker"
    assert "is missing the locked wheel of openyuanrong-datasystem" in found.message


def test_the_python_of_the_ranks_is_found_before_the_key_is_copied(tmp_path):
    file = {
        "cluster": "c",
        "nodes": {"a": {"address": "127.0.0.1"}},
        "groups": {"serve": {"ranks": {"a": 1}, "model": "m"}},
        "state_dir": str(tmp_path),
        "env_from": [str(tmp_path / "cluster.key.sh")],
    }
    found = find_datasystems(DatasystemRequest(json.dumps(file), "a", is_in_image=True))
    assert found.problem == ""
    assert found.python


def test_a_given_wheel_must_fit_the_ranks(tmp_path):
    older, newer = (write_wheel(tmp_path, version) for version in ("0.9.2", "0.10.0"))
    foreign = write_wheel(tmp_path, "0.11.0", "x86_64")
    for given, wheel in ((older, older), (tmp_path, newer)):
        bundles = Bundles(None, {"dscli": given})
        assert bundles.build_datasystem(ARM, bundles.list_given_datasystems(ARM)[0]).files == (wheel.read_bytes(),)
    for given in (foreign, Path(sys.executable)):
        with pytest.raises(CommandFailed, match=r"needs a wheel .* Python 3\.12 on aarch64"):
            Bundles(None, {"dscli": given}).list_given_datasystems(ARM)


def test_components_do_not_depend_on_the_link_to_the_copy(tmp_path):
    home = tmp_path / "dscli-0123456789ab"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True)
    write_files(home, {"bin/dscli": f"#!{home}/bin/python -I\n"})
    (tmp_path / "dscli").symlink_to(home / "bin/dscli")
    text = CLUSTER.replace("bin: {", f"bin: {{dscli: {tmp_path}/dscli, ") + "env: {PYTHONPATH: /own}\n"
    context = create_context(tmp_path, text)
    (worker,) = context.select_specs("worker")
    assert worker.argv[0] == f"{home}/bin/dscli"
    assert worker.get_params("kv", WorkerParams)["python"] == f"{home}/bin/python"
    paths = context.select_specs("rank")[0].env["PYTHONPATH"].split(":")
    assert paths[:2] == [str(next(home.glob("lib/*/site-packages"))), "/own"]


@pytest.mark.parametrize("is_link", [True, False])
@pytest.mark.parametrize(("python", "chosen"), [("3.10", 1), ("3.12", 2), ("3.13", 2)])
def test_a_rank_gets_the_copy_for_its_own_python(tmp_path, python, chosen, is_link):
    homes = [tmp_path / f"dscli-{index:012}" for index in range(4)]
    for index, version in enumerate(("3.10", "3.10", "3.12", "3.12")):
        write_files(homes[index], {"bin/dscli": "", f"lib/python{version}/site-packages/yr.py": ""})
        os.utime(homes[index], (index, index))
    (tmp_path / "dscli").symlink_to(homes[2] / "bin/dscli")
    venv = tmp_path / "engine"
    write_files(venv, {"bin/vllm": f"#!{venv}/bin/python\n"})
    if is_link:
        (venv / "bin/python").symlink_to(tmp_path / f"python{python}")
    else:
        write_files(venv, {"bin/python": "", f"lib/python{python}/site-packages/vllm.py": ""})
    file = ClusterFile.parse(CLUSTER).changed({"bin.dscli": f"{tmp_path}/dscli", "bin.vllm": f"{venv}/bin/vllm"})
    context = create_context(tmp_path, str(file))
    assert context.select_specs("rank")[0].env["PYTHONPATH"].startswith(str(homes[chosen]))
    assert context.select_specs("worker")[0].argv[0] == f"{homes[2]}/bin/dscli"


def write_copy(directory, number, release, python="3.12"):
    home = directory / f"dscli-{number:012}"
    metadata = f"lib/python{python}/site-packages/openyuanrong_datasystem-{release}.dist-info/METADATA"
    write_files(home, {"bin/dscli": "", metadata: ""})
    (home / "bin/dscli").chmod(0o755)
    return home / "bin/dscli"


def test_a_rank_with_another_python_gets_no_other_release(tmp_path):
    linked, same = write_copy(tmp_path, 1, OLD), write_copy(tmp_path, 2, OLD, "3.11")
    os.utime(same.parents[1], (1, 1))
    write_copy(tmp_path, 3, NEW, "3.11")
    assert choose_copy(read_copy(linked), "/usr/nowhere/python3.11").dscli == same


@pytest.mark.parametrize(
    ("version", "chosen"),
    [(None, "dscli-000000000001"), (OLD, "dscli-000000000001"), (NEW, "dscli-000000000002"), ("0.9.2", "own")],
)
def test_the_revision_chooses_the_release(tmp_path, monkeypatch, version, chosen):
    monkeypatch.setattr("yrnode.programs.base.spec.datasystem_release.PROGRAMS_DIR", tmp_path)
    (tmp_path / "dscli").symlink_to(write_copy(tmp_path, 1, OLD))
    (tmp_path / NAMED).symlink_to(write_copy(tmp_path, 2, NEW))
    write_files(tmp_path, {"own/bin/dscli": "#!/bin/sh\necho 'dscli 0.9.2 (commit: 0)'\n"})
    (tmp_path / "own/bin/dscli").chmod(0o755)
    file = ClusterFile.parse(FILE).changed({"bin.dscli": f"{tmp_path}/dscli"})
    file = file.changed({"datasystem.version": version} if version else {})
    cluster = select_release(parse_for_host(str(file)), {"PATH": f"{tmp_path}/own/bin"})
    assert Path(cluster.bin.dscli[0]).resolve() == tmp_path / chosen / "bin/dscli"


def test_no_other_release_starts_in_place_of_a_missing_one(tmp_path):
    file = ClusterFile.parse(CLUSTER).changed({"datasystem.version": "0.99.0"})
    findings = check_programs(list_executables(create_context(tmp_path, str(file)).host))
    (found,) = (finding for finding in findings if finding.missing_key == "bin.dscli")
    assert found.blocks_start
    assert "dscli-0.99.0" in found.message
    assert "deploy the file" in found.advice


def test_the_version_needs_a_rollout_of_the_cache_and_of_its_groups():
    plain = {"ranks": {"a": 1}, "model": "/m", "port": 7000, "devices": {"a": [1]}}
    file = ClusterFile.parse(FILE).changed({"groups.g.kv_connector": STORE, "groups.plain": plain})
    old, new = (
        select_revision_settings(parse_for_host(str(each)), ("a",), 0).compute_digests()
        for each in (file, file.changed({"datasystem.version": NEW}))
    )
    assert {target for target in old if old[target] != new[target]} == {"cache", "g"}
