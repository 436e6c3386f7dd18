"""Check models: yrnode can read them, all files are there, none confuses vLLM, and the settings fit the model."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from yrnode.config.arguments import merge_node_args
from yrnode.config.group import Group
from yrnode.config.layout import list_node_groups
from yrnode.model.json_text import parse_json, parse_object
from yrnode.model.units import parse_model_length
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity

GLM5 = "glm_moe_dsa"
"""`model_type` of GLM-5."""
ROTATION = "rot.safetensors"
"""The quantizer msmodelslim writes it beside rotated weights, and lists it in their index."""
INDEX = "*.safetensors.index.json"
WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
TOKENIZERS = ("tokenizer.json", "tokenizer.model", "vocab.json", "*.tiktoken", "tiktoken.model", "tekken.json")
LOCAL_FORMATS = ("auto", "hf", "safetensors", "fastsafetensors", "mistral", "bitsandbytes", "pt", "npcache")
"""Values of `load-format` with which vLLM reads the weights in the directory."""
_FORMATS_WITHOUT_INDEX = ("pt", "npcache")
_GIT_LFS_POINTER = b"version https://git-lfs"
_DIGEST_LENGTH = 12
_DIGEST_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf", ".json", ".model", ".jinja", ".py", ".tiktoken")
_MAX_NAMED_FILES = 3
_EXPERT_KEYS = ("n_routed_experts", "num_experts", "num_local_experts", "moe_num_experts")
_LAYER_LISTS = ("layer_types", "layers_block_type", "attn_type_list", "hybrid_layer_pattern", "compress_ratios")
"""Each has the kind of attention of every layer."""
_RECURRENT_KEYS = (
    *("linear_attn_config", "linear_conv_kernel_dim", "mamba_d_state", "hybrid_override_pattern"),
    *("full_attention_interval", "full_attn_idxs", "layer_group_size"),
)
_RECURRENT_LAYERS = ("linear_attention", "mamba", "conv")
_HYBRID_KEYS = (*_RECURRENT_KEYS, "sliding_window_pattern")
_HYBRID_TYPES = ("gemma2", "gemma3_text", "llama4_text")
"""Their config.json may leave the layers with a sliding window or chunked attention to the defaults."""
_TEXT_PARTS = ("text_config", "llm_config", "language_config", "thinker_config")


def check_model_access(context: PreflightContext) -> list[Finding]:
    found = []
    for name, group in list_node_groups(context.host.cluster, context.host.node).items():
        if group.model.startswith("/") and (problem := evaluate_model_access(Path(group.model))):
            message = f"groups.{name}.model: {group.model}: {problem}"
            blocker = Finding.start_blocker("models", message, "", "correct the path or its permissions")
            found.append(replace(blocker, group=name))
    return found or [Finding.ok("models", "can be read")]


def evaluate_model_access(path: Path) -> str:
    """Return why the model cannot be read, or an empty string."""
    try:
        # Since Python 3.14, `exists` is also false behind a directory that may not be searched.
        path.stat()
        mode = os.R_OK | os.X_OK if path.is_dir() else os.R_OK
    except (FileNotFoundError, NotADirectoryError):
        return "does not exist"
    except OSError as e:
        return e.strerror or str(e)
    return "" if os.access(path, mode) else "cannot be read"


def check_model_files(context: PreflightContext) -> list[Finding]:
    node = context.host.node
    found: list[Finding] = []
    for name, group in list_node_groups(context.host.cluster, node).items():
        path = Path(group.model)
        if path.is_dir() and path.is_absolute():
            found += (replace(finding, group=name) for finding in evaluate_model_files(name, group, node, path))
        else:
            found.append(Finding.not_applicable(f"model of {name}", f"{group.model} is not a local directory"))
    return found


def evaluate_model_files(name: str, group: Group, node: str, path: Path) -> list[Finding]:
    title = f"model of {name}"
    args = merge_node_args(group, node)
    has_own_config = not (args.get("hf-config-path") or args.get("config-format"))
    config = load_model_config(path) if has_own_config else {}
    found = []
    if has_own_config and not config and not (path / "params.json").exists():
        message = describe_unreadable_config(path)
        found.append(Finding.start_blocker(title, message, "config.json", _download_again(path)))
    found += [*_check_files(title, path, args), *_check_length(title, config, args)]
    model_type = config.get("model_type", "unknown type")
    return found or [Finding.ok(title, f"{path}: {model_type}, {len(list_model_files(path))} files, complete")]


def _download_again(path: Path) -> str:
    return f"download the model into {path} again"


def load_model_config(path: Path) -> Mapping[str, Any]:
    """Return the config.json of a model directory. It is empty if it cannot be read."""
    try:
        return parse_object((path / "config.json").read_bytes())
    except OSError:
        return {}


def describe_unreadable_config(path: Path) -> str:
    try:
        parse_json((path / "config.json").read_bytes())
        reason = "it has no settings"
    except OSError as e:
        reason = e.strerror or str(e)
    except ValueError as e:
        reason = f"invalid JSON: {e}"
    return f"{path} has no config.json that can be read ({reason})"


def has_experts(config: Mapping[str, Any]) -> bool:
    """Whether the model has experts.

    A model with several parts has them in a nested config, such as `text_config` or `llm_config`.
    """
    if any(config.get(key) not in (None, 0, 1) for key in _EXPERT_KEYS):
        return True
    return any(has_experts(part) for part in config.values() if isinstance(part, Mapping))


def is_hybrid(config: Mapping[str, Any]) -> bool:
    """Whether the layers need several kinds of KV cache, such as full attention and Mamba or a sliding window."""
    if any(is_hybrid(part) for part in map(config.get, _TEXT_PARTS) if isinstance(part, Mapping)):
        return True
    if lists := [kinds for kinds in map(config.get, _LAYER_LISTS) if isinstance(kinds, list)]:
        return any(kind != kinds[0] for kinds in lists for kind in kinds)
    return config.get("model_type") in _HYBRID_TYPES or any(config.get(key) for key in _HYBRID_KEYS)


def has_recurrent_layers(text_config: Mapping[str, Any]) -> bool:
    lists = (kinds for kinds in map(text_config.get, _LAYER_LISTS) if isinstance(kinds, list))
    is_listed = any(kind in _RECURRENT_LAYERS for kinds in lists for kind in kinds)
    return is_listed or any(map(text_config.get, _RECURRENT_KEYS))


def get_sliding_window(text_config: Mapping[str, Any]) -> int:
    """Return its number of tokens, or 0 if no layer has one. Qwen's files name a window that they do not use."""
    window = text_config.get("sliding_window")
    kinds = text_config.get("layer_types")
    has_only_other_layers = isinstance(kinds, list) and {*map(str, kinds)} <= {"full_attention", *_RECURRENT_LAYERS}
    is_used = text_config.get("use_sliding_window") is not False and not has_only_other_layers
    return window if is_used and isinstance(window, int) else 0


def get_text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the part that describes the language model. A model with one part has it at the top."""
    part = next((part for part in map(config.get, _TEXT_PARTS) if isinstance(part, Mapping)), None)
    return config if part is None else get_text_config(part)


def is_glm5(config: Mapping[str, Any]) -> bool:
    return config.get("model_type") == GLM5


def list_model_files(path: Path) -> dict[str, int]:
    """Return the sizes of the regular files in the directory, by name."""
    return {entry.name: entry.stat().st_size for entry in os.scandir(path) if entry.is_file()}


def _check_files(title: str, path: Path, args: Mapping[str, Any]) -> Iterator[Finding]:
    sizes = list_model_files(path)
    load_format = str(args.get("load-format") or "auto")
    if load_format in LOCAL_FORMATS:
        indexes = {} if load_format in _FORMATS_WITHOUT_INDEX else read_weight_indexes(path)
        yield from _check_weights(title, path, sizes, indexes)
    has_tokenizer = any(sizes.get(file.name) for pattern in TOKENIZERS for file in path.glob(pattern))
    if not has_tokenizer and "tokenizer" not in args and "skip-tokenizer-init" not in args:
        yield Finding.warning(title, f"{path} has no tokenizer", "tokenizer.json or another", _download_again(path))


def _check_weights(
    title: str, path: Path, sizes: Mapping[str, int], indexes: Mapping[str, set[str] | None]
) -> Iterator[Finding]:
    """Check that the model has all files of its weights.

    `indexes`: see `read_weight_indexes`. If one of them is complete, the others are leftovers.
    """
    needed = "all files in its index"
    is_rotation_listed = any(ROTATION in files for files in indexes.values() if files)
    if ROTATION in sizes and not is_rotation_listed:
        message = f"{path} contains {ROTATION}, which no index of the weights lists"
        advice = f"if vLLM fails to load the weights, move {ROTATION} to another directory"
        yield Finding.warning(title, message, "", advice)
    missing = {
        index: [f"{file} ({problem})" for file in sorted(files) if (problem := _find_problem(path, file, sizes))]
        for index, files in indexes.items()
        if files is not None
    }
    complete = next((index for index, files in missing.items() if not files), None)
    for index in indexes:
        if complete and missing.get(index, ["unreadable"]):
            message = f"{path}/{index} does not match the files, but {complete} does"
            yield Finding.warning(title, message, needed, f"remove {index} if it is a leftover")
        elif index not in missing:
            yield Finding.start_blocker(title, f"{path}/{index} cannot be read", "an index", _download_again(path))
    files = sorted({file for names in missing.values() for file in names})
    if files and not complete:
        more = f" and {len(files) - _MAX_NAMED_FILES} more" if len(files) > _MAX_NAMED_FILES else ""
        message = f"{path} lacks {', '.join(files[:_MAX_NAMED_FILES])}{more}"
        yield Finding.start_blocker(title, message, needed, _download_again(path))
    elif not missing and not any(sizes.get(file.name) for pattern in WEIGHTS for file in path.glob(pattern)):
        yield Finding.start_blocker(title, f"{path} has no weights", "weights", _download_again(path))


def describe_missing_weights(path: Path) -> str:
    """Return why `measure_weights` would count too little, or an empty string."""
    sizes = list_model_files(path)
    indexes = read_weight_indexes(path)
    if not indexes and (files := _list_unindexed_weights(path)):
        indexes = {"": files}
    findings = _check_weights("", path, sizes, indexes)
    return next((finding.message for finding in findings if finding.severity is Severity.BLOCKER), "")


def measure_weights(path: Path) -> int:
    """Return the bytes that vLLM loads, or 0 if files are missing. A directory may have the weights twice."""
    sizes = list_model_files(path)
    lists = [files for files in read_weight_indexes(path).values() if files] or [_list_unindexed_weights(path)]
    complete = (files for files in lists if not any(_find_problem(path, file, sizes) for file in files))
    return max((sum((path / file).stat().st_size for file in files) for files in complete), default=0)


def _list_unindexed_weights(path: Path) -> set[str]:
    """List the weights in the first format that is there, as vLLM does.

    Mistral's consolidated files repeat the others.
    """
    for pattern in WEIGHTS:
        if files := {file.name for file in path.glob(pattern)}:
            return {name for name in files if not name.startswith("consolidated")} or files
    return set()


def read_weight_indexes(path: Path) -> dict[str, set[str] | None]:
    """Return the files in each index of the weights. None if the index cannot be read or is empty."""
    indexes: dict[str, set[str] | None] = {}
    for index in sorted(path.glob(INDEX)):
        try:
            files = {str(file) for file in dict(json.loads(index.read_bytes())["weight_map"]).values()}
        except (OSError, ValueError, KeyError, TypeError):
            files = set()
        indexes[index.name] = files or None
    return indexes


def _find_problem(path: Path, file: str, sizes: Mapping[str, int]) -> str:
    """Return why a file cannot contain weights, or an empty string."""
    try:
        size = sizes.get(file) if "/" not in file else (path / file).stat().st_size
        if not size:
            return "missing" if size is None else "empty"
        with open(path / file, "rb") as f:
            return "a git-lfs pointer" if f.read(len(_GIT_LFS_POINTER)) == _GIT_LFS_POINTER else ""
    except OSError as e:
        return (e.strerror or str(e)).lower()


def _check_length(title: str, config: Mapping[str, Any], args: Mapping[str, Any]) -> Iterator[Finding]:
    length = parse_model_length(args.get("max-model-len"))
    maximum = get_max_context(config)
    if length is not None and maximum is not None and length > maximum:
        needed = f"at most {maximum}, the model's max_position_embeddings"
        yield Finding.warning(title, f"max-model-len is {length}", needed, f"set max-model-len: {maximum} or less")


def get_max_context(config: Mapping[str, Any]) -> int | None:
    """Return the longest context in tokens. A model with several parts has it in the config of its text part."""
    text = config.get("text_config")
    values = (part.get("max_position_embeddings") for part in (config, text) if isinstance(part, Mapping))
    return next((value for value in values if isinstance(value, int)), None)


def list_compared_files(path: Path) -> list[tuple[str, int]]:
    return sorted(item for item in list_model_files(path).items() if item[0].endswith(_DIGEST_SUFFIXES))


def compute_model_digest(path: Path) -> str:
    """Return a digest that nodes can compare, without reading the weights: config, index, and names and sizes of all
    files.

    Raises OSError if the directory cannot be read.
    """
    digest = hashlib.sha256()
    for file in (path / "config.json", *sorted(path.glob(INDEX))):
        digest.update(file.read_bytes() if file.exists() else b"")
    digest.update(json.dumps(list_compared_files(path)).encode())
    return digest.hexdigest()[:_DIGEST_LENGTH]
