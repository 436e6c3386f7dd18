"""The one warning for ranks that move KV blocks in a way that no test of the lab covers."""

import json
import re
from dataclasses import replace

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.support.pages import ROOT
from yrnode.config.load import load_cluster
from yrnode.programs.vllm.preflight import untested_connectors
from yrnode.programs.vllm.preflight.model_description import describe_served_model, is_pooling, read_model
from yrnode.programs.vllm.preflight.model_files import is_hybrid
from yrnode.programs.vllm.preflight.rank_setup import list_cluster_setups, read_rank_setup
from yrnode.programs.vllm.preflight.untested_connectors import warn_of_untested

PREFIX = "not tested, so responses may be wrong: "
DATASYSTEM = "the yuanrong store"
MOONCAKE_ON_0_17 = "the mooncake store on vllm-ascend 0.17.0"
RECOMPUTE = {"kv_load_failure_policy": "recompute"}
STORE = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "yuanrong"},
}
RECEIVER = {"kv_connector": "MooncakeConnectorV1", "kv_role": "kv_consumer"}
HYBRID = {"layer_types": ["linear_attention", "full_attention"]}
EMBEDDING = {"architectures": ["XLMRobertaModel"]}


def with_store(policy="fail", **extra):
    return {"kv_connector": {"ascend_store": {"extra": extra}, "extra": {"kv_load_failure_policy": policy}}}


def with_flag(config):
    return {"args": {"kv-transfer-config": config}}


def nest(*connectors):
    return {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": connectors}}


def find_warning(directory, text, release):
    """`check` reads the node's ranks, and `init` and `import` the file. Both must give the same warning."""
    context = create_context(directory, text)
    cluster = context.host.cluster
    setups = [replace(read_rank_setup(rank), release=release) for rank in context.select_specs("rank")]
    warning = warn_of_untested(cluster, setups)
    assert warning == warn_of_untested(cluster, list_cluster_setups(cluster, release))
    assert warning is None or (warning.severity, warning.blocks_start, bool(warning.advice)) == (
        "warning",
        False,
        True,
    )
    return warning


def check_replica(directory, group, model=None, release="0.23.0rc1", datasystem=""):
    (directory / "config.json").write_text(json.dumps(model or {}))
    keys = json.dumps({"model": str(directory), **group})[1:-1]
    text = CLUSTER.replace("model: m, kv_connector: {ascend_store: {}}", keys).replace("64MB", f"64MB{datasystem}")
    return find_warning(directory, text, release)


def get_subject(warning):
    return warning.message.removeprefix(PREFIX) if warning else ""


@pytest.mark.parametrize(
    ("group", "is_named"),
    [
        (with_store("recompute"), False),
        (with_store("recompute", load_async=True), False),
        (with_flag(nest(nest(STORE)) | RECOMPUTE), False),
        (with_flag(RECEIVER), False),
        (with_flag(json.dumps(RECEIVER | RECOMPUTE)), True),
        ({"args": {f"kv_transfer_config.{k}": v for k, v in (RECEIVER | RECOMPUTE).items()}}, True),
        (with_flag(nest(nest(RECEIVER)) | RECOMPUTE), True),
        (with_flag(nest(RECEIVER | RECOMPUTE)), False),
        (with_flag(RECEIVER | RECOMPUTE | {"kv_role": "kv_producer"}), False),
    ],
)
def test_recompute_is_named_only_for_a_transfer(tmp_path, group, is_named):
    warning = check_replica(tmp_path, group)
    assert bool(warning) == is_named
    if warning:
        assert "set kv_load_failure_policy: fail" in warning.advice
        assert (warning.name, warning.advises_against_cache) == ("connectors", False)


@pytest.mark.parametrize(
    ("group", "cure"),
    [
        (with_store(load_async=True), "remove load_async"),
        (with_store(use_layerwise=True), "remove use_layerwise"),
    ],
)
def test_unsafe_settings_are_also_named_with_another_store(tmp_path, group, cure):
    group["kv_connector"]["ascend_store"]["backend"] = "memcache"
    assert check_replica(tmp_path, group).advice.startswith(f"{cure}; ")


@pytest.mark.parametrize("has_config", [False, True])
def test_a_model_that_cannot_be_read_is_not_called_tested(tmp_path, monkeypatch, has_config):
    monkeypatch.setattr(untested_connectors, "read_release", lambda _: "0.23.0")
    if has_config:
        (tmp_path / "config.json").write_text(json.dumps({"model_type": "qwen3"}))
    context = create_context(tmp_path, CLUSTER.replace("model: m,", f"model: {tmp_path},"))
    (finding,) = untested_connectors.check_connectors(context)
    assert ("only in tested ways" in finding.message) is has_config


def test_the_config_file_counts_unless_a_flag_overrides_it(tmp_path):
    file = tmp_path / "vllm.yaml"
    file.write_text(json.dumps({"kv_transfer_config": RECEIVER | RECOMPUTE}))
    group = {"args": {"config": str(file)}}
    assert "recompute" in check_replica(tmp_path, group).message
    assert check_replica(tmp_path, group | with_store()) is None


@pytest.mark.parametrize(
    ("group", "model", "release", "subject", "advises_against_cache"),
    [
        (with_store(), {}, "0.22.1rc1", f"{DATASYSTEM} on vllm-ascend 0.22.1rc1", True),
        (with_store(), {}, "1.0.0", f"{DATASYSTEM} on vllm-ascend 1.0.0", False),
        (with_store(use_layerwise=True), {}, "0.23.0", f"{DATASYSTEM} with use_layerwise", False),
        (with_store(), HYBRID, "0.36.0", f"{DATASYSTEM} on vllm-ascend 0.36.0", False),
        (with_store(), EMBEDDING, "0.35.0rc1", f"{DATASYSTEM} with a pooling model (embedding, reranking)", True),
        (
            with_store() | {"args": {"pipeline-parallel-size": 2}},
            *({}, "0.23.0", f"{DATASYSTEM} with pipeline parallelism", True),
        ),
        (
            {"kv_connector": {"ascend_store": {"backend": "memcache"}}},
            {},
            "",
            "the memcache store",
            True,
        ),
        (with_flag(STORE | {"kv_connector_extra_config": {}}), {}, "0.17.0", MOONCAKE_ON_0_17, True),
        (with_flag(STORE | {"kv_connector": "UCMConnector"}), {}, "0.23.0", "UCMConnector", False),
        (with_flag({"kv_connector": "Own", "kv_role": "kv_consumer"}), {}, "", "Own", False),
    ],
)
def test_what_is_not_tested(tmp_path, group, model, release, subject, advises_against_cache):
    warning = check_replica(tmp_path, group, model, release)
    assert (get_subject(warning), warning.advises_against_cache) == (subject, advises_against_cache)


@pytest.mark.parametrize("release", ["0.23.0.post1", "0.35.0rc1"])
def test_asynchronous_loads_and_a_hybrid_model_are_not_tested_together(tmp_path, release):
    warning = check_replica(tmp_path, with_store(load_async=True), HYBRID, release)
    assert (warning.advice, warning.advises_against_cache) == ("remove load_async", False)


@pytest.mark.parametrize(
    ("group", "model", "release"),
    [
        *((with_store(), {}, release) for release in ("0.23.0", "0.26.0rc1", "0.35.1", "", "0.1.dev1+g1234567")),
        *((with_store(load_async=True), {}, release) for release in ("0.23.0.post1", "0.28.0", "0.34.0")),
        (with_store() | {"args": {"disable_hybrid_kv_cache_manager": True}}, HYBRID, "0.23.0"),
        ({}, HYBRID, "0.18.0"),
        (with_store(), HYBRID, "0.35.0rc1"),
        (with_flag(STORE | {"kv_connector_extra_config": {}}), HYBRID, "0.35.0"),
        ({"args": {"pipeline-parallel-size": 2}}, EMBEDDING, "0.23.0"),
    ],
)
def test_what_needs_no_warning(tmp_path, group, model, release):
    assert check_replica(tmp_path, group, model, release) is None


@pytest.mark.parametrize("is_async", [False, True])
def test_neither_a_list_of_plugins_nor_the_breaker_matters(tmp_path, is_async):
    group = with_store(load_async=is_async) | {"env": {"VLLM_PLUGINS": "ascend"}}
    assert check_replica(tmp_path, group, datasystem=", breaker: {enabled: false}") is None


def check_stages(directory, connectors, router="kind: relay", release="0.23.0", **keys):
    groups = {
        name: {"ranks": {"n0": 1}, "model": "m", "port": 7000 + n, "rpc_port": 7100 + n, "devices": {"n0": [n]}}
        | {
            "role": role,
            "kv_connector": connectors | {"mooncake": connectors["mooncake"] | {"kv_port": 40000 + 100 * n}},
        }
        | keys
        for n, (name, role) in enumerate({"p": "producer", "d": "consumer"}.items())
    }
    text = re.sub("(?m)^groups: .*", f"groups: {json.dumps(groups)}", CLUSTER)
    return find_warning(directory, f"{text}router: {{node: n0, prefill: p, decode: d, {router}}}", release)


V1 = {"mooncake": {"connector": "MooncakeConnectorV1"}}
PROXY = "kind: ascend-proxy, script: /proxy.py"


@pytest.mark.parametrize(
    ("connectors", "changes", "subject"),
    [
        (V1, {}, ""),
        (V1, {"release": "0.18.0"}, ""),
        (V1, {"router": f"{PROXY}, relay: true"}, ""),
        (V1 | {"ascend_store": {}}, {}, ""),
        (V1, {"env": {"VLLM_PLUGINS": "ascend"}}, ""),
        (V1, {"release": "0.34.0"}, ""),
        (V1, {"release": "0.17.0"}, "MooncakeConnectorV1 on vllm-ascend 0.17.0"),
        (V1 | {"extra": RECOMPUTE}, {}, "MooncakeConnectorV1 with kv_load_failure_policy: recompute (group d)"),
        (V1 | {"ascend_store": {"backend": "mooncake"}}, {}, ""),
        (V1 | {"ascend_store": {"backend": "memcache"}}, {}, "the memcache store (group p)"),
        (
            V1 | {"ascend_store": {"extra": {"load_async": True}}},
            *({}, f"{DATASYSTEM} with load_async in prefill or decode (group p)"),
        ),
    ],
)
def test_prefill_and_decode(tmp_path, connectors, changes, subject):
    assert get_subject(check_stages(tmp_path, connectors, **changes)) == subject


@pytest.mark.parametrize("file", sorted(ROOT.glob("config/*.yaml")), ids=lambda file: file.stem)
def test_the_examples_are_tested_on_their_newest_release(file):
    cluster = load_cluster(file)
    releases = re.findall(r"\d+\.\d+\.\d+", re.search("# For vllm-ascend .*", file.read_text())[0])
    assert warn_of_untested(cluster, list_cluster_setups(cluster, max(releases))) is None


def test_groups_are_named_only_if_they_differ(tmp_path):
    def check_groups(*backends):
        groups = {
            f"g{n}": {
                "ranks": {"n0": 1},
                "model": "m",
                "port": 7000 + n,
                "rpc_port": 7100 + n,
                "devices": {"n0": [n]},
            }
            | {"kv_connector": {"ascend_store": {"backend": backend}}}
            for n, backend in enumerate(backends)
        }
        text = re.sub("(?m)^groups: .*", f"groups: {json.dumps(groups)}", CLUSTER)
        return get_subject(find_warning(tmp_path, text, "0.23.0"))

    assert check_groups("memcache", "memcache") == "the memcache store"
    assert check_groups("memcache", "yuanrong", "mooncake", "memcache") == "the memcache store (groups g0, g3)"


@pytest.mark.parametrize(
    ("architecture", "flags", "expected"),
    [
        ("Qwen3ForCausalLM", {}, False),
        ("Qwen3ForCausalLM", {"runner": "pooling"}, True),
        ("Qwen3ForCausalLM", {"convert": "embed"}, True),
        ("Qwen3ForCausalLM", {"convert": "none", "runner": "auto"}, False),
        ("Qwen3ForCausalLM", {"hf-overrides": {"architectures": ["Qwen3ForSequenceClassification"]}}, True),
        *((name, {}, True) for name in ("BertModel", "Qwen2ForRewardModel", "JinaVLForRanking", "BertForMaskedLM")),
        *((name, {}, False) for name in ("ChatGLMModel", "InternVLChatModel", "GPT2LMHeadModel", "UltravoxModel")),
        ("HF_ColBERT", {}, True),
        ("Qwen2_5OmniModel", {}, False),
        ("Qwen3Model", {"runner": "generate"}, False),
    ],
)
def test_which_models_are_pooling(tmp_path, architecture, flags, expected):
    (tmp_path / "config.json").write_text(json.dumps({"architectures": [architecture]}))
    assert is_pooling(describe_served_model(str(tmp_path), flags, read_model), flags) == expected


def test_an_embedding_model_may_have_the_architecture_of_one_that_generates(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"architectures": ["Qwen3ForCausalLM"]}))
    (tmp_path / "blob").write_text(
        json.dumps([{"path": "1_Pooling", "type": "sentence_transformers.models.Pooling"}])
    )
    (tmp_path / "modules.json").symlink_to("blob")
    assert is_pooling(read_model(str(tmp_path)), {})


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"text_config": HYBRID}, True),
        ({"thinker_config": {"text_config": HYBRID}}, True),
        ({"layer_types": ["sliding_attention", "full_attention"]}, True),
        ({"linear_conv_kernel_dim": 4}, True),
        ({"compress_ratios": [4, 128]}, True),
        ({"model_type": "gemma3_text"}, True),
        ({"text_config": {"model_type": "llama4_text", "attention_chunk_size": 8192}}, True),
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
