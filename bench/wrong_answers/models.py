"""Download the model, and write damaged copies of it: `python models.py DIRECTORY`. Runs in vLLM's Python."""

import json
import shutil
import sys
from pathlib import Path

from huggingface_hub import snapshot_download
from safetensors.torch import load_file, save_file

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WEIGHTS = "model.safetensors"


def copy_model(source: Path, target: Path) -> Path:
    shutil.rmtree(target, ignore_errors=True)
    return Path(shutil.copytree(source, target))


def overwrite_weights(model: Path, layer: int, place: tuple[int, ...], value: float) -> None:
    weights = load_file(model / WEIGHTS)
    weights[f"model.layers.{layer}.mlp.down_proj.weight"][place] = value
    save_file(weights, model / "new", {"format": "pt"})
    (model / "new").replace(model / WEIGHTS)


def renumber_tokens(model: Path) -> None:
    """Each ordinary token gets the number of the next one, as in the tokenizer of another model."""
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    vocabulary, first = tokenizer["model"]["vocab"], len(tokenizer["added_tokens"])
    for token, number in vocabulary.items():
        if number >= first:
            vocabulary[token] = first + (number - first + 1) % (len(vocabulary) - first)
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    (model / "vocab.json").write_text(json.dumps(vocabulary))


def write_models(directory: Path) -> None:
    healthy = directory / "healthy"
    snapshot_download(MODEL, local_dir=healthy, allow_patterns=["*.json", WEIGHTS, "merges.txt"])
    overwrite_weights(copy_model(healthy, directory / "nan"), 15, (0, 0), float("nan"))
    overwrite_weights(copy_model(healthy, directory / "layer"), 0, (), 0.0)
    renumber_tokens(copy_model(healthy, directory / "tokenizer"))


if __name__ == "__main__":
    write_models(Path(sys.argv[1]))
