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
from tests.support.cluster_file import ClusterFile
from yrnode.deploy.hosts.bundles import Bundles
from yrnode.deploy.hosts.datasystem import stage_datasystem
from yrnode.deploy.hosts.findings import merge_findings
from yrnode.deploy.hosts.machine import StagedMachine, Supplies
from yrnode.deploy.on_host.datasystem import DatasystemRequest, FoundDatasystems, RankPython, find_datasystems
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.check_params import WorkerParams
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.preflight.finding import Executable
from yrnode.programs.base.preflight.programs import check_programs

FILE = """
cluster: c
nodes: {a: {address: 10.0.0.1}}
datasystem: {shared_memory: 1GB}
groups: {g: {ranks: {a: 1}, model: /m}}
"""
PYTHON = RankPython("/opt/python", "3.12", 35, has_sdk=False)
ARM = Platform("3.12", "aarch64", 35)
NOTHING = FoundDatasystems(None, PYTHON)
OWN = FoundDatasystems(Path("/opt/dscli"), replace(PYTHON, has_sdk=True))
WHEEL = "openyuanrong_datasystem-{}-cp312-cp312-manylinux_2_34_{}.whl"


@pytest.mark.parametrize(
    ("found", "situation", "outcome"),
    [
        (NOTHING, "", "staged"),
        (NOTHING, "no cache", ""),
        (NOTHING, "path", ""),
        (OWN, "", ""),
        (OWN, "given", "staged"),
        (replace(OWN, own_dscli=None), "", "problem"),
        (replace(NOTHING, python=None), "", "problem"),
        (NOTHING, "usable copy", ""),
        (NOTHING, "usable copy, given", "staged"),
        (NOTHING, "usable copy, new image", ""),
        (NOTHING, "copy, new image", "staged"),
        (NOTHING, "copy, new image, no cache", "staged"),
        (OWN, "usable copy", ""),
        (OWN, "usable copy, new image", "dropped"),
        (OWN, "usable copy, new image, kept", ""),
    ],
)
def test_the_choice(found, situation, outcome):
    staged = []
    bundles = SimpleNamespace(programs=["dscli"] if "given" in situation else [], build_datasystem=str)
    machine = SimpleNamespace(
        name="a",
        supplies=SimpleNamespace(bundles=bundles, kept_programs={"dscli": Path("w")} if "kept" in situation else {}),
        host=SimpleNamespace(list_existing=lambda _: "copy" in situation),
        container=SimpleNamespace(changes_image="new image" in situation, found=SimpleNamespace(latest=True)),
        platform=Platform("3.10", "aarch64"),
        call=lambda *_: replace(found, has_usable_copy="usable" in situation),
        stage_bundle=lambda _, *python: staged.append(python),
        own_programs={},
        datasystem_problem="",
    )
    text = FILE.replace("{shared_memory: 1GB}", "false") if "no cache" in situation else FILE
    text += "bin: {dscli: /opt/dscli}" if "path" in situation else ""
    stage_datasystem(machine, parse_for_host(text), text)
    assert staged == ([(PYTHON.path, ARM)] if outcome == "staged" else [])
    assert bool(machine.own_programs) == (outcome == "dropped")
    if outcome == "problem" and found.python:
        assert "has the package yr.datasystem; set bin.dscli to the path" in machine.datasystem_problem
    assert bool(machine.datasystem_problem) == (outcome == "problem")


def write_wheel(directory, version, machine="aarch64"):
    content = directory / f"{version}-{machine}"
    files = {"METADATA": "Requires-Dist: numpy", "entry_points.txt": "[console_scripts]\ndscli = cli:main"}
    write_files(content / f"openyuanrong_datasystem-{version}.dist-info", files)
    return Path(shutil.make_archive(content, "zip", content)).rename(directory / WHEEL.format(version, machine))


@pytest.mark.parametrize(
    ("platform", "words"),
    [
        (ARM, "is missing the locked wheel .* pip download .* --python-version 3.12 .*_aarch64"),
        (replace(ARM, python="3.13"), "has no wheel for Python 3.13"),
        (replace(ARM, glibc=31), "glibc 2.31 may be too old"),
    ],
)
def test_a_wheel_with_another_hash_is_not_the_locked_one(tmp_path, platform, words):
    write_wheel(tmp_path, "0.8.1")
    with pytest.raises(CommandFailed, match=words):
        Bundles(tmp_path, {}).build_datasystem(platform)


def test_a_missing_wheel_is_the_advice_for_the_missing_program(tmp_path):
    machine = StagedMachine("a", "", Supplies(Bundles(tmp_path, {})))
    machine.platform = ARM
    machine.host = SimpleNamespace(list_existing=lambda _: [])
    machine.call = lambda *_: NOTHING
    stage_datasystem(machine, parse_for_host(FILE), FILE)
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
        assert Bundles(None, {"dscli": given}).build_datasystem(ARM).files == (wheel.read_bytes(),)
    for given in (foreign, Path(sys.executable)):
        with pytest.raises(CommandFailed, match=r"needs a wheel .* Python 3\.12 on aarch64"):
            Bundles(None, {"dscli": given}).build_datasystem(ARM)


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
