"""Check a rank's command line with vLLM's own parser, without starting a server.

`sandbox.py` starts the rank's Python without access to NPUs, and that Python runs `vllm_flags_probe.py`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from yrnode.components.known_secrets import list_spec_secrets
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.redaction import Redactor, shorten_text
from yrnode.model.spec import NIC_PLACEHOLDER, RPC_PORT_PLACEHOLDER, ComponentSpec
from yrnode.preflight.accounts import DEVICES
from yrnode.preflight.command import KILL_WAIT_S, MAX_OUTPUT_BYTES
from yrnode.preflight.vllm_python import UnknownProgram, find_python
from yrnode.process.command_output import OutputTooLong, read_command_output
from yrnode.process.python_command import build_script_command
from yrnode.process.spawn import spawn_process

SANDBOX, PROBE = Path(__file__).with_name("sandbox.py"), Path(__file__).with_name("vllm_flags_probe.py")
TIMEOUT_S = 60.0
MAX_DETAIL_LENGTH = 200
EXAMPLE_RPC_PORT = "29550"


class _NotChecked(Exception):
    """The parser gave no result. The message is the reason."""


def check_flags(new: ComponentSpec, running: ComponentSpec | None) -> FlagCheck:
    """Check the flags of `new`. Blocks for up to TIMEOUT_S, or twice that if the program or environment changes.

    The command line of `running` is known to work. If it is rejected, the parser differs from that of a real start,
    for example because a plug-in needs an NPU, and the result is NOT_CHECKED.
    """
    try:
        check = _check_after_running(new, running) if running else _parse_commands([new])[0]
    except subprocess.TimeoutExpired:
        check = FlagCheck(FlagResult.NOT_CHECKED, f"vLLM's parser did not finish within {TIMEOUT_S:g} s")
    except (_NotChecked, UnknownProgram, OSError, OutputTooLong) as e:
        check = FlagCheck(FlagResult.NOT_CHECKED, str(e))
    return replace(check, detail=_format_detail(check.detail, [new, running] if running else [new]))


def _check_after_running(new: ComponentSpec, running: ComponentSpec) -> FlagCheck:
    same_parser = (new.program, new.env, new.account) == (running.program, running.env, running.account)
    checks = _parse_commands([running, new] if same_parser else [running])
    if checks[0].result is FlagResult.REJECTED:
        raise _NotChecked(f"vLLM's parser rejects the running command line: {checks[0].detail}")
    if checks[0].result is FlagResult.NOT_CHECKED:
        return checks[0]
    return checks[1] if same_parser else _parse_commands([new])[0]


def _parse_commands(specs: Sequence[ComponentSpec]) -> list[FlagCheck]:
    """Parse all command lines in one process, with the program and the environment of the first."""
    program = specs[0].program
    python, module, _ = find_python(specs[0])
    values = {RPC_PORT_PLACEHOLDER: EXAMPLE_RPC_PORT}
    commands = [[values.get(word, word) for word in spec.argv[len(program) :]] for spec in specs]
    # Passed as text: the rank's user may be unable to read yrnode's files.
    argv = [*python, "-B", "-c", PROBE.read_text()]
    output, errors = _run_in_sandbox(argv, specs[0], {"module": module, "commands": commands})
    # The exit status is not used: the daemon's Reaper may have taken it.
    try:
        return [FlagCheck(FlagResult(result), detail) for result, detail in json.loads(output.splitlines()[-1])]
    except (IndexError, ValueError, TypeError):
        message = errors.decode("utf-8", "replace").strip().rpartition("\n")[2]
        raise _NotChecked(f"cannot run vLLM's parser: {message or 'Python ended without a message'}") from None


def _run_in_sandbox(argv: list[str], spec: ComponentSpec, request: object) -> tuple[bytes, bytes]:
    """Run the program with the request as its input. Return its standard output and standard error."""
    account = spec.account
    if account is not None and account.uid < 0:
        raise _NotChecked(f"this host has no user {account.name}")
    settings = {
        "argv": argv,
        "env": {name: value for name, value in spec.env.items() if value != NIC_PLACEHOLDER},
        "uid": account.uid if account else os.geteuid(),
        "groups": [account.gid, *account.groups] if account else [os.getegid(), *os.getgroups()],
        "npus": [str(path) for path in sorted(DEVICES.glob("davinci*"))],
        "timeout_s": TIMEOUT_S + 5.0,
    }
    with (
        tempfile.TemporaryDirectory(prefix="yrnode-flags-", ignore_cleanup_errors=True) as directory,
        _open_json(settings) as settings_fd,
        _open_json(request) as request_fd,
    ):
        child = spawn_process(
            build_script_command(SANDBOX, str(settings_fd)),
            cwd=directory,
            pass_fds=[settings_fd],
            stdin=request_fd,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            return read_command_output(child, TIMEOUT_S, MAX_OUTPUT_BYTES)
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
                os.killpg(child.pid, signal.SIGKILL)
                child.wait(KILL_WAIT_S)
            for pipe in filter(None, (child.stdout, child.stderr)):
                pipe.close()


@contextlib.contextmanager
def _open_json(data: object) -> Iterator[int]:
    """The descriptor of a file without a name. Unlike a command line, it is not visible to other users."""
    with tempfile.TemporaryFile("w+") as file:
        json.dump(data, file)
        file.seek(0)
        yield file.fileno()


def _format_detail(message: str, specs: Sequence[ComponentSpec]) -> str:
    message = " ".join(Redactor(list_spec_secrets(specs))(message).split())
    # JSON may contain secrets, which cannot be found if it is invalid.
    message = re.sub(r"Value [{\[].* cannot be converted to .*", "the value is not valid JSON", message)
    # The value of a misspelled --api-key is not known as a secret, so only the flags are kept.
    start, marker, words = message.partition("unrecognized arguments: ")
    if marker:
        message = start + marker + (" ".join(re.findall(r"(?<!\S)--[\w.-]+", words)) or "a value without a flag")
    # Pydantic appends a part of the input, in which a secret is no longer recognized.
    return shorten_text(message.partition(" [type=")[0], MAX_DETAIL_LENGTH)
