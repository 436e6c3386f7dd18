"""The environment of a component, which inherits only a short list of variables.

Others that yrnode's own environment may contain, such as ETCD_NAME, VLLM_PORT or a proxy, change its behaviour.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from yrnode.config import characters
from yrnode.config.limits import MAX_COMMAND_LENGTH, AboveLimit
from yrnode.config.programs import resolve_program
from yrnode.config.references import REFERENCE, TOO_LONG, measure_command
from yrnode.model.errors import UsageError
from yrnode.model.redaction import Redactor
from yrnode.process.command_output import OutputTooLong, read_command_output

INHERITED = frozenset(
    {"PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LANGUAGE", "TZ", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR"}
)
INHERITED_BY_ENGINES = INHERITED | {"LD_LIBRARY_PATH", "PYTHONPATH", "LD_PRELOAD"}
"""Engines also need the paths that their container image sets."""
ENGINE_PREFIXES = ("ASCEND_", "ATB_", "TOOLCHAIN_")
PASSED_NAMES_VARIABLE = "YRNODE_IMAGE_VARIABLES"
"""In a container of `yrnode deploy`, it names the variables of the image and its entry point, which engines get."""
SCRIPT_TIMEOUT_S = 60
_SHELL_PREFIXES = ("BASH_FUNC_", "PS1", "LESS_TERMCAP_")
"""Variables of shell profiles that contain colours or messages."""


def filter_environment(caller_env: Mapping[str, str], *, engine: bool = False) -> dict[str, str]:
    """Return the variables of yrnode's own environment that a component inherits."""
    names = INHERITED_BY_ENGINES.union(caller_env.get(PASSED_NAMES_VARIABLE, "").split()) if engine else INHERITED
    prefixes = ("LC_", *ENGINE_PREFIXES) if engine else ("LC_",)
    return {name: value for name, value in caller_env.items() if name in names or name.startswith(prefixes)}


def expand_variables(values: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return `env` updated with `values`, in which `${NAME}` is replaced by its previous value, or by nothing.

    If the variable's name ends in PATH, empty parts are removed together with their colon: an empty path means the
    working directory. UsageError if the result would be too long for a process.
    """
    if variable := measure_command((), values, env)[1]:
        raise AboveLimit(f"{variable}: {TOO_LONG}")
    result = dict(env)
    for name, value in values.items():
        parts = [(part, REFERENCE.sub(lambda match: result.get(match[1], ""), part)) for part in value.split(":")]
        is_path = name.endswith("PATH")
        result[name] = ":".join(expanded for part, expanded in parts if expanded or not part or not is_path)
    return result


def expand_words(words: Sequence[str], env: Mapping[str, str]) -> tuple[str, ...]:
    """Replace `${NAME}`. An unset one stays: a shell may set it, and an empty password often means none."""
    if measure_command(words, {}, env)[0] > MAX_COMMAND_LENGTH:
        raise AboveLimit(f"argv: {TOO_LONG}")
    return tuple(REFERENCE.sub(lambda match: env.get(match[1], match[0]), word) for word in words)


def source_scripts(scripts: Sequence[Path], env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables after bash has sourced the scripts in order. UsageError if one fails."""
    _reject_misleading_values(env)
    if not scripts:
        return dict(env)
    for script in scripts:
        # Look-alikes are found in the resulting values instead, because a script may print any text.
        characters.reject_misleading_characters(read_script(script), f"env_from: {script}", only_invisible=True)
    # Without arguments, because a script may evaluate "$@".
    lines = [f". {shlex.quote(str(script))} 1>&2 || exit 1" for script in scripts]
    names = ", ".join(map(str, scripts))
    argv = ["bash", "-c", "\n".join([*lines, "env -0"])]
    pipe = subprocess.PIPE
    try:
        # In `/`, because a script may start Python, which imports modules from the working directory.
        with subprocess.Popen(argv, cwd="/", env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as child:
            try:
                output, errors = read_command_output(child, SCRIPT_TIMEOUT_S)
            finally:
                child.kill()
    except (OSError, subprocess.TimeoutExpired, OutputTooLong) as e:
        raise UsageError(f"env_from: cannot source {names}: {e}") from None
    if child.returncode != 0 or not output:
        # Without output, a script has called exit, and its variables are lost.
        message = (errors.decode("utf-8", "replace").strip().splitlines() or ["no message"])[-1]
        raise UsageError(f"env_from: {names} failed: {Redactor()(message)}; correct or remove it")
    fields = (os.fsdecode(field).partition("=") for field in output.split(b"\0") if field)
    sourced = {name: value for name, _, value in fields if name not in ("_", "SHLVL", "PWD", "OLDPWD")}
    _reject_misleading_values(sourced, scripts)
    return sourced


def _reject_misleading_values(env: Mapping[str, str], scripts: Sequence[Path] = ()) -> None:
    """Raise UsageError for values with control, invisible or look-alike characters.

    `scripts`: those that have set them.
    """
    problems = []
    for name, value in env.items():
        found = characters.CONTROL.search(value) or characters.find_misleading_character(value)
        if found and not name.startswith(_SHELL_PREFIXES):
            source = locate_variable(name, scripts) if scripts else "yrnode's own environment"
            problems.append(f"{source}: {name} contains {characters.describe_character(found[0])}")
    if problems:
        raise UsageError(*problems)


def locate_variable(name: str, scripts: Sequence[Path]) -> str:
    """Return the last line of the scripts that mentions the variable, or else all scripts."""
    for script in reversed(scripts):
        lines = read_script(script).split("\n")
        for number in range(len(lines), 0, -1):
            if re.search(rf"\b{re.escape(name)}\b", lines[number - 1]):
                return f"env_from: {script}:{number}"
    return f"env_from: {', '.join(map(str, scripts))}"


def read_script(script: Path) -> str:
    """Return the text with its original line ends.

    Empty if it cannot be read, which bash reports, or is not UTF-8.
    """
    with contextlib.suppress(OSError, UnicodeDecodeError):
        if script.is_file():
            return script.read_bytes().decode()
    return ""


def find_program(argv: tuple[str, ...], caller_env: Mapping[str, str]) -> tuple[str, ...]:
    """Return `argv` with the absolute path of its program, or unchanged if this host does not have it."""
    try:
        return resolve_program(argv, caller_env.get("PATH"))
    except UsageError:
        return argv


def add_system_dirs(env: Mapping[str, str]) -> dict[str, str]:
    """Add the directories of programs such as nft to PATH. That of a service manager or of sudo may lack them."""
    return {**env, "PATH": f"{env.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"}


def prepend_program_dir(env: dict[str, str], argv: Sequence[str]) -> dict[str, str]:
    """Put the program's directory in front of PATH, as in an activated virtual environment."""
    directory = os.path.dirname(argv[0])
    if directory:
        env["PATH"] = ":".join(dict.fromkeys([directory, *env.get("PATH", os.defpath).split(":")]))
    return env
