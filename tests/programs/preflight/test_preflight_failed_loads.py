"""Warnings about settings, models and releases with which a failed cache load can give a wrong response."""

import json

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.support.pages import ROOT
from yrnode.config.load import load_cluster
from yrnode.programs.vllm.preflight.failed_loads import check_load_settings, check_release
from yrnode.programs.vllm.preflight.model_files import is_hybrid

RECOMPUTE = {"kv_load_failure_policy": "recompute"}
STORE = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
HYBRID = {"layer_types": ["linear_attention", "full_attention"]}


def with_store(policy="fail", **extra):
    return {"kv_connector": {"ascend_store": {"extra": extra}, "extra": {"kv_load_failure_policy": policy}}}


def with_flag(config):
    return {"args": {"kv-transfer-config": config}}


def nest(*connectors):
    return {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": connectors}}


def list_warnings(directory, group, model=None, version="0.23.0rc1"):
    (directory / "config.json").write_text(json.dumps(model or {}))
    keys = json.dumps({"model": str(directory), **group})[1:-1]
    context = create_context(directory, CLUSTER.replace("model: m, kv_connector: {ascend_store: {}}", keys))
    found = [*check_load_settings(context), *check_release(context, context.select_specs("rank")[:1], version)]
    assert all(finding.severity == "warning" for finding in found)
    return found


@pytest.mark.parametrize(
    ("group", "words"),
    [
        (with_store(), ""),
        (with_store("recompute"), "wrong response"),
        (with_store("recompute") | {"args": {"no-async-scheduling": True}}, "wrong response"),
        (with_store("recompute", load_async=True), "not verified"),
        (with_flag(STORE), ""),
        (with_flag(json.dumps(STORE | RECOMPUTE)), "wrong response"),
        ({"args": {f"kv_transfer_config.{k}": v for k, v in (STORE | RECOMPUTE).items()}}, "wrong response"),
        (with_flag(nest(nest(STORE)) | RECOMPUTE), "wrong response"),
        (with_flag(nest(STORE | RECOMPUTE)), ""),
        (with_flag(STORE | RECOMPUTE | {"kv_role": "kv_consumer"}), ""),
        (with_flag({"kv_connector": "MooncakeConnectorV1", **RECOMPUTE}), ""),
    ],
)
def test_recompute(tmp_path, group, words):
    found = list_warnings(tmp_path, group)
    assert [(words in f.message, f.advises_against_cache) for f in found] == [(True, False)] * bool(words)


def test_the_config_file_counts_unless_a_flag_overrides_it(tmp_path):
    file = tmp_path / "vllm.yaml"
    file.write_text(json.dumps({"kv_transfer_config": STORE | RECOMPUTE}))
    group = {"args": {"config": str(file)}}
    assert len(list_warnings(tmp_path, group)) == 1
    assert list_warnings(tmp_path, group | with_store()) == []


@pytest.mark.parametrize(
    ("group", "model", "version", "words"),
    [
        (with_store(), {}, "0.22.1rc1", "release 0.22.1rc1"),
        (with_store(), {}, "0.1.dev1+g1234567", ""),
        (with_store(), {}, "", ""),
        (with_store(use_layerwise=True), {}, "0.23.0", "use_layerwise"),
        (with_store(), HYBRID, "0.23.0", "hybrid"),
        (with_store(), HYBRID, "0.35.0rc1", "hybrid"),
        (with_store(load_async=True), HYBRID, "0.23.0.post1", "hybrid"),
        (with_store(load_async=True), HYBRID, "0.35.0rc1", ""),
        (with_store() | {"args": {"disable_hybrid_kv_cache_manager": True}}, HYBRID, "0.23.0", ""),
        ({}, HYBRID, "0.18.0", ""),
    ],
)
def test_hidden_failures(tmp_path, group, model, version, words):
    found = list_warnings(tmp_path, group, model, version)
    assert [(words in f.message, f.advises_against_cache) for f in found] == [(True, True)] * bool(words)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"text_config": HYBRID}, True),
        ({"thinker_config": {"text_config": HYBRID}}, True),
        ({"layer_types": ["sliding_attention", "full_attention"]}, True),
        ({"linear_conv_kernel_dim": 4}, True),
        ({"compress_ratios": [4, 128]}, True),
        ({"model_type": "gemma3_text"}, True),
        ({"vision_config": HYBRID}, False),
        ({"layer_types": ["attention"] * 2, "mamba_d_state": 128}, False),
        ({"layer_types": None, "sliding_window": 4096, "use_sliding_window": False}, False),
        ({"model_type": "glm_moe_dsa", "mlp_layer_types": ["dense", "sparse"]}, False),
    ],
)
def test_which_models_are_hybrid(config, expected):
    assert is_hybrid(config) == expected


def test_the_examples_let_a_request_fail_with_its_load():
    groups = (group for file in ROOT.glob("config/*.yaml") for group in load_cluster(file).groups.values())
    connectors = (group.kv_connector for group in groups if group.kv_connector.ascend_store)
    assert {connector.extra.get("kv_load_failure_policy") for connector in connectors} == {"fail"}
