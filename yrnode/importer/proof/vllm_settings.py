"""The settings with which vLLM runs: its command line over the file of `--config`, over its defaults.

This follows vLLM's parser, and shares no parser with the importer, whose mistakes it has to find.
"""

import contextlib
import json
import re
from collections.abc import Mapping, Sequence

from yrnode.config.load import read_content
from yrnode.config.yaml import parse_yaml
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.proof.command_line import (
    SWITCHED_ON,
    Settings,
    flatten_json,
    join_values,
    number_arguments,
    split_flags,
)
from yrnode.importer.script_paths import find_local_file
from yrnode.model.errors import UsageError

DEVICES = "ASCEND_RT_VISIBLE_DEVICES"
ALL_ADDRESSES = "0.0.0.0"  # noqa: S104  only compared
_SHORT_NAMES = {
    "-q": "--quantization",
    "-n": "--nnodes",
    "-r": "--node-rank",
    "-O": "--optimization-level",
    "-tp": "--tensor-parallel-size",
    "-pp": "--pipeline-parallel-size",
    "-ep": "--enable-expert-parallel",
    "-dcp": "--decode-context-parallel-size",
    "-pcp": "--prefill-context-parallel-size",
    "-dp": "--data-parallel-size",
    "-dpn": "--data-parallel-rank",
    "-dpr": "--data-parallel-start-rank",
    "-dpl": "--data-parallel-size-local",
    "-dpa": "--data-parallel-address",
    "-dpp": "--data-parallel-rpc-port",
    "-dpb": "--data-parallel-backend",
    "-dph": "--data-parallel-hybrid-lb",
    "-dpe": "--data-parallel-external-lb",
    "-dpm": "--data-parallel-multi-port-external-lb",
    "-asc": "--api-server-count",
    "-ac": "--attention-config",
    "-cc": "--compilation-config",
    "-dc": "--diffusion-config",
    "-sc": "--speculative-config",
}
_LONG_NAMES = {*_SHORT_NAMES.values(), "--kv-transfer-config", "--served-model-name", "--headless"}
_RANK_SIZES = ("--tensor-parallel-size", "--pipeline-parallel-size", "--prefill-context-parallel-size")
_DEFAULTS = dict.fromkeys((*_RANK_SIZES, "--data-parallel-size", "--nnodes"), "1") | {"--node-rank": "0"}
_API_FLAGS = ("--host", "--port", "--api-server-count")
_GROUP_FLAGS = ("address", "rpc-port", "rank", "start-rank", "size-local", "external-lb", "hybrid-lb")


def read_config_file(process: StartedProcess) -> list[str] | None:
    """Read the file of `--config` as a command line: at its path, or else its copy beside the script."""
    path = _read_flags(process.serve_arguments or ()).get("--config")
    if file := path and find_local_file(path, process):
        with contextlib.suppress(UsageError, ValueError):
            return _format_config(parse_yaml(read_content(file), file).data)
    return None


def _format_config(config: Mapping[str, object]) -> list[str]:
    words = []
    for key, value in config.items():
        if isinstance(value, dict):
            words += [f"--{key}", json.dumps(value)]
        elif isinstance(value, list):
            words += [f"--{key}", *map(str, value)] if value else []
        elif value is not False:
            words += [f"--{key}"] if value is True else [f"--{key}", str(value)]
    return words


def read_vllm_settings(process: StartedProcess, config: Sequence[str]) -> Settings:
    """Return the flags, and the NPUs that vLLM uses if the process does not name any."""
    flags = _read_flags(process.serve_arguments or ())
    flags = _DEFAULTS | _read_flags(config if "--config" in flags else (), is_file=True) | flags
    if "vllm.entrypoints.openai.api_server" in process.argv:
        flags["--api-server-count"] = "1"
    flags = _derive_defaults(flags) | flags
    without_effect = list(_API_FLAGS) if "--headless" in flags else []
    if flags["--data-parallel-size"] == "1":
        without_effect += [f"--data-parallel-{name}" for name in _GROUP_FLAGS]
    if "--served-model-name" in flags and "--model" in flags:
        # Otherwise the path is also the name that clients send.
        flags["--model"] = flags["--model"].rstrip("/")
    settings: Settings = {}
    for name, value in flags.items():
        settings |= {} if name in without_effect else _expand_value(name, value)
    return settings


def _read_flags(words: Sequence[str], *, is_file: bool = False) -> Settings:
    """Read the flags of vLLM. Of a flag that is given twice, the last value counts."""
    leading, flags = split_flags([re.sub(r"^-O(?=\w)", "-O=", word) for word in words])
    if not (is_file or leading or any(name in ("--model", "--config") for name, _ in flags)):
        leading = _pop_late_model(flags)
    found = {}
    for written, values in flags:
        name = _normalize_name(written)
        if name.startswith("--no-") and not values:
            found[f"--{name.removeprefix('--no-')}"] = "false"
        elif len(values) == 1 and (values[0].lstrip().startswith("{") or "." in name):
            found[name] = values[0]
        else:
            found[name] = join_values(values)
    return found | ({"--model": join_values(leading[:1])} if leading else {}) | number_arguments(leading[1:])


def _pop_late_model(flags: list[tuple[str, list[str]]]) -> list[str]:
    """Take the model from behind the flags. Most of them have one value, so a second one is more likely to be it."""
    candidates = sorted(
        (values for _, values in flags if values), key=lambda values: (len(values) > 1, "/" in values[-1])
    )
    return [candidates[-1].pop()] if candidates else []


def _normalize_name(written: str) -> str:
    name, dot, keys = written.partition(".")
    name = _SHORT_NAMES.get(name, name.replace("_", "-"))
    # vLLM accepts the beginning of a name, if no other name has it.
    completions = [long for long in _LONG_NAMES if long.startswith(name)]
    return (completions[0] if len(completions) == 1 else name) + dot + keys


def _expand_value(name: str, value: str) -> Settings:
    if value.lstrip().startswith("{") or "." in name:
        with contextlib.suppress(ValueError):
            return flatten_json(name, value)
    return {name: value}


def _derive_defaults(flags: Settings) -> Settings:
    """Derive the defaults of vLLM that depend on other flags."""
    size = _get_number(flags, "--data-parallel-size")
    node_count = _get_number(flags, "--nnodes")
    rank_size = 1
    for name in _RANK_SIZES:
        rank_size *= _get_number(flags, name)
    is_external = "--data-parallel-rank" in flags or "--data-parallel-external-lb" in flags
    is_hybrid = "--data-parallel-hybrid-lb" in flags or "--data-parallel-start-rank" in flags
    local_size = _get_number(flags, "--data-parallel-size-local", 1 if is_external else max(size // node_count, 1))
    has_one_server = (
        is_external or "--data-parallel-multi-port-external-lb" in flags or "--enable-elastic-ep" in flags
    )
    device_count = size * rank_size // node_count if node_count > 1 else local_size * rank_size
    first_rank = str(_get_number(flags, "--node-rank", 0) * size // node_count)
    defaults = {
        "--host": ALL_ADDRESSES,
        "--port": "8000",
        "--api-server-count": str(1 if has_one_server else local_size if is_hybrid else size),
        "--data-parallel-size-local": str(local_size),
        "--data-parallel-start-rank": first_rank,
        DEVICES: ",".join(map(str, range(min(device_count, 1024)))),
    }
    if is_external:
        defaults |= {"--data-parallel-external-lb": SWITCHED_ON, "--data-parallel-rank": first_rank}
    elif _get_number(flags, "--data-parallel-start-rank", 0) and "--headless" not in flags:
        defaults["--data-parallel-hybrid-lb"] = SWITCHED_ON
    return defaults


def _get_number(flags: Settings, name: str, default: int = 1) -> int:
    """Return a flag's number. Return the default if it is unknown, or a 0 that vLLM does not accept."""
    value = flags.get(name, "")
    if not re.fullmatch(r"[0-9]{1,6}", value):
        return default
    return int(value) if name == "--data-parallel-size-local" else int(value) or default
