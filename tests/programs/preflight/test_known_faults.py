"""Combinations that are wrong without any fault are refused, unless the cluster file has served with them."""

import json
from dataclasses import replace
from functools import partial

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_start_faults, write_files
from yrnode.programs.host_checks import evaluate_start, find_revision_problem
from yrnode.programs.vllm.preflight import known_faults
from yrnode.programs.vllm.preflight.known_faults import (
    ASYNCHRONOUS_PIPELINE,
    C8_CACHE,
    LAYERWISE_DATASYSTEM,
    LAYERWISE_RECURRENT_STATE,
    SLIDING_WINDOW,
)


def with_config(**config):
    return {"config.json": json.dumps(config)}


CONFIG = json.dumps({"model_type": "qwen3"})
HYBRID = with_config(layer_types=["sliding_attention", "full_attention"], sliding_window=1024)
RECURRENT = with_config(text_config={"layer_types": ["linear_attention", "full_attention"]})
C8_DESCRIPTION = {"kv_cache_type": "C8", "model.layers.0.self_attn.k_proj.kv_cache_scale": "C8"}
C8 = {"config.json": CONFIG, "model.safetensors": "1", "quant_model_description.json": json.dumps(C8_DESCRIPTION)}
LATENT_C8 = {"quant_model_description.json": json.dumps({"kv_cache_type": "C8"})}
STORE = {"kv_connector": {"ascend_store": {}}}
PIPELINE = {"pipeline-parallel-size": 2}


def with_connector(name, role, **flags):
    return {"args": {"kv-transfer-config": {"kv_connector": name, "kv_role": role}, **flags}}


def with_layerwise(backend):
    return {"kv_connector": {"ascend_store": {"backend": backend, "extra": {"use_layerwise": True}}}}


with_decode = partial(with_connector, "MooncakeConnectorV1", "kv_consumer")
DECODE = with_decode()


@pytest.fixture
def create_node(tmp_path, monkeypatch):
    def create(group, files, release, more=""):
        write_files(tmp_path / "model", {"config.json": CONFIG, "model.safetensors": "1", **files})
        monkeypatch.setattr(known_faults, "read_release", lambda _: release)
        keys = json.dumps({"model": str(tmp_path / "model"), **group})[1:-1]
        return create_context(tmp_path, CLUSTER.replace("model: m, kv_connector: {ascend_store: {}}", keys) + more)

    return create


@pytest.mark.parametrize(
    ("group", "files", "release", "fault"),
    [
        *((DECODE, HYBRID, release, None) for release in ("0.23.0", "0.26.0rc1", "0.32.0rc1", "0.35.0rc1")),
        *((DECODE, HYBRID, release, SLIDING_WINDOW) for release in ("0.34.0rc1", "0.34.0", "0.34.1.post1")),
        (DECODE, with_config(compress_ratios=[4, 0], sliding_window=128), "0.34.0", SLIDING_WINDOW),
        (DECODE, with_config(text_config={"sliding_window": 4096}), "0.34.0", SLIDING_WINDOW),
        (with_decode(**{"max-model-len": "auto"}), HYBRID, "0.34.0", SLIDING_WINDOW),
        (with_decode(**{"max-model-len": "32K"}), HYBRID, "0.34.0", SLIDING_WINDOW),
        (with_decode(**{"max-model-len": 1024}), HYBRID, "0.34.0", None),
        (with_decode(**{"disable-hybrid-kv-cache-manager": True}), HYBRID, "0.34.0", None),
        (with_decode(**{"disable-sliding-window": True}), with_config(sliding_window=4096), "0.34.0", None),
        (DECODE, with_config(sliding_window=4096, use_sliding_window=False), "0.34.0", None),
        (DECODE, with_config(sliding_window=4096, layer_types=["full_attention"]), "0.34.0", None),
        (DECODE, with_config(sliding_window=262144, max_position_embeddings=131072), "0.34.0", None),
        (DECODE, with_config(sliding_window=None), "0.34.0", None),
        (DECODE, RECURRENT, "0.34.0", None),
        (with_connector("MooncakeHybridConnector", "kv_consumer"), HYBRID, "0.34.0", None),
        (DECODE, {}, "0.26.0rc1", None),
        (with_connector("MooncakeHybridConnector", "kv_consumer"), HYBRID, "0.26.0rc1", None),
        (STORE | {"args": PIPELINE}, {}, "0.23.0.post1", ASYNCHRONOUS_PIPELINE),
        (with_connector("UCMConnector", "kv_both", **PIPELINE), {}, "0.23.0", ASYNCHRONOUS_PIPELINE),
        *((STORE | {"args": PIPELINE}, {}, release, None) for release in ("0.18.0", "0.26.0rc1")),
        (STORE | {"args": PIPELINE | {"no-async-scheduling": True}}, {}, "0.23.0", None),
        (STORE | {"args": PIPELINE | {"distributed-executor-backend": "ray"}}, {}, "0.23.0", None),
        (STORE | {"args": PIPELINE | {"speculative-config": {"method": "ngram"}}}, {}, "0.23.0", None),
        (STORE | {"args": PIPELINE | {"runner": "pooling"}}, {}, "0.23.0", None),
        (with_connector("MooncakeConnectorV1", "kv_producer", **PIPELINE), {}, "0.23.0", None),
        ({"args": PIPELINE}, {}, "0.23.0", None),
        *((STORE, C8, release, C8_CACHE) for release in ("0.19.1rc1", "0.28.0.rc1", "0.34.0", "0.35.0rc1")),
        *((STORE, C8, release, None) for release in ("0.18.0", "1.0.0")),
        (STORE, LATENT_C8, "0.35.0rc1", None),
        (with_connector("MooncakeLayerwiseConnector", "kv_producer"), C8, "0.35.0rc1", None),
        ({}, C8, "0.35.0rc1", None),
        (STORE, {}, "0.18.0", None),
        (with_layerwise("yuanrong"), {}, "0.35.0rc1", LAYERWISE_DATASYSTEM),
        (with_layerwise("yuanrong"), {}, "0.34.0", LAYERWISE_DATASYSTEM),
        (with_layerwise("yuanrong"), {}, "0.23.0", None),
        *((with_layerwise("mooncake"), RECURRENT, each, LAYERWISE_RECURRENT_STATE) for each in ("0.30.0", "0.34.0")),
        (with_layerwise("mooncake"), with_config(mamba_d_state=16), "0.35.0rc2", LAYERWISE_RECURRENT_STATE),
        (with_layerwise("mooncake"), RECURRENT, "0.36.0rc1", None),
        (with_layerwise("mooncake"), HYBRID, "0.34.0", None),
        (with_layerwise("memcache"), RECURRENT, "0.34.0", None),
        (with_layerwise("memcache"), {}, "0.35.0rc1", None),
    ],
)
def test_what_is_refused(create_node, group, files, release, fault):
    found = known_faults.check_known_faults(create_node(group, files, release))
    expected = [(True, "serve", fault.cure)] if fault else []
    assert [(finding.blocks_start, finding.refused_target, finding.advice) for finding in found] == expected


def test_an_unknown_release_only_gets_a_warning(create_node):
    (finding,) = known_faults.check_known_faults(create_node(STORE, C8, ""))
    assert (finding.severity, finding.refused_target) == ("warning", "")
    assert "on vllm-ascend 0.19 to 0.36" in finding.message


def test_a_refusal_stops_a_start_and_a_revision_but_never_explains_a_failure(create_node):
    # The temporary directory is too long for sockets.
    create = partial(create_node, with_connector("OffloadingConnector", "kv_both"), C8, "0.26.0rc1")
    context = create("warn_only: [directories, ports, programs]")
    (reason,), _ = evaluate_start(context.host, context.specs)
    assert C8_CACHE.cure in reason
    assert find_revision_problem(context, context, ()) == reason
    assert not [line for line in list_start_faults(context) if C8_CACHE.effect in line]
    served = replace(context, has_served=lambda target: target == "serve")
    for allowed in (served, create("warn_only: [directories, ports, programs, known faults]")):
        reasons, warnings = evaluate_start(allowed.host, allowed.specs, has_served=allowed.has_served)
        assert (reasons, find_revision_problem(allowed, None, ())) == ([], "")
        assert [line for line in warnings if C8_CACHE.effect in line]
