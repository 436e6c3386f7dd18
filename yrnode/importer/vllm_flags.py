"""Collect the flags of a script's `vllm serve`, with its model and those in the file of `--config`."""

import re
from collections.abc import Iterable

from yrnode.config.fields import to_json
from yrnode.config.load import read_content
from yrnode.config.vllm_arguments import ABBREVIATIONS, SHORT_NAMES, complete_name, normalize_flag
from yrnode.config.vllm_config_file import NULL_TEXT, parse_file_args
from yrnode.config.vllm_switches import WITH_SEVERAL_VALUES, is_switch
from yrnode.importer.flags import FlagValue, ParsedFlags, get_flag_words
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import is_unknown_part
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.script_paths import find_local_file, make_absolute
from yrnode.model.errors import UsageError

_OWN_FLAGS = (
    *SHORT_NAMES.values(),
    *ABBREVIATIONS.values(),
    "model",
    "host",
    "port",
    "headless",
    "config",
    "api-key",
)
"""The flags that yrnode has to recognize. Whether a beginning of one stands for it depends on vLLM's other flags."""
_LAYOUT_FLAG = re.compile(
    r"model|host|port|uds|ssl-certfile|root-path|served-model-name|api-server-count|headless|nnodes|node-rank"
    r"|master-addr|master-port|distributed-executor-backend|[a-z-]+-parallel-size|data-parallel-.+|(kv|ec)-transfer-config"
)
"""The cluster file needs these flags itself. All others stay in the file of `--config`."""


def parse_serve_flags(process: StartedProcess, notes: ImportNotes) -> ParsedFlags:
    """Return the flags of this `vllm serve` by their full names, with its model as the flag `model`."""
    flags = ParsedFlags([normalize_flag(word) for word in process.serve_arguments or ()])
    for name in flags:
        if name not in _OWN_FLAGS and (full := complete_name(name, _OWN_FLAGS)) != name:
            reason = f"passed on as it is; if it stands for --{full}, write that, and import again"
            notes.unresolved.add(process.source, f"--{name}", reason)
    if config := flags.get("config"):
        path = flags["config"] = make_absolute(" ".join(get_flag_words(config)), process)
        try:
            flags.update({name: value for name, value in _read_config(path, process, notes) if name not in flags})
        except UsageError as error:
            reason = f"{error.lines[0]}; it may set sizes and ports, so put it beside the script and import again"
            notes.unresolved.add(process.source, f"--config {path}", reason)
    if model := (flags.leading.pop(0) if flags.leading else "" if "model" in flags else _pop_late_model(flags)):
        flags["model"] = model
    flags.report_unexpected(process.source, notes)
    return flags


def _pop_late_model(flags: ParsedFlags) -> str:
    """Find a model behind the flags, as in `vllm serve --port 8000 /models/a`."""
    for word in sorted(flags.unexpected, key=is_unknown_part):
        if not word.startswith("-"):
            flags.unexpected.remove(word)
            return word
    for name, value in flags.items():
        if isinstance(value, tuple) and len(value) == 2 and name not in WITH_SEVERAL_VALUES:
            flags[name] = value[0]
            return value[1]
        if isinstance(value, str) and is_switch(name) and "/" in value:
            flags[name] = True
            return value
    return ""


def _read_config(path: str, process: StartedProcess, notes: ImportNotes) -> Iterable[tuple[str, FlagValue]]:
    """Yield the flags of a `--config` file that the cluster file needs. Raises UsageError if it cannot be read."""
    file = find_local_file(path, process)
    if file is None:
        raise UsageError("the file is neither there nor beside the script")
    notes.add_read_file(process.source, "--config", file)
    for key, value in parse_file_args(read_content(file), file).items():
        name = normalize_flag(f"--{key}")[2:]
        if _LAYOUT_FLAG.fullmatch(name) and value != NULL_TEXT:
            yield name, to_json(value) if isinstance(value, dict) else value
