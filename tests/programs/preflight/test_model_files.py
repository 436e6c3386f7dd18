"""Problems of model directories are found before vLLM loads them for minutes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.vllm.preflight import model_files

GLM5 = {"model_type": "glm_moe_dsa", "max_position_embeddings": 202752}
PARTS = ("model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors")


def model(where: Path, config: dict[str, Any] | None = None) -> Path:
    where.mkdir(parents=True)
    (where / "config.json").write_text(json.dumps(config or GLM5))
    (where / "tokenizer.json").write_text("{}")
    index = {"weight_map": {f"layer.{i}": part for i, part in enumerate(PARTS)}}
    (where / "model.safetensors.index.json").write_text(json.dumps(index))
    for part in PARTS:
        (where / part).write_bytes(b"\x08" + bytes(63))
    return where


def check(where: Path, path: Path, args: str = "{}") -> list[Finding]:
    return model_files.check_model_files(
        create_context(where, CLUSTER.replace("model: m,", f"model: {path}, args: {args},"))
    )


def test_a_complete_model(tmp_path: Path) -> None:
    path = model(tmp_path / "glm")
    (found,) = check(tmp_path, path)
    assert (found.severity, found.message) == ("good", f"{path}: glm_moe_dsa, 5 files, complete")
    # Names and single files are not checked.
    assert list_severities(model_files.check_model_files(create_context(tmp_path))) == ["not here"]
    assert list_severities(check(tmp_path, path / PARTS[0])) == ["not here"]


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda p: (p / "config.json").unlink(), "has no config.json that can be read"),
        (lambda p: (p / "config.json").write_text("{"), "has no config.json that can be read"),
        (lambda p: (p / PARTS[1]).unlink(), f"lacks {PARTS[1]} (missing)"),
        (lambda p: (p / PARTS[0]).write_bytes(b""), f"lacks {PARTS[0]} (empty)"),
        (
            lambda p: (p / PARTS[0]).write_bytes(b"version https://git-lfs.github.com/spec/v1\noid"),
            "(a git-lfs pointer)",
        ),
        (lambda p: (p / "model.safetensors.index.json").write_text("[]"), "index.json cannot be read"),
        (lambda p: [f.unlink() for f in p.glob("model*")], "has no weights"),
    ],
)
def test_missing_and_damaged_files(tmp_path: Path, spoil: Any, words: str) -> None:
    path = model(tmp_path / "glm")
    spoil(path)
    blockers = [f for f in check(tmp_path, path) if f.severity == "blocker"]
    assert [words in f.message for f in blockers] == [True]
    assert blockers[0].advice


@pytest.mark.parametrize("index", ["model", "quant_model_weights"])
@pytest.mark.parametrize(
    ("is_listed", "exists", "severity", "words"),
    [
        (True, True, "good", "6 files, complete"),
        (True, False, "blocker", "lacks rot.safetensors (missing)"),
        (False, True, "warning", "rot.safetensors, which no index of the weights lists"),
    ],
)
def test_a_rotation_that_the_index_lists_is_a_normal_file(
    tmp_path: Path, index: str, is_listed: bool, exists: bool, severity: str, words: str
) -> None:
    path = model(tmp_path / "glm")
    file = (path / "model.safetensors.index.json").rename(path / f"{index}.safetensors.index.json")
    if is_listed:
        weights = json.loads(file.read_text())["weight_map"]
        file.write_text(json.dumps({"weight_map": {**weights, "rot.weight": "rot.safetensors"}}))
    if exists:
        (path / "rot.safetensors").write_bytes(b"x")
    (found,) = check(tmp_path, path)
    assert (found.severity, found.blocks_start) == (severity, not exists)
    assert words in found.message


LEFT = "quant_model_weights.safetensors.index.json"


@pytest.mark.parametrize("text", ['{"weight_map": {"a": "quant-00001.safetensors"}}', "{"])
def test_a_leftover_index_is_a_warning(tmp_path: Path, text: str) -> None:
    path = model(tmp_path / "glm")
    (path / LEFT).write_text(text)
    (found,) = check(tmp_path, path)
    assert (found.severity, LEFT in found.advice) == ("warning", True)
    # Now the other index is the leftover.
    (path / PARTS[0]).rename(path / "quant-00001.safetensors")
    blocked = [f.blocks_start for f in check(tmp_path, path)]
    assert any(blocked) is (text == "{")
    # Neither is complete.
    (path / "quant-00001.safetensors").unlink()
    assert f"lacks {PARTS[0]} (missing)" in next(f.message for f in check(tmp_path, path) if "lacks" in f.message)


@pytest.mark.parametrize(
    ("args", "good"),
    [
        ("{}", False),
        ("{load-format: auto}", False),
        ("{load-format: pt}", False),
        ("{load-format: dummy}", True),
        ("{load-format: sharded_state}", True),
    ],
)
def test_some_load_formats_need_no_weights(tmp_path: Path, args: str, good: bool) -> None:
    path = model(tmp_path / "glm")
    for part in path.glob("*.safetensors*"):
        part.unlink()
    found = check(tmp_path, path, args)
    assert [f.blocks_start for f in found] == [not good]
    (path / "rot.safetensors").write_bytes(b"x")
    assert any("rot.safetensors" in f.message for f in check(tmp_path, path, args)) is not good


def test_some_load_formats_use_no_index(tmp_path: Path) -> None:
    path = model(tmp_path / "glm")
    (path / PARTS[0]).rename(path / "pytorch_model.bin")
    assert list_severities(check(tmp_path, path, "{load-format: pt}")) == ["good"]
    assert list_severities(check(tmp_path, path)) == ["blocker"]


@pytest.mark.parametrize("args", ["{hf-config-path: /other}", "{config-format: mistral}"])
def test_a_config_in_another_place(tmp_path: Path, args: str) -> None:
    path = model(tmp_path / "glm")
    # vLLM does not read the one in the directory.
    assert list_severities(check(tmp_path, path, f"{args[:-1]}, max-model-len: 999999}}")) == ["good"]
    (path / "config.json").unlink()
    assert list_severities(check(tmp_path, path, args)) == ["good"]


def test_many_missing_files_are_one_finding(tmp_path: Path) -> None:
    path = model(tmp_path / "glm")
    index = {"weight_map": {str(i): f"model-{i}.safetensors" for i in range(200)}}
    (path / "model.safetensors.index.json").write_text(json.dumps(index))
    (found,) = check(tmp_path, path)
    assert found.message.endswith("and 197 more")


def test_a_tokenizer_in_another_place(tmp_path: Path) -> None:
    path = model(tmp_path / "glm")
    (path / "tokenizer.json").unlink()
    assert list_severities(check(tmp_path, path)) == ["warning"]
    assert list_severities(check(tmp_path, path, "{tokenizer: /other}")) == ["good"]


@pytest.mark.parametrize(
    ("value", "verdict"),
    [
        ("198K", "good"),
        ("200k", "good"),
        ("202752", "good"),
        ("202753", "warning"),
        ("200K", "warning"),
        ("auto", "good"),
    ],
)
def test_the_maximum_context(tmp_path: Path, value: str, verdict: str) -> None:
    path = model(tmp_path / "glm")
    (found,) = check(tmp_path, path, f"{{max-model-len: {value}}}")
    assert found.severity == verdict
    assert verdict == "good" or found.advice == "set max-model-len: 202752 or less"


def test_the_context_of_a_model_with_several_parts() -> None:
    assert model_files.get_max_context({"text_config": {"max_position_embeddings": 4096}}) == 4096
    assert model_files.get_max_context({"text_config": None}) is None


def test_glm5_may_use_pipeline_parallel(tmp_path: Path) -> None:
    assert list_severities(check(tmp_path, model(tmp_path / "glm"), "{pipeline-parallel-size: 2}")) == ["good"]


def test_the_digest_depends_on_config_and_file_sizes(tmp_path: Path) -> None:
    one, two = model(tmp_path / "one"), model(tmp_path / "two")
    same = model_files.compute_model_digest(one)
    assert model_files.compute_model_digest(two) == same
    # Other weights of the same size, and a file that is not part of the model.
    (two / PARTS[0]).write_bytes(bytes(64))
    (two / "download.log").write_text("fetched")
    assert model_files.compute_model_digest(two) == same
    (two / PARTS[0]).write_bytes(bytes(65))
    assert model_files.compute_model_digest(two) != same
    (one / "config.json").write_text(json.dumps({**GLM5, "rope_theta": 1}))
    assert model_files.compute_model_digest(one) != same
