"""Compute a digest of a model's files that is equal for equal copies on all machines.

Reading all weights would take minutes, and the times of equal copies differ. So the digest has only samples.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

_WEIGHT_FILE = re.compile(r"(?!training_args|optimizer|scheduler|scaler|rng_state).*\.(safetensors|bin|pt|pth|gguf)")
"""Matches the names of weight files, but not of training state, which may be copied to some machines only."""
_CONFIG_FILE = re.compile(r"(?!tokenizer|generation)(.*config\.json|quant.*\.json|params\.json|.*\.py)")
"""Matches the names of the other files that affect a block.

A tokenizer only chooses the token IDs, which a block's hash has already, and the generation settings apply after the
blocks are computed.
"""
_INDEX_FILES = "*.index.json"
_OPTIONAL_WEIGHTS = "optional/**/*.safetensors"
"""The pattern of further weight files, which vllm-ascend reads although no index lists them."""
_EXPERT = re.compile(r"experts\.\d+")
_LAYER = re.compile(r"(?:model\.)?(?:language_model\.)?(?:model\.)?layers\.(\d+)\.")
_EXTRA = re.compile(r"(?:^|\.)(?:mtp[._]|lm_head\.)")
_QUANTIZED_TYPE = re.compile(r"[IU](8|32)|F[468](_|$)")
_SAMPLE_BYTES = 4096
_EVEN_SAMPLES = 16
_SMALL_FILE_BYTES = 1 << 20
_MAX_HEADER_BYTES = 100_000_000
"""The largest header that the safetensors format allows."""
_READERS = 8
"""The number of threads that read files, because a network file system needs a round trip for each small read."""


class _Tensor(NamedTuple):
    """One tensor of a model. `is_extra`: it does not affect the model's own blocks, and one role may lack it."""

    name: str
    dtype: str
    shape: list[int]
    is_extra: bool
    sample: bytes


def hash_model(path: Path) -> str:
    """Return the digest of a model's directory, or of its only file. A name on a hub has no files."""
    return _hash_files(list_model_files(path))


def hash_weights(path: Path) -> tuple[str, str]:
    """Return two digests of a model's weight files: one of their names and sizes, and one of their content."""
    files = {name: file for name, file in list_model_files(path).items() if is_weights(file)}
    sizes = sorted((name, file.stat().st_size) for name, file in files.items())
    return hashlib.sha256(json.dumps(sizes).encode()).hexdigest(), _hash_files(files)


def hash_tensors(path: Path) -> tuple[str, str] | None:
    """Return two digests that do not depend on the shards: of the tensors' layout, and of their content.

    None unless all weights are in safetensors files.
    """
    files = [file for file in list_model_files(path).values() if is_weights(file)]
    if not files or any(file.suffix != ".safetensors" for file in files):
        return None
    try:
        with ThreadPoolExecutor(_READERS) as readers:
            by_file = readers.map(partial(_sample_tensors, layer_count=_read_layer_count(path)), files)
            tensors = sorted(tensor for found in by_file for tensor in found)
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return None
    own = [tensor for tensor in tensors if not tensor.is_extra]
    # A quantized model gets its draft layers from another run of the quantization, which also changes other values.
    is_quantized = any(_QUANTIZED_TYPE.match(tensor.dtype) for tensor in own)
    described = [(tensor.name, tensor.dtype, tensor.shape) for tensor in (tensors if is_quantized else own)]
    layout = hashlib.sha256(json.dumps(described).encode()).hexdigest()
    content = hashlib.sha256(b"".join(tensor.sample for tensor in own)).hexdigest()
    # Without tensors, only the metadata identify a model.
    return layout, content if tensors else hash_weights(path)[1]


def _read_layer_count(path: Path) -> float:
    """Return the number of the model's own layers. Those after them are draft layers."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        config = json.loads((path / "config.json").read_bytes())
        return int(config.get("text_config", config)["num_hidden_layers"])
    return math.inf


def _sample_tensors(path: Path, layer_count: float) -> list[_Tensor]:
    """Return the tensors of a safetensors file. Of the experts, only the first of each layer has a sample."""
    found = []
    with path.open("rb") as file:
        header = _read_header(file)
        for name, tensor in json.loads(header).items():
            if name == "__metadata__":
                continue
            layer = _LAYER.match(name)
            is_extra = bool(_EXTRA.search(name) or (layer and int(layer[1]) >= layer_count))
            start, end = tensor["data_offsets"]
            expert = _EXPERT.search(name)
            size = min(end - start, _SAMPLE_BYTES) if not expert or expert[0] == "experts.0" else 0
            sample = os.pread(file.fileno(), size, 8 + len(header) + (start + end - size) // 2) if size else b""
            found.append(_Tensor(name, tensor["dtype"], tensor["shape"], is_extra, sample))
    return found


def _hash_files(files: dict[str, Path]) -> str:
    with ThreadPoolExecutor(_READERS) as readers:
        digests = dict(zip(files, readers.map(_hash_file, files.values()), strict=True))
    return hashlib.sha256(json.dumps(digests, sort_keys=True).encode()).hexdigest()


def list_model_files(path: Path) -> dict[str, Path]:
    """Return the model's weight and configuration files by their relative names.

    A subdirectory is read only for optional or indexed weights, because it may hold further checkpoints of a
    training.
    """
    if path.is_file():
        return {"": path}
    names = [each.name for each in path.glob("*") if is_weights(each) or _CONFIG_FILE.fullmatch(each.name)]
    names += [str(each.relative_to(path)) for each in path.glob(_OPTIONAL_WEIGHTS)]
    for index in path.glob(_INDEX_FILES):
        names += [index.name, *_list_indexed_files(index)]
    return {name: path / name for name in names if (path / name).is_file()}


def is_weights(path: Path) -> bool:
    return bool(_WEIGHT_FILE.fullmatch(path.name))


def _list_indexed_files(index: Path) -> set[str]:
    try:
        return set(map(str, json.loads(index.read_bytes())["weight_map"].values()))
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return set()


def _hash_file(path: Path) -> str:
    digest = hashlib.sha256()
    try:
        with path.open("rb") as file:
            for part in _read_samples(file) if is_weights(path) else [file.read()]:
                digest.update(part)
    except PermissionError:
        # vLLM cannot have read it either.
        return ""
    return digest.hexdigest()


def _read_samples(file: BinaryIO) -> Iterator[bytes]:
    size = os.fstat(file.fileno()).st_size
    if size <= _SMALL_FILE_BYTES:
        yield file.read()
        return
    header = _read_header(file)
    yield b"%d %b" % (size, header)
    even_offsets = [(size - _SAMPLE_BYTES) * number // (_EVEN_SAMPLES - 1) for number in range(_EVEN_SAMPLES)]
    for offset in sorted((*even_offsets, *_locate_tensors(header))):
        yield os.pread(file.fileno(), _SAMPLE_BYTES, offset)


def _read_header(file: BinaryIO) -> bytes:
    """Return the table of tensors with which a safetensors file begins. A file of another format has none."""
    length = int.from_bytes(file.read(8), "little")
    return file.read(length) if length <= _MAX_HEADER_BYTES else b""


def _locate_tensors(header: bytes) -> list[int]:
    """Return the offset of a sample for each tensor, because a merged adapter changes only a few of them.

    Only one expert of each layer is sampled, because experts are most of the tensors of a large model.
    """
    try:
        tensors = json.loads(header)
        tensors.pop("__metadata__", None)
        spans = {_EXPERT.sub("", name): tensor["data_offsets"] for name, tensor in tensors.items()}
        return [8 + len(header) + max(start, (start + end - _SAMPLE_BYTES) // 2, 0) for start, end in spans.values()]
    except (ValueError, LookupError, TypeError, AttributeError):
        return []
