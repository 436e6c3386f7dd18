"""Read the file of vLLM's `--config`. Each flag of the command line overrides its value there."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.limits import MAX_BYTES
from yrnode.config.vllm_config_file import parse_file_args
from yrnode.model.errors import UsageError
from yrnode.process.paths import open_regular
from yrnode.util import threads

READ_TIMEOUT_S = 5.0
"""The daemon must adopt its ranks even if the file's mount hangs."""
OPTIONAL_FLAGS = ("shutdown-timeout", "api-server-count")
"""yrnode's defaults from which nothing else follows."""
OWN_KEYS = {"tensor-parallel-size": "tensor_parallel", "port": "port", "data-parallel-rpc-port": "rpc_port"}
"""The key of a group that stands for each of these flags."""
_VLLM_DEFAULTS = {"tensor-parallel-size": "1", "host": "0.0.0.0"}  # noqa: S104


def leave_to_file(group: Group, derived: Mapping[str, Any], file_args: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return yrnode's flags without the defaults that may override the file. `file_args`: of `find_file_args`."""
    left = {flag for flag in OPTIONAL_FLAGS if file_args is None or flag in file_args}
    # With another value in the file, the rank would lack NPUs, or yrnode could not reach it.
    in_file = {**_VLLM_DEFAULTS, **(file_args or {})}
    left |= {flag for flag, value in _VLLM_DEFAULTS.items() if derived.get(flag) == value == in_file[flag]}
    left -= list_written_flags(group)
    return {flag: value for flag, value in derived.items() if flag not in left}


def list_written_flags(group: Group) -> set[str]:
    """List the flags whose keys the group sets. Like `args`, they are meant to override the `--config` file."""
    return {flag for flag, key in OWN_KEYS.items() if key in group.model_fields_set}


def find_file_args(args: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the flags in the file that `args` names: none without one, and None if this host cannot read it."""
    try:
        return read_file_args(str(args[CONFIG_FLAG])) if args.get(CONFIG_FLAG) else {}
    except (OSError, UsageError):
        return None


def read_file_args(path: str) -> dict[str, Any]:
    """Return the file's flags in the form of `args`. Raises OSError, or UsageError if it is no mapping in YAML."""
    if not os.path.isabs(path):
        raise OSError("a rank looks for it in its own working directory")
    content = threads.call_with_timeout(partial(_read_file, path), READ_TIMEOUT_S)
    if content is None:
        raise TimeoutError(f"no response within {READ_TIMEOUT_S:g} s")
    return parse_file_args(content, path)


def _read_file(path: str) -> bytes:
    with open_regular(Path(os.path.realpath(path))) as file:
        return file.read(MAX_BYTES + 1)
