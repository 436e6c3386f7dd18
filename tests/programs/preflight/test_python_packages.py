"""Python packages of the ranks, versions of programs, and running programs with a timeout."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, install_distribution, write_files
from tests.support.etcd import WHEEL_ETCD
from tests.support.waiting import wait_until
from yrnode.process import process_table
from yrnode.programs.base.preflight.command import CommandResult, run_command, run_commands
from yrnode.programs.datasystem.host_checks import check_dscli_version
from yrnode.programs.etcd import preflight_version
from yrnode.programs.vllm.preflight import python_packages

GLM5 = '{"model_type": "glm_moe_dsa"}'


def check_packages(directory: Path, program: str, model: str = "m") -> dict[str, str]:
    text = CLUSTER.replace("[python, -m, x]", program).replace("model: m", f"model: {model}")
    context = create_context(directory, f"{text}env: {{PYTHONPATH: {directory}/site}}\n")
    return {f.name: f.severity.value for f in python_packages.check_python_packages(context)}


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        ("#!/bin/bash", {"ranks' Python": "not here"}),
        (f"#!{sys.executable}", {"vllm": "warning"}),
        ("#!/none/python", {"ranks' Python": "warning"}),
    ],
)
def test_the_python_of_a_script(tmp_path: Path, first: str, expected: dict[str, str]) -> None:
    script = tmp_path / "vllm"
    script.write_text(f"{first}\n")
    script.chmod(0o755)
    assert check_packages(tmp_path, str(script)) == expected


def test_transformers_must_have_the_model_whatever_its_version(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(GLM5)
    check = partial(check_packages, tmp_path, f"[{sys.executable}, -m, x]", str(tmp_path))
    assert check() == {"vllm": "not here", "transformers": "warning"}
    for name in ("vllm", "transformers"):
        install_distribution(tmp_path / "site", name, "9.0")
    (tmp_path / "site/transformers").mkdir()
    assert check() == {"vllm": "good", "transformers": "warning"}
    (tmp_path / "site/transformers/models/glm_moe_dsa").mkdir(parents=True)
    assert check() == {"vllm": "good", "transformers": "good"}


def test_variables_that_neither_vllm_nor_a_plugin_reads_are_named(tmp_path: Path) -> None:
    site = tmp_path / "site"
    for name in ("vllm", "vllm-ascend"):
        install_distribution(site, name, "9.0")
    files = {
        "vllm/envs.py": 'variables = {"VLLM_KNOWN": 1, "VLLM_GONE_TOO_LONG": 2}',
        "vllm_ascend-9.0.dist-info/entry_points.txt": "[vllm.platform_plugins]\nascend = vllm_ascend:register",
        "vllm_ascend/deep/worker.py": "# VLLM_ASCEND_GONE=1 was needed.\nos.getenv('VLLM_ASCEND_KNOWN')",
    }
    write_files(site, files)
    names = ("VLLM_KNOWN", "VLLM_GONE", "VLLM_ASCEND_KNOWN", "VLLM_ASCEND_GONE", "HCCL_BUFFSIZE")
    text = CLUSTER.replace("[python, -m, x]", f"[{sys.executable}, -m, x]")
    context = create_context(tmp_path, f"{text}env: {{PYTHONPATH: {site}, {', '.join(f'{n}: 1' for n in names)}}}\n")
    _, found = python_packages.check_python_packages(context)
    assert found.severity == "warning"
    assert found.message == "vllm 9.0 with vllm-ascend 9.0 ignores VLLM_ASCEND_GONE, VLLM_GONE"


# programs


@pytest.mark.parametrize(
    ("version", "members", "verdict"),
    [
        ("3.5.1", 1, "warning"),
        ("3.5.0", 3, "blocker"),
        ("3.5.2", 3, "blocker"),
        ("3.5.3", 3, "good"),
        ("3.5.12", 5, "good"),
        ("3.4.23", 3, "good"),
        ("3.6.0", 3, "good"),
        ("3.5.0-rc.1", 3, "good"),
        ("none", 1, "warning"),
    ],
)
def test_versions_of_etcd_that_lose_data(version: str, members: int, verdict: str) -> None:
    answer = CommandResult(f"etcd Version: {version}\nGit SHA: e8732fb5f\nGo Version: go1.16.3\n")
    found = preflight_version.evaluate_etcd_version(answer, members)
    assert (found.severity, found.message.startswith(version) or version == "none") == (verdict, True)


def test_the_versions_of_installed_programs(tmp_path: Path) -> None:
    text = CLUSTER.replace("bin: {", f"bin: {{etcd: {WHEEL_ETCD}, ")
    (etcd,) = preflight_version.check_etcd_version(create_context(tmp_path, text))
    dscli, _ = check_dscli_version(create_context(tmp_path, text))
    assert (etcd.severity, dscli.severity) == ("warning", "good")
    assert etcd.message.startswith("3.5.1")
    assert dscli.message.startswith("0.")
    external = CLUSTER + "etcd: {external: [http://127.0.0.9:2379]}\n"
    assert preflight_version.check_etcd_version(create_context(tmp_path, external))[0].severity == "not here"


@pytest.mark.parametrize(
    ("argv", "text", "error"),
    [
        (["/bin/echo", "hello"], "hello\n", ""),
        (["/bin/sh", "-c", "echo out; echo why >&2; exit 3"], "out\n", "exit code 3: why"),
        (["/bin/pwd"], "/\n", ""),
        (["/nowhere/x"], "", "/nowhere/x: No such file or directory"),
    ],
)
def test_the_output_of_a_program(argv: list[str], text: str, error: str) -> None:
    assert run_command(argv) == CommandResult(text, error)


def test_a_program_that_hangs_is_killed_with_its_children() -> None:
    mark = f"yrnode-{os.getpid()}"
    script = f"sleep 600 & exec sleep 601 # {mark}"
    env = {"PATH": os.defpath, "MARK": mark}
    answers = run_commands([["/bin/sh", "-c", script]] * 2, env, 0.3)
    assert {a.error for a in answers} == {"no response within 0.3 s"}
    wait_until(lambda: not left(mark), 30, lambda: left(mark))


def left(mark: str) -> list[int]:
    found = []
    for proc in process_table.list_processes():
        try:
            with open(f"/proc/{proc.pid}/environ", "rb") as f:
                if f"MARK={mark}\0".encode() in f.read() and proc.state not in "ZX":
                    found.append(proc.pid)
        except OSError:
            continue
    return found
