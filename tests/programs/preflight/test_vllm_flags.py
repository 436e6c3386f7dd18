"""The flag check with the fake vLLM, with a package that runs the code of a test, and with the real vLLM."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from tests.programs.preflight.test_ascend_versions import A2, IDLE, USERS, tool
from tests.support.guides import DEPLOYMENTS
from tests.support.vllm import LAB, lab_env
from tests.support.waiting import scale, wait_until
from yrnode.fake_vllm.options import parse_options
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import RPC_PORT_PLACEHOLDER, Account, ComponentSpec
from yrnode.programs.base.preflight import query
from yrnode.programs.vllm.preflight import vllm_flags
from yrnode.programs.vllm.preflight.vllm_flags import FlagStage, check_flags, check_ranks
from yrnode.programs.vllm.spec.vllm_python import VLLM_MODULE

FAKE = (sys.executable, "-m", "yrnode.fake_vllm")
ACCEPTED = FlagCheck(FlagResult.ACCEPTED)
SECRET = "very-private-value"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
needs_landlock = pytest.mark.skipif(ctypes.CDLL(None).syscall(444, None, None, 1) < 0, reason="needs Landlock")
SERVE_MODULE = """
import os, socket, subprocess, time
from argparse import ArgumentParser as FlexibleArgumentParser

class ServeSubcommand:
    def subparser_init(self, subparsers):
        parser = subparsers.add_parser("serve")
        parser.add_argument("model")
        parser.add_argument("--api-key")
        parser.add_argument("--mode", type=lambda name: dict()[name])

    def validate(self, args):
        {code}
"""


def build_rank(*flags: str, program: tuple[str, ...] = FAKE, **env: str) -> ComponentSpec:
    argv, env = (*program, "serve", "demo", *flags), {"PYTHONPATH": str(Path(__file__).parents[3]), **env}
    return ComponentSpec(
        "rank/serve/0", "rank", Tier.ENGINE, argv, env, Path("/none"), Path("/none"), program_length=len(program)
    )


def install_package(directory: Path, code: str = "pass") -> ComponentSpec:
    """A rank whose vLLM runs the code to validate its flags. Only this user can read the installation."""
    directory.chmod(0o700)
    package, script = directory / "lib/vllm/entrypoints/cli", directory / "vllm"
    package.mkdir(parents=True)
    (package / "serve.py").write_text(SERVE_MODULE.format(code=code))
    script.write_text(f"#!{sys.executable}\nfrom vllm.entrypoints.cli.main import main\n")
    script.chmod(0o755)
    return build_rank(
        "--api-key", SECRET, program=(str(script),), PYTHONPATH=str(directory / "lib"), PATH=str(directory)
    )


def test_valid_flags_are_accepted() -> None:
    new = build_rank("--max-num-seqs", "16", "--data-parallel-rpc-port", RPC_PORT_PLACEHOLDER)
    assert check_flags(new, None) == check_flags(new, build_rank()) == ACCEPTED


@pytest.mark.parametrize("flag", ["--max-num-seqz", "--max-num-seqs", "--dtype", "--gpu-memory-utilization"])
def test_check_and_start_reject_the_same_flags(flag: str) -> None:
    new = build_rank(flag, "many")
    check = check_flags(new, build_rank())
    assert check.result is FlagResult.REJECTED
    assert flag in check.detail
    assert subprocess.run(new.argv, env=new.env, check=False, timeout=scale(60)).returncode == 2


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_the_fake_accepts_the_flags_of_the_guides(deployment: str) -> None:
    for name, command in DEPLOYMENTS[deployment]().items():
        if ":rank/" in name:
            flags = [f"--{flag}" if value is True else f"--{flag}={value}" for flag, value in command.flags.items()]
            parse_options([*command.words[1:], *flags])


def test_a_parser_that_rejects_the_running_flags_does_not_count() -> None:
    detail = "vLLM rejects the running command line: unrecognized arguments: --plug-in"
    assert check_flags(build_rank("--typo"), build_rank("--plug-in")) == FlagCheck(FlagResult.NOT_CHECKED, detail)


def test_a_flag_that_only_the_running_version_has_is_rejected() -> None:
    flags = "--watchdog-config", "{}"
    other_program = build_rank(*flags, program=("/usr/bin/env", "FAKE_VLLM_VERSION=0.33.0", *FAKE))
    for running in (other_program, build_rank(*flags, FAKE_VLLM_VERSION="0.33.0")):
        assert check_flags(build_rank(*flags), running).result is FlagResult.REJECTED


def test_one_process_parses_both_command_lines(tmp_path: Path) -> None:
    rank = install_package(tmp_path, "os.mkdir('parsed')")
    assert check_flags(rank, None) == ACCEPTED
    assert "FileExistsError" in check_flags(rank, rank).detail


@pytest.mark.parametrize(
    "flags",
    [("--api-kye", SECRET), ("--port", SECRET, "--api-key", SECRET), ("--kv-transfer-config", "{key: " + SECRET)],
)
def test_the_detail_has_no_secret(flags: tuple[str, ...]) -> None:
    detail = check_flags(build_rank(*flags), None).detail
    assert flags[0] in detail
    assert SECRET not in detail


def test_an_unusual_error_names_its_flag(tmp_path: Path) -> None:
    rank = install_package(tmp_path)
    check = check_flags(replace(rank, argv=(*rank.argv, "--mode", "X")), rank)
    assert check == FlagCheck(FlagResult.REJECTED, "argument --mode: KeyError: 'X'")


def test_console_scripts_are_found_behind_wrappers(tmp_path: Path) -> None:
    rank = install_package(tmp_path)
    for program in (("/usr/bin/env", "A=1", "vllm"), (sys.executable, rank.argv[0])):
        assert check_flags(build_rank(program=program, **rank.env), None) == ACCEPTED


@pytest.mark.parametrize(
    ("rank", "reason"),
    [
        (build_rank(program=("/bin/sh",)), "not vLLM's own program"),
        (build_rank(program=("/usr/bin/ssh", "host", *FAKE)), "not vLLM's own program"),
        (build_rank(program=("/none/vllm",)), "/none/vllm"),
        (build_rank(program=("/none/python", *FAKE[1:])), "/none/python"),
        (build_rank(program=(sys.executable, "-S", "-m", VLLM_MODULE)), "No module named 'vllm'"),
        (replace(build_rank(), account=Account("gone", -1, -1)), "no user gone"),
    ],
)
def test_unusable_programs_are_not_checked(rank: ComponentSpec, reason: str) -> None:
    check = check_flags(rank, None)
    assert check.result is FlagResult.NOT_CHECKED
    assert reason in check.detail


@pytest.mark.parametrize(
    "condition",
    [
        f"os.nice(0) >= {min(19, os.nice(0) + 10)}",
        r"'CapPrm:\t0000000000000000' in open('/proc/self/status').read()",
        "args.api_key not in open('/proc/self/cmdline').read()",
    ],
)
def test_the_parser_is_restricted(tmp_path: Path, condition: str) -> None:
    assert check_flags(install_package(tmp_path, f"assert {condition}"), None) == ACCEPTED


@pytest.mark.parametrize(
    "code",
    [
        "socket.socket().connect(('127.0.0.1', 1))",
        pytest.param("open('/dev/full')", marks=needs_landlock),
        pytest.param("open(__file__ + '.new', 'w')", marks=needs_landlock),
    ],
)
def test_network_devices_and_writes_are_denied(tmp_path: Path, code: str) -> None:
    check = check_flags(install_package(tmp_path, code), None)
    assert check.result is FlagResult.NOT_CHECKED
    assert check.detail.startswith("PermissionError")


@needs_root
@pytest.mark.parametrize(
    ("account", "owner", "mode", "expected"),
    [
        (None, 1234, 0o660, "user 0, groups 0"),
        (None, 0, 0o660, "user 65534"),
        (Account("serving", 4321, 4321, (1234, 77)), 1234, 0o660, "user 4321, groups 4321 77."),
        (None, 1234, 0o666, "user 0 can open"),
    ],
)
def test_without_landlock_the_user_is_excluded_from_npus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, account: Account | None, owner: int, mode: int, expected: str
) -> None:
    os.chown(use_old_kernel(tmp_path, monkeypatch, mode), owner, owner)
    program = ("/usr/bin/env", "sh", "-c", "echo user $(id -u), groups $(id -G). >&2", *FAKE)
    assert expected in check_flags(replace(build_rank(program=program), account=account), None).detail


@pytest.mark.parametrize(
    ("script", "is_asked"),
    [
        pytest.param(f"echo '{IDLE}'", True, id="idle"),
        pytest.param(f"echo '{A2.replace('61201', '3162')}'", False, id="a process"),
        pytest.param(f"echo '{IDLE.replace('3162', '61201', 1)}'", False, id="memory of another container"),
        pytest.param(f"echo '{IDLE.removesuffix(USERS)}'", False, id="an incomplete table"),
        pytest.param(f"echo '{IDLE}'; exit 1", False, id="an error"),
        pytest.param("echo no process", False, id="unknown output"),
    ],
)
def test_without_landlock_vllm_is_asked_while_the_npus_are_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, is_asked: bool
) -> None:
    npu = use_old_kernel(tmp_path, monkeypatch, 0o666)
    if os.geteuid() == 0:
        # As their owner, root would be replaced by a user that cannot enter this directory.
        os.chown(npu, 1234, 1234)
    tool(tmp_path, "npu-smi", script)
    check = check_flags(install_package(tmp_path, "raise ValueError('a wrong flag')"), None)
    assert check.result is (FlagResult.REJECTED if is_asked else FlagResult.NOT_CHECKED)
    assert ("Landlock" in check.detail) is not is_asked


def use_old_kernel(directory: Path, monkeypatch: pytest.MonkeyPatch, mode: int) -> Path:
    """Return the file of its NPU, which has this mode."""
    npu, sandbox = directory / "davinci0", directory / "sandbox.py"
    npu.touch()
    npu.chmod(mode)
    # A system call that does not exist, as in an old kernel.
    sandbox.write_text(query.SANDBOX.read_text().replace("_CREATE_RULESET = 444", "_CREATE_RULESET = 9999"))
    monkeypatch.setattr(query, "SANDBOX", sandbox)
    monkeypatch.setattr(query, "DEVICES", directory)
    return npu


def test_no_process_or_file_is_left(tmp_path: Path) -> None:
    code = (
        "open('file', 'w'); raise ValueError(f\"{subprocess.Popen(['/bin/sleep', '100']).pid} {os.getenv('HOME')}\")"
    )
    pid, home = check_flags(install_package(tmp_path, code), None).detail.split()
    assert "yrnode-query-" in home
    assert not Path(home).exists()
    assert not list(tmp_path.rglob("*.pyc"))
    assert int(pid) not in list_processes_with("/bin/sleep")


def list_processes_with(word: str) -> list[int]:
    return [process.pid for process in psutil.process_iter(["cmdline"]) if word in (process.info["cmdline"] or ())]


def test_a_parser_that_hangs_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vllm_flags, "QUERY", replace(vllm_flags.QUERY, timeout_s=1.0))
    rank = install_package(tmp_path, "import signal; signal.alarm(0); time.sleep(100)")
    rank = replace(rank, argv=(sys.executable, f"-X{tmp_path}", *rank.argv), program_length=3)
    assert check_flags(rank, None) == FlagCheck(FlagResult.NOT_CHECKED, "no result within 1 s")
    wait_until(lambda: not list_processes_with(rank.argv[1]))


@pytest.mark.vllm
@pytest.mark.timeout(900)
def test_real_vllm_accepts_the_running_flags_and_rejects_the_new(monkeypatch: pytest.MonkeyPatch) -> None:
    # At low priority, the import takes minutes on a busy host.
    monkeypatch.setattr(vllm_flags, "QUERY", replace(vllm_flags.QUERY, timeout_s=800.0))
    env, program = lab_env(), (f"{LAB}/venv/bin/vllm",)
    running = build_rank(
        *env["COMMON"].split(), "--data-parallel-rpc-port", RPC_PORT_PLACEHOLDER, program=program, **env
    )
    details = {
        ("--max-num-seqz", "8"): "unrecognized arguments: --max-num-seqz",
        ("--enable-auto-tool-choice",): "--enable-auto-tool-choice requires --tool-call-parser",
    }
    known, *new = check_ranks([running, *(replace(running, argv=running.argv + flags) for flags in details)])
    assert known.stage > FlagStage.FLAGS, known
    expected = [(FlagResult.REJECTED, FlagStage.FLAGS, detail) for detail in details.values()]
    assert [(check.result, check.stage, check.detail) for check in new] == expected
