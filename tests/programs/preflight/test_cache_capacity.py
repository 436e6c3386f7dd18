"""How many tokens the external cache holds, and when no figure is given."""

import json

import pytest

from tests.support.model_configs import DEEPSEEK_V3, GLM5, GLM52, QWEN3_32B
from yrnode.config.load import parse_cluster_file
from yrnode.programs.vllm.preflight.cache_capacity import compute_capacities, compute_token_bytes, describe_capacities
from yrnode.programs.vllm.preflight.model_description import ModelDescription, read_model

KB = 1024
MTP = {"speculative-config": {"method": "deepseek_mtp", "num_speculative_tokens": 3}}


def measure(config, flags):
    return compute_token_bytes("/m", flags, lambda directory: ModelDescription(config if directory == "/m" else {}))


@pytest.mark.parametrize(
    ("config", "flags", "size"),
    [
        (QWEN3_32B, {}, 256 * KB),
        (QWEN3_32B, {"tensor-parallel-size": 16, "decode-context-parallel-size": 2}, 256 * KB),
        (QWEN3_32B | {"torch_dtype": "float32"}, {}, 256 * KB),
        (QWEN3_32B, {"dtype": "float32"}, 512 * KB),
        (QWEN3_32B, {"dtype": "float32", "kv-cache-dtype": "bfloat16"}, 256 * KB),
        (QWEN3_32B | {"head_dim": None}, {}, 160 * KB),
        (QWEN3_32B, {"speculative-config": {"method": "ngram"}}, 256 * KB),
        ({"text_config": QWEN3_32B, "vision_config": {"num_hidden_layers": 27}}, {}, 256 * KB),
        ({"text_config": QWEN3_32B}, {"hf-overrides": {"text_config": {"num_hidden_layers": 32}}}, 128 * KB),
        (DEEPSEEK_V3, {"tensor-parallel-size": 8}, 70_272),
        (DEEPSEEK_V3, MTP, 71_424),
        (GLM5, {}, 109_824),
        (GLM5, MTP | {"additional-config": {"enable_sparse_sfa_c8": False}}, 111_232),
        (GLM52, {}, 95_232),
        (GLM52, MTP, 96_640),
    ],
)
def test_the_size_of_a_token(config, flags, size):
    assert measure(config, flags) == size


def test_a_long_conversation_of_glm5_has_13_gb():
    assert round(130_000 * measure(GLM5, {}) / KB**3) == 13


@pytest.mark.parametrize(
    ("config", "flags"),
    [
        ({}, {}),
        (QWEN3_32B | {"num_hidden_layers": "64"}, {}),
        (QWEN3_32B | {"num_hidden_layers": 10**400}, {}),
        (QWEN3_32B | {"num_key_value_heads": 0}, {}),
        (QWEN3_32B | {"num_key_value_heads": [8, 4]}, {}),
        (QWEN3_32B | {"head_dim": None, "hidden_size": 1}, {}),
        (QWEN3_32B | {"layer_types": ["linear_attention", "full_attention"]}, {}),
        (QWEN3_32B | {"num_kv_shared_layers": 15}, {}),
        (QWEN3_32B | {"use_cla": True}, {}),
        (QWEN3_32B | {"v_head_dim": 64}, {}),
        (QWEN3_32B | {"index_topk": 16}, {}),
        (QWEN3_32B | {"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}, {}),
        (QWEN3_32B, {"kv-cache-dtype": "fp8"}),
        (QWEN3_32B, {"runner": "pooling"}),
        (QWEN3_32B, {"hf-config-path": "/other"}),
        (QWEN3_32B, {"speculative-config": {"method": "eagle3", "model": "/draft"}}),
        (QWEN3_32B, {"speculative-config": "no JSON"}),
        (QWEN3_32B, MTP),
        (DEEPSEEK_V3 | {"model_type": "minicpm3"}, {}),
        (GLM5, {"additional-config": {"enable_sparse_li_c8": True}}),
        (GLM5, {"decode-context-parallel-size": 8}),
    ],
)
def test_no_figure_is_given_for_what_is_not_understood(config, flags):
    assert not measure(config, flags)


@pytest.mark.parametrize(
    ("description", "size"),
    [
        ({"model_quant_type": "W8A8", "kv_cache_type": None, "fa_quant_type": ""}, 256 * KB),
        ({"kv_cache_type": "C8"}, None),
        ({"fa_quant_type": "FAKQuant"}, None),
        ({"model.layers.0.self_attn.quant_type": "QK_MXFP8_DYNAMIC_V_MXFP8_PER_CHANNEL"}, None),
    ],
)
def test_quantized_weights_may_have_a_quantized_cache(tmp_path, description, size):
    (tmp_path / "config.json").write_text(json.dumps(QWEN3_32B))
    (tmp_path / "quant_model_description.json").write_text(json.dumps(description))
    assert compute_token_bytes(str(tmp_path), {}, read_model) == size


CLUSTER = """
cluster: c
nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}, n2: {address: 10.0.0.3}, n3: {address: 10.0.0.4}}
spares: [n3]
datasystem: {shared_memory: 100GB}
groups:
  glm: {ranks: {n0: 1}, model: /glm, kv_connector: {ascend_store: {}}}
  qwen: {ranks: {n1: 1}, model: /qwen, kv_connector: {ascend_store: {}}}
  other: {ranks: {n2: 1}, model: /qwen, kv_connector: {ascend_store: {backend: mooncake}}}
"""


def test_each_model_that_uses_the_datasystem_has_a_line_and_a_spare_adds_nothing(tmp_path):
    cluster = parse_cluster_file(CLUSTER.encode(), "cluster.yaml", tmp_path).cluster
    capacities = compute_capacities(cluster, lambda path: ModelDescription({"/glm": GLM5, "/qwen": QWEN3_32B}[path]))
    assert [
        line.partition(";")[0].removeprefix("the external KV cache holds ")
        for line in describe_capacities(capacities)
    ] == [
        "about 780,000 tokens of glm on each node, and up to 2,300,000 in all (107.2 KB per token)",
        "about 330,000 tokens of qwen on each node, and up to 980,000 in all (256.0 KB per token)",
    ]
