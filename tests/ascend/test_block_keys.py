"""The keys of the real releases begin with the last part of the model's path, as yrnode and the fake vLLM assume."""

import ast
import dataclasses
import hashlib
import re
from typing import Any

import pytest

from yrnode.fake_vllm.external_cache import build_key

pytestmark = [pytest.mark.ascend, pytest.mark.foreign]
STORE = "vllm_ascend/distributed/kv_transfer/kv_pool/ascend_store"
MODELS = ("/models/glm", "/models/glm-5.1", "/models/glm-5_1", f"/models/{'m' * 1100}1", f"/models/{'m' * 1100}2")


def load_classes(file, *names):
    """Without the imports of their module, which need torch."""
    scope = {"dataclass": dataclasses.dataclass, "hashlib": hashlib, "re": re, "Any": Any, "LayerPoolKey": None}
    classes = [n for n in ast.parse(file.read_text()).body if isinstance(n, ast.ClassDef) and n.name in names]
    exec(compile(ast.Module(classes, []), file.name, "exec"), scope)
    return [scope[name] for name in names]


def test_the_name_in_every_key_is_the_last_part_of_the_path(lab):
    source = "".join(file.read_text() for file in (lab.site_packages / STORE).rglob("*.py"))
    uses = set(re.findall(r"model_config\.model\b[^,\n]*", source))
    assert {use.replace('.rstrip("/")', "") for use in uses} == {'model_config.model.split("/")[-1]'}
    assert set(re.findall(r'model_name\}(?:"\s+f"|\{pp_tag\})?(.)', source)) == {"@"}


@pytest.mark.releases("0.23.0.post1", "0.26.0rc1")
def test_different_names_stay_different_in_the_datasystem(lab):
    """Later releases pass their keys unchanged."""
    backend = lab.site_packages / STORE / "backend/yuanrong_backend.py"
    metadata, key = load_classes(lab.site_packages / STORE / "config_data.py", "KeyMetadata", "PoolKey")
    (helper,) = load_classes(backend, "YuanrongHelper")
    keys = [key(metadata(model.rpartition("/")[2], 1, 0, 0, 0), "ab12").to_string() for model in MODELS]
    stored = helper(None, None).normalize_keys(keys)
    assert len(set(stored)) == len(MODELS)
    if "@pcp:" in keys[0]:
        assert stored == [build_key(model, 1, "ab12") for model in MODELS]
