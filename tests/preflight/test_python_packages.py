"""Python packages of the ranks, versions of programs, and running programs with a timeout."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import pytest

from tests.preflight.contexts import CLUSTER, create_context, list_severities
from tests.support.etcd import ETCD_35
from yrnode.preflight import program_versions, python_packages
from yrnode.preflight.command import CommandResult, run_command, run_commands
from yrnode.preflight.python_packages import InstalledPackages, RequiredPackages
from yrnode.process import process_table

ALL = {"vllm": "0.18.1", "vllm-ascend": "0.18.0", "transformers": "5.2.0", "openyuanrong-datasystem": "0.7.6rc1"}
WHOLE = InstalledPackages(ALL, "/x/yuanrong_backend.py", "")
NONE = InstalledPackages(dict.fromkeys(ALL), False, "ModuleNotFoundError: No module named 'yr'")


def has(**versions: str | None) -> dict[str, str | None]:
    return {**ALL, **{name.replace("_", "-"): version for name, version in versions.items()}}


@pytest.mark.parametrize(
    ("found", "uses", "expected"),
    [
        (WHOLE, RequiredPackages(True, True, True, True), {}),
        (WHOLE, RequiredPackages(), {}),
        # The fake vLLM, and vLLM on a CPU.
        (NONE, RequiredPackages(), {"vllm": "not here"}),
        (NONE, RequiredPackages(real_vllm=True), {"vllm": "warning"}),
        (
            NONE,
            RequiredPackages(yuanrong_backend=True),
            {"vllm": "not here", "vllm-ascend": "not here", "yr.datasystem": "blocker"},
        ),
        (InstalledPackages(ALL, False, None), RequiredPackages(yuanrong_backend=True, npu=True), {}),
        (
            InstalledPackages(has(vllm_ascend=None), False, ""),
            RequiredPackages(yuanrong_backend=True, npu=True),
            {"vllm-ascend": "warning"},
        ),
        (
            InstalledPackages(ALL, None, ""),
            RequiredPackages(yuanrong_backend=True, npu=True),
            {"vllm-ascend": "blocker"},
        ),
        (
            InstalledPackages(has(vllm_ascend="0.17.0"), "/x", ""),
            RequiredPackages(yuanrong_backend=True),
            {"vllm-ascend": "warning"},
        ),
        (InstalledPackages(has(vllm_ascend="0.18.0rc1"), "/x", ""), RequiredPackages(yuanrong_backend=True), {}),
        (InstalledPackages(has(vllm_ascend="0.1.dev3+g1a2b"), "/x", ""), RequiredPackages(yuanrong_backend=True), {}),
        (
            InstalledPackages(has(transformers="4.57.1"), "/x", ""),
            RequiredPackages(glm5=True),
            {"transformers": "blocker"},
        ),
        (InstalledPackages(has(transformers="4.57.1"), "/x", ""), RequiredPackages(), {}),
        (
            InstalledPackages(has(transformers=None), "/x", ""),
            RequiredPackages(glm5=True),
            {"transformers": "warning"},
        ),
    ],
)
def test_packages(found: InstalledPackages, uses: RequiredPackages, expected: dict[str, str]) -> None:
    findings = python_packages.evaluate_packages(found, uses)
    assert {f.name: f.severity.value for f in findings if f.severity != "good"} == expected
    assert all(f.advice for f in findings if f.severity in ("warning", "blocker"))


@pytest.mark.parametrize(
    ("text", "error", "sdk"),
    [
        ('{"versions": {}, "backend": false}\n{"datasystem": ""}\n', "", ""),
        ('hello\n7\n{"versions": {}, "backend": false}\n[1]\n{"datasystem": "no"}\n', "", "no"),
        # The import has ended Python.
        ('{"versions": {}, "backend": false}\n', "", "the import ended Python: exit code -11: x"),
        ("", "exit code -11: x", None),
    ],
)
def test_the_output_of_the_probe(text: str, error: str, sdk: str | None) -> None:
    found, why = python_packages.parse_packages(CommandResult(text, "exit code -11: x"))
    assert (why, found.sdk_error) == (error, sdk)


@pytest.mark.parametrize(
    ("ascend", "source", "sdk", "works"),
    [
        ("0.18.0", "", "0.9.2", True),
        ("0.20.2rc1", "", "0.9.1.rc1", False),
        ("0.23.0.post1", "", "0.9.0", True),
        ("0.26.0rc1", "", "0.8.1", True),
        ("0.26.0rc1", "", "0.9.2", False),
        ("0.26.0rc1", "", None, True),
        ("0.27.0rc1", "", "0.9.1.rc4", False),
        ("0.27.0rc1", "", "0.9.1.rc12", True),
        ("0.1.dev3", "HeteroClient(enable_exclusive_connection=True)", "0.9.2", False),
        ("0.23.1.dev9", "client.mget_h2d_from_multi_buffers(keys)", "0.8.1", False),
        ("0.23.1.dev9", "client.mget_h2d_from_multi_buffers(keys)", "0.9.1.rc5", True),
    ],
)
def test_pairs_of_vllm_ascend_and_datasystem(
    tmp_path: Path, ascend: str, source: str, sdk: str | None, works: bool
) -> None:
    (tmp_path / "backend.py").write_text(source)
    versions = has(vllm_ascend=ascend, openyuanrong_datasystem=sdk)
    output = json.dumps({"versions": versions, "backend": f"{tmp_path}/backend.py", "datasystem": ""})
    installed, _ = python_packages.parse_packages(CommandResult(output))
    found = python_packages.evaluate_packages(installed, RequiredPackages(yuanrong_backend=True))
    assert ("blocker" not in list_severities(found)) == works


def test_the_packages_of_this_python(tmp_path: Path) -> None:
    text = CLUSTER.replace("[python, -m, x]", f"[{sys.executable}, -m, x]")
    before = sorted(tmp_path.rglob("*"))
    found = {f.name: f for f in python_packages.check_python_packages(create_context(tmp_path, text))}
    assert (found["yr.datasystem"].severity, found["vllm"].severity) == ("good", "not here")
    assert found["yr.datasystem"].message.startswith("0.")
    assert sorted(tmp_path.rglob("*")) == [*before, tmp_path / "cluster.yaml"]


def test_another_backend_needs_no_datasystem(tmp_path: Path) -> None:
    text = CLUSTER.replace("[python, -m, x]", f"[{sys.executable}, -m, x]")
    other = text.replace("ascend_store: {}", "ascend_store: {backend: mooncake}")
    assert {f.name for f in python_packages.check_python_packages(create_context(tmp_path, text))} >= {
        "vllm-ascend",
        "yr.datasystem",
    }
    assert {f.name for f in python_packages.check_python_packages(create_context(tmp_path, other))} == {"vllm"}


def test_the_backend_is_found_without_an_import(tmp_path: Path) -> None:
    folder = tmp_path / "site/vllm_ascend/distributed/kv_transfer/kv_pool/ascend_store/backend"
    folder.mkdir(parents=True)
    # It must not be imported, which would take long and need an NPU.
    (tmp_path / "site/vllm_ascend/__init__.py").write_text("raise SystemExit(3)")
    text = (
        CLUSTER.replace("[python, -m, x]", f"[{sys.executable}, -m, x]") + f"env: {{PYTHONPATH: {tmp_path}/site}}\n"
    )
    (without,) = (
        f for f in python_packages.check_python_packages(create_context(tmp_path, text)) if f.name == "vllm-ascend"
    )
    assert (without.severity, "patch" in without.advice) == ("blocker", True)
    (folder / "yuanrong_backend.py").write_text("")
    assert "blocker" not in list_severities(python_packages.check_python_packages(create_context(tmp_path, text)))


@pytest.mark.parametrize(("first", "python"), [("#!/bin/bash", ""), (f"#!{sys.executable}", sys.executable)])
def test_the_python_of_a_script(tmp_path: Path, first: str, python: str) -> None:
    script = tmp_path / "vllm"
    script.write_text(f"{first}\n")
    script.chmod(0o755)
    here = create_context(tmp_path, CLUSTER.replace("[python, -m, x]", str(script)))
    assert python_packages.find_vllm_python(here.host.cluster, None) == python
    if not python:
        assert list_severities(python_packages.check_python_packages(here)) == ["not here"]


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
    found = program_versions.evaluate_etcd_version(answer, members)
    assert (found.severity, found.message.startswith(version) or version == "none") == (verdict, True)


def test_the_versions_of_installed_programs(tmp_path: Path) -> None:
    text = CLUSTER.replace("bin: {", f"bin: {{etcd: {ETCD_35}, ")
    etcd, dscli = program_versions.check_program_versions(create_context(tmp_path, text))
    assert (etcd.severity, dscli.severity) == ("warning", "good")
    assert etcd.message.startswith("3.5.1")
    assert dscli.message.startswith("0.")
    external = CLUSTER + "etcd: {external: [http://127.0.0.9:2379]}\n"
    assert program_versions.check_program_versions(create_context(tmp_path, external))[0].severity == "not here"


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
    assert {a.error for a in answers} == {"no answer within 0.3 s"}
    deadline = time.monotonic() + 30
    while left(mark):
        assert time.monotonic() < deadline, left(mark)
        time.sleep(0.01)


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
