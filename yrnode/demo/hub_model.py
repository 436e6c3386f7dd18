"""Download a chat model from the model hub into the hub client's usual cache, if this machine can run it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from yrnode.demo.cpu_vllm import CpuVllm, QueryFailed, query_python
from yrnode.demo.host_needs import require_disk, require_memory
from yrnode.demo.progress import show_progress
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.json_text import parse_object
from yrnode.model.text import sanitize_text
from yrnode.model.units import MB
from yrnode.process.paths import find_status, read_text, walk_files

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
_REFUSALS = (401, 403, 404)


def validate_model_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise UsageError(f"--hub-model {name!r}: not a name such as {DEFAULT_MODEL}; for a directory, use --model")


def download_model(name: str, vllm: CpuVllm) -> Path:
    """Return the model's directory. The weights are downloaded last, after all checks."""
    with show_progress(f"looking up {name} on the model hub", lambda: "waiting for the hub"):
        found = _query_hub(vllm, "download_description", name)
    directory = Path(found["directory"])
    if not found["weights_bytes"]:
        raise UsageError(
            f"demo: {name} has no weights in the format safetensors; use a model such as {DEFAULT_MODEL}"
        )
    if not _has_chat_template(directory):
        raise UsageError(
            f"demo: {name} is not a chat model, as it has no chat template; use one such as {DEFAULT_MODEL}"
        )
    require_memory(_estimate_loaded_size(directory, found["weights_bytes"]))
    if found["missing_bytes"] <= 0:
        return directory

    # The directory is CACHE/MODEL/snapshots/COMMIT.
    cache = directory.parents[2]
    require_disk(cache, found["missing_bytes"], name, "set HF_HOME to a directory on another disk")
    size_before = measure_directory(directory.parents[1])

    def describe() -> str:
        return f"{(measure_directory(directory.parents[1]) - size_before) // MB} MB"

    with show_progress(f"downloading {found['missing_bytes'] // MB} MB of weights to {cache}", describe):
        return Path(_query_hub(vllm, "download_weights", name)["directory"])


def measure_directory(directory: Path) -> int:
    """Return the disk space that the directory's files use, in bytes. Another process may be writing them."""
    statuses = map(find_status, walk_files(directory))
    return sum(status.st_blocks * 512 for status in statuses if status)


def _query_hub(vllm: CpuVllm, function: str, name: str) -> dict[str, Any]:
    try:
        return query_python(vllm.python, function, name)
    except QueryFailed as e:
        if e.status in _REFUSALS:
            advice = "check the name, and set HF_TOKEN if the model is private or gated"
            raise UsageError(f"demo: the model hub does not offer {name} (HTTP {e.status}); {advice}") from None
        advice = "try again, or set HF_ENDPOINT to a mirror of the hub"
        raise CommandFailed(f"demo: the download of {name} failed: {sanitize_text(str(e))}; {advice}") from None


def _has_chat_template(directory: Path) -> bool:
    return any(directory.glob("chat_template.*")) or "chat_template" in _read_object(
        directory / "tokenizer_config.json"
    )


def _estimate_loaded_size(directory: Path, file_bytes: int) -> int:
    """Return the size of the weights as float32, in which the ranks compute. Most files have 16 bits."""
    config = _read_object(directory / "config.json")
    return file_bytes if "float32" in (config.get("dtype"), config.get("torch_dtype")) else 2 * file_bytes


def _read_object(file: Path) -> dict[str, Any]:
    return parse_object(read_text(file))
