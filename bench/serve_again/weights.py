"""How long vLLM loads weights that are not in the page cache: started by hand, and by yrnode."""

from __future__ import annotations

import json
import math
import mmap
import os
import random
import re
import shutil
import signal
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator, Set
from dataclasses import replace
from pathlib import Path

from bench.result import Peer, Row
from bench.serve_again.lab import Measurements
from tests.support import vllm
from tests.support.etcd import free_port
from tests.support.page_cache import evict_file, read_share
from yrnode import threads
from yrnode.config.arguments import format_arguments

VARIABLES = {"serve-again-weights": {}, "serve-again-weights-touched": {"MALLOC_PERTURB_": "255"}}
"""By row. On a CPU, loading includes the first write to 4 GB of memory, which takes seconds in some virtual machines.
With the variable, glibc writes memory when it is allocated."""
LAYERS, HIDDEN, INTERMEDIATE = 20, 2048, 8192
"""4 GB in float32."""
ARGS = {"max-model-len": "64", "max-num-batched-tokens": "64", "max-num-seqs": "1", "dtype": "float32"}
"""For a short warm-up."""
_LOADED = re.compile(r"Loading weights took ([\d.]+)")


def measure_loading(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    # /tmp may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as models:
        model = Path(models, "large")
        _create_model(Path(lab.env["MODELS"], "tiny-dense"), model)
        for name in sorted(names & VARIABLES.keys()):
            yield _compare_loading(name, replace(lab, env={**lab.env, **VARIABLES[name], "MODELS": models}), model)


def _compare_loading(name: str, lab: Measurements, model: Path) -> Row:
    size = sum(file.stat().st_size for file in model.glob("*.safetensors"))
    floor = "" if VARIABLES[name] else f"; writing as much new memory alone takes {_time_first_write(size):.1f} s"
    _evict_model(model)
    by_hand = Peer("by hand", _load_by_hand(lab, model), 1)
    _evict_model(model)
    control = Peer("without read-ahead", _load_by_yrnode(lab, model, restarts={"read_ahead": False}), 1)
    _evict_model(model)
    resident_s = threads.POOL.submit(_wait_until_resident, model)
    loaded_s = _load_by_yrnode(lab, model)
    note = f"resident {resident_s.result(10):.0f} s after yrnode started{floor}"
    return Row(name, (loaded_s,), (by_hand, control), note)


def _load_by_yrnode(lab: Measurements, model: Path, **keys: object) -> float:
    with lab.run_node(vllm.real(lab.env, model=model.name, args=ARGS).changed(keys)) as node:
        (loaded_s,) = map(float, _LOADED.findall((node.dir / "log/rank-serve-0.log").read_text()))
    return loaded_s


def _time_first_write(size: int) -> float:
    """On a CPU, loading cannot be faster than this, even if it reads no file."""
    with mmap.mmap(-1, size, mmap.MAP_PRIVATE) as memory:
        began_at = time.monotonic()
        for offset in range(0, size, mmap.PAGESIZE):
            memory[offset] = 1
        return time.monotonic() - began_at


def _evict_model(model: Path) -> None:
    for file in model.glob("*.safetensors"):
        evict_file(file)
        assert read_share(file) < 0.01, f"{file} stays in the page cache"


def _wait_until_resident(model: Path) -> float:
    began_at = time.monotonic()
    for file in model.glob("*.safetensors"):
        while read_share(file) < 0.9:
            assert time.monotonic() - began_at < vllm.READY_S, f"{file} was not read ahead"
            time.sleep(0.5)
    return time.monotonic() - began_at


def _load_by_hand(lab: Measurements, model: Path) -> float:
    args = format_arguments({**vllm.ARGS, **ARGS, "host": "127.0.0.1", "port": str(free_port())})
    argv, env = ["vllm", "serve", str(model), *args], {**lab.env, "TMPDIR": str(model.parent)}
    with subprocess.Popen(
        argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as server:
        try:
            return next(float(found[1]) for line in server.stdout or () if (found := _LOADED.search(line)))
        finally:
            segments = {path for process in vllm.session(server.pid) for path in vllm.paths_mapped(process.pid)}
            os.killpg(server.pid, signal.SIGKILL)
            # The output ends with the last process. Until then it may map the weights.
            server.communicate()
            for path in segments:
                Path(path).unlink(missing_ok=True)


def _create_model(tiny: Path, model: Path) -> None:
    """The tiny model with more and wider layers, one in each file."""
    shutil.copytree(tiny, model, ignore=shutil.ignore_patterns("*.safetensors"))
    config = json.loads((tiny / "config.json").read_text())
    config |= {"hidden_size": HIDDEN, "intermediate_size": INTERMEDIATE, "num_hidden_layers": LAYERS}
    (model / "config.json").write_text(json.dumps(config | {"layer_types": None, "dtype": "float32"}))
    head, words = config["head_dim"], (config["vocab_size"], HIDDEN)
    queries, keys = head * config["num_attention_heads"], head * config["num_key_value_heads"]
    layer: dict[str, tuple[int, ...]] = {
        **dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (HIDDEN,)),
        **dict.fromkeys(("self_attn.q_norm", "self_attn.k_norm"), (head,)),
        **dict.fromkeys(("self_attn.k_proj", "self_attn.v_proj"), (keys, HIDDEN)),
        **dict.fromkeys(("mlp.gate_proj", "mlp.up_proj"), (INTERMEDIATE, HIDDEN)),
        "self_attn.q_proj": (queries, HIDDEN),
        "self_attn.o_proj": (HIDDEN, queries),
        "mlp.down_proj": (HIDDEN, INTERMEDIATE),
    }
    files = [{f"model.layers.{at}.{name}": shape for name, shape in layer.items()} for at in range(LAYERS)]
    files[0] |= {"model.embed_tokens": words, "lm_head": words, "model.norm": (HIDDEN,)}
    for at, shapes in enumerate(files):
        _write_tensors(model / f"model-{at}.safetensors", shapes)


def _write_tensors(path: Path, shapes: dict[str, tuple[int, ...]]) -> None:
    tensors, size = {}, 0
    for name, shape in shapes.items():
        begin, size = size, size + 4 * math.prod(shape)
        tensors[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": (begin, size)}
    header = json.dumps(tensors).encode().ljust(4088)
    block = b"".join(struct.pack("<f", random.gauss(0, 0.02)) for _ in range(2**16))
    with open(path, "wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.writelines(block[: size - offset] for offset in range(0, size, len(block)))
