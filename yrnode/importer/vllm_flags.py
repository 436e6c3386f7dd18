"""Read the flags of `vllm serve` as vLLM does: in all their spellings, and with those in the file of `--config`."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from yrnode.config.fields import to_json, to_text
from yrnode.config.load import read_content
from yrnode.config.vllm_switches import WITH_SEVERAL_VALUES, is_switch
from yrnode.config.yaml import parse_yaml
from yrnode.importer.flags import FlagValue, ParsedFlags, get_flag_words
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import is_unknown_part
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.script_paths import find_local_file, make_absolute
from yrnode.model.errors import UsageError

_SHORT_NAMES = {
    "-tp": "tensor-parallel-size",
    "-pp": "pipeline-parallel-size",
    "-dp": "data-parallel-size",
    "-dpn": "data-parallel-rank",
    "-dpr": "data-parallel-start-rank",
    "-dpl": "data-parallel-size-local",
    "-dpa": "data-parallel-address",
    "-dpp": "data-parallel-rpc-port",
    "-dpb": "data-parallel-backend",
    "-dph": "data-parallel-hybrid-lb",
    "-dpe": "data-parallel-external-lb",
    "-dpm": "data-parallel-multi-port-external-lb",
    "-dcp": "decode-context-parallel-size",
    "-pcp": "prefill-context-parallel-size",
    "-ep": "enable-expert-parallel",
    "-asc": "api-server-count",
    "-n": "nnodes",
    "-r": "node-rank",
    "-q": "quantization",
    "-O": "optimization-level",
    "-ac": "attention-config",
    "-cc": "compilation-config",
    "-dc": "diffusion-config",
    "-sc": "speculative-config",
}
_ABBREVIATED = {
    "tensor": "tensor-parallel-size",
    "pipeline": "pipeline-parallel-size",
    "served": "served-model-name",
    "kv-t": "kv-transfer-config",
}
"""Flags that are often abbreviated, by their shortest abbreviation."""
_OWN_FLAGS = (
    *_SHORT_NAMES.values(),
    *_ABBREVIATED.values(),
    "model",
    "host",
    "port",
    "headless",
    "config",
    "api-key",
)
"""yrnode has to recognize these. Whether a beginning of one stands for it depends on vLLM's other flags."""
_LAYOUT_FLAG = re.compile(
    r"model|host|port|uds|ssl-certfile|root-path|served-model-name|api-server-count|headless|nnodes|node-rank"
    r"|master-addr|master-port|distributed-executor-backend|[a-z-]+-parallel-size|data-parallel-.+|(kv|ec)-transfer-config"
)
"""The cluster file needs these flags itself. All others stay in the file of `--config`."""


def parse_serve_flags(process: StartedProcess, notes: ImportNotes) -> ParsedFlags:
    """The model is the flag `model`."""
    flags = ParsedFlags([normalize_flag(word) for word in process.serve_arguments or ()])
    for name in flags:
        if name not in _OWN_FLAGS and (full := next((own for own in _OWN_FLAGS if own.startswith(name)), "")):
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


def normalize_flag(word: str) -> str:
    """Write `--max_model_len` as `--max-model-len`, and `-tp` as `--tensor-parallel-size`."""
    if re.fullmatch(r"-O[0-9]", word):
        word = f"-O={word[2:]}"
    name, equals, value = word.partition("=")
    name, dot, key = name.partition(".")
    if name in _SHORT_NAMES:
        name = _SHORT_NAMES[name]
    elif name.startswith("--"):
        name = name[2:].replace("_", "-")
        name = next((full for s, full in _ABBREVIATED.items() if name.startswith(s) and full.startswith(name)), name)
    else:
        return word
    return f"--{name}{dot}{key}{equals}{value}"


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
    """Raises UsageError."""
    file = find_local_file(path, process)
    if file is None:
        raise UsageError("the file is neither there nor beside the script")
    notes.add_read_file(process.source, "--config", file)
    for key, value in parse_yaml(read_content(file), file).data.items():
        name = normalize_flag(f"--{key}")[2:]
        if _LAYOUT_FLAG.fullmatch(name) and value is not False and value not in (None, []):
            yield name, value is True or (tuple(map(_format, value)) if isinstance(value, list) else _format(value))


def _format(value: Any) -> str:
    return to_json(value) if value is None or isinstance(value, Mapping | list) else to_text(value)
