"""The digest of a model's files changes with whatever changes its blocks, and with nothing else."""

import json
import random
import shutil

import pytest

from yrnode.injected.model_files import hash_model

TENSOR_BYTES = 1 << 15
NAMES = [
    f"model.layers.{layer}.{part}.weight"
    for layer in range(20)
    for part in ("self_attn.q_proj", "self_attn.v_proj", "mlp.experts.0.up_proj", "mlp.experts.1.up_proj")
]


def write_weights(path, changed=()):
    """All versions have the same header and size, as fine-tunes do."""
    spans = {name: {"data_offsets": [at * TENSOR_BYTES, (at + 1) * TENSOR_BYTES]} for at, name in enumerate(NAMES)}
    header = json.dumps({"__metadata__": {"format": "pt"}, **spans}).encode()
    tensors = (random.Random(f"{name} {name in changed}").randbytes(TENSOR_BYTES) for name in NAMES)
    path.write_bytes(len(header).to_bytes(8, "little") + header + b"".join(tensors))


@pytest.fixture
def model(tmp_path):
    directory = tmp_path / "model"
    (directory / "extra").mkdir(parents=True)
    (directory / "optional").mkdir()
    write_weights(directory / "model.safetensors")
    (directory / "config.json").write_text("{}")
    (directory / "extra/rot.safetensors").write_text("1")
    index = {"weight_map": {"rot": "extra/rot.safetensors", "gone": "missing.safetensors"}}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    return directory


def test_a_copy_has_the_same_digest(model, tmp_path):
    assert hash_model(shutil.copytree(model, tmp_path / "copy", copy_function=shutil.copy)) == hash_model(model)


def test_a_change_of_any_one_tensor_outside_the_experts_is_seen(model):
    digests = {hash_model(model)}
    names = [name for name in NAMES if "experts" not in name][::5]
    for name in names:
        write_weights(model / "model.safetensors", [name])
        digests.add(hash_model(model))
    assert len(digests) == len(names) + 1


def test_a_change_of_the_experts_of_one_layer_is_seen(model):
    before = hash_model(model)
    write_weights(model / "model.safetensors", [name for name in NAMES if ".7.mlp." in name])
    assert hash_model(model) != before


@pytest.mark.parametrize(
    ("name", "changes_blocks"),
    [
        ("config.json", True),
        ("preprocessor_config.json", True),
        ("quant_model_description.json", True),
        ("modeling_glm.py", True),
        ("mtp.safetensors", True),
        ("pytorch_model.bin", True),
        ("extra/rot.safetensors", True),
        ("optional/quarot.safetensors", True),
        ("extra/checkpoint.safetensors", False),
        ("training_args.bin", False),
        ("configuration.json", False),
        ("generation_config.json", False),
        ("tokenizer_config.json", False),
        ("chat_template.jinja", False),
        ("eval_results.json", False),
        ("README.md", False),
    ],
)
def test_which_files_count(model, name, changes_blocks):
    before = hash_model(model)
    (model / name).write_text("other")
    assert (hash_model(model) != before) is changes_blocks


@pytest.mark.parametrize("start", [b"GGUF\x03\0\0\0", (4).to_bytes(8, "little") + b"[12]", bytes(8)])
def test_a_single_file_of_another_format_is_sampled_evenly(tmp_path, start):
    digests = set()
    for version in range(2):
        (tmp_path / "model.gguf").write_bytes(start + bytes(1 << 20) + random.Random(version).randbytes(1 << 18))
        digests.add(hash_model(tmp_path / "model.gguf"))
    assert len(digests) == 2


def test_a_damaged_index_is_left_to_vllm(model):
    before = hash_model(model)
    (model / "model.safetensors.index.json").write_text("[")
    assert hash_model(model) != before
