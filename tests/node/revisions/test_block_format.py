"""Which changes of the cluster file empty the cache, and which keep it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.config.diff import diff_clusters
from yrnode.config.group import AscendStore, KvConnector
from yrnode.config.load import load_cluster
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected
from yrnode.model.revision import RolloutRequest, RolloutState
from yrnode.node.operator.operator_requests import apply_request
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.rollout_plan import plan_rollout
from yrnode.policy.revisions.start_request import create_start_rollout
from yrnode.programs.vllm.spec.block_format import compute_block_format

OPERATOR = Cause(Reason.OPERATOR, "requested")
STORE = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
EXTRA = "kv_connector.ascend_store.extra"
PAIR = {
    "router": None,
    "groups.blue.role": "producer",
    "groups.blue.peer": "green",
    "groups.blue.tensor_parallel": 8,
    "groups.green.role": "consumer",
    "groups.green.peer": "blue",
    "groups.green.tensor_parallel": 4,
}


def in_blue(edits):
    return {f"groups.blue.{key}": value for key, value in edits.items()}


def with_own_store(**extra):
    store = STORE | {"kv_connector_extra_config": extra}
    config = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [store]}}
    return {"kv_connector": {}, "args.kv-transfer-config": config}


def with_flags(flags):
    """For names with dots."""
    return {"args": {"served-model-name": "m", **flags}}


def find_reason(edits: Edits, both: Edits, target="blue"):
    return plan_rollout(target, TwoRevisions(edits, both).create_snapshot()).joined.get("cache", "")


@pytest.mark.parametrize(
    ("old", "new", "setting"),
    [
        ({}, {"tensor_parallel": 2}, "tensor_parallel"),
        ({}, {"model": "other/m"}, "model"),
        ({}, {"args.pipeline_parallel_size": 2}, "pipeline-parallel-size"),
        ({"args.block-size": 64}, {"args.block-size": False}, "block-size"),
        ({"args.revision": "v1"}, {"args.revision": "v2", "args.max-num-seqs": 4}, "revision"),
        ({}, {"args.hf-overrides": {"rope_theta": 1}}, "hf-overrides.rope_theta"),
        ({}, with_flags({"hf_overrides.rope_theta": 1}), "hf-overrides.rope_theta"),
        ({}, {"args.flag-of-a-later-release": True}, "flag-of-a-later-release"),
        ({}, {"args.no-disable-sliding-window": True}, "no-disable-sliding-window"),
        ({}, {"args.block": 64}, "block"),
        ({}, {"args.allowed-media-domains": ["a", "-dcp", "2"]}, "decode-context-parallel-size"),
        ({}, {"args.allowed-media-domains": ["a", "--block_size=64"]}, "block-size"),
        ({"args.lora-modules": ["a=/1", "b=/2"]}, {"args.lora-modules": ["a=/1", "b=/3"]}, "lora-modules"),
        ({}, {"nodes.b.args.dtype": "float16"}, "dtype"),
        ({}, {"args.additional-config": '{"enable_kv_nz": true}'}, "additional-config.enable_kv_nz"),
        ({}, {"args.additional-config": {"later": 1, "refresh": True}}, "additional-config.later"),
        ({}, {"args.additional-config": "{no JSON"}, "additional-config"),
        (
            {"args.additional-config": {"enable_kv_nz": True}},
            with_flags({"additional-config": {"enable_kv_nz": True}, "additional-config.refresh": "true"}),
            "additional-config.enable_kv_nz",
        ),
        ({}, {"args.speculative-config": {"method": "mtp"}}, "speculative-config.method"),
        ({}, {f"{EXTRA}.use_layerwise": True}, "ascend_store.use_layerwise"),
        (with_own_store(), with_own_store(prefill_pp_size=2), "ascend_store.prefill_pp_size"),
        (
            {"kv_connector": {}, **with_flags({"kv-transfer.kv_connector": "MooncakeConnectorStoreV1"})},
            {"tensor_parallel": 2},
            "tensor_parallel",
        ),
        ({"kv_connector": {}, "args.config": "/a.yaml"}, {"args.config": "/b.yaml"}, "config"),
        ({}, {"env.PYTHONHASHSEED": 1}, "PYTHONHASHSEED"),
        ({}, {"unset": ["PYTHONHASHSEED"]}, "PYTHONHASHSEED"),
        ({}, {"nodes.b.env.VLLM_ASCEND_LATER": 1}, "VLLM_ASCEND_LATER"),
        ({"env": {"A": "1,1", "VLLM_PP_LAYER_PARTITION": "${A}"}}, {"env.A": "2,0"}, "VLLM_PP_LAYER_PARTITION"),
    ],
)
def test_a_harmful_change_empties_the_cache(old, new, setting):
    reason = find_reason(in_blue(new), in_blue(old))
    assert reason == f"the cached blocks are not valid after blue changes {setting}"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {"args.max_num_seqs": 4, "args.max-model-len": 4096, "args.gpu-memory-utilization": 0.5}),
        ({}, {"args.tool-call-parser": "glm47", "args.no-enable-log-requests": True, "args.seed": -1}),
        ({}, {"args.chat-template": "- {{ messages }}"}),
        ({"args.dtype": "float16"}, {"ranks": {"b": 3}, "port": 7000, "mode": "headless"}),
        ({}, {"standby": True, "role": "producer"}),
        ({}, {"nodes.b.args.max-num-seqs": 4}),
        ({}, {"args.tensor-parallel-size": 1, "args.dtype": "auto", "args.pipeline-parallel-size": 1}),
        ({}, {"args.compilation-config": {"cudagraph_mode": "FULL_DECODE_ONLY"}}),
        ({}, with_flags({"additional-config.eplb_config.dynamic_eplb": "true"})),
        ({"args.hf-overrides": {"a": 1, "b": {"c": 2, "d": 3}}}, {"args.hf-overrides": '{"b":{"d":3,"c":2},"a":1}'}),
        ({"args.hf-overrides": {"b": {"c": 2}}}, with_flags({"hf-overrides.b.c": 2})),
        ({"args.speculative-config": {"method": "mtp"}}, {"args.speculative-config.enforce_eager": True}),
        ({}, {f"{EXTRA}.load_async": True}),
        ({}, with_own_store(backend="yuanrong", lookup_rpc_port="7")),
        ({}, {"env.VLLM_LOGGING_LEVEL": "DEBUG", "env.VLLM_ASCEND_ENABLE_MLAPO": 1, "env.PYTHONHASHSEED": 0}),
        ({"kv_connector": {}}, {"tensor_parallel": 2}),
    ],
)
def test_a_harmless_change_keeps_the_cache_and_the_other_replica(old, new):
    node = TwoRevisions(in_blue(new), in_blue(old))
    plan = request_rollout(node.state, RolloutStep("blue", drain_s=0.0), OPERATOR, 1.0)
    assert (plan["joined"], plan["substitutes"]) == ({}, ["green"])
    assert node.decide_revisions() == {"blue": 2}


@pytest.mark.parametrize("file", sorted(Path(__file__).parents[3].glob("config/*.yaml")), ids=lambda file: file.name)
def test_only_settings_that_change_the_blocks_are_harmful_in_the_examples(file):
    cluster = load_cluster(file)
    harmful = {"model", "tensor_parallel", "quantization", "PYTHONHASHSEED", "ascend_store.backend"}
    harmful |= {"speculative-config.method", "speculative-config.num_speculative_tokens"}
    if file.name.startswith("glm52-"):
        # Context parallelism divides the blocks among the NPUs, and C8 quantizes them.
        harmful |= {"decode-context-parallel-size", "cp-kv-cache-interleave-size"}
        harmful |= {f"additional-config.enable_{key}" for key in ("dsa_cp", "sparse_sfa_c8", "sparse_li_c8")}
    assert {name for group in cluster.groups.values() for name in compute_block_format(cluster, group)} <= harmful


@pytest.mark.parametrize(
    ("flag", "is_harmful"),
    [("disable-prefix-caching", False), ("enable-uvicorn-access-log", False), ("enable-sliding-window", True)],
)
def test_the_opposite_of_a_flag_is_as_harmful_as_the_flag(flag, is_harmful):
    node = TwoRevisions({f"groups.blue.args.{flag}": True})
    old, new = (compute_block_format(loaded.cluster, loaded.cluster.groups["blue"]) for loaded in node.loaded)
    assert (old != new) == is_harmful


@pytest.mark.parametrize(
    ("role", "extra", "has_blocks"),
    [
        ("consumer", {}, False),
        ("consumer", {"enable_lookup": True}, True),
        ("consumer", {"save_decode_cache": True}, True),
        ("producer", {"enable_lookup": False}, True),
    ],
)
def test_a_group_has_a_format_if_it_reads_or_writes(role, extra, has_blocks):
    cluster = TwoRevisions({}).loaded[0].cluster
    store = KvConnector(ascend_store=AscendStore(extra=extra))
    group = cluster.groups["blue"].model_copy(update={"role": role, "kv_connector": store})
    assert bool(compute_block_format(cluster, group)) == has_blocks


def test_apply_names_the_setting_that_empties_the_cache():
    node = TwoRevisions({"env.PYTHONHASHSEED": 1, "groups.green.args.max-num-seqs": 4})
    changes = diff_clusters(*(loaded.cluster for loaded in node.loaded))
    effects = {change.key: effect for change, effect in describe_effects(changes, node.old, node.create_snapshot())}
    assert "the change of PYTHONHASHSEED empties the cache" in effects["env.PYTHONHASHSEED"]


def test_the_first_user_of_the_cache_gets_an_empty_one():
    store, nowhere = in_blue({"kv_connector.ascend_store": {}}), in_blue({"kv_connector": {}})
    assert not find_reason(store, nowhere)
    assert "its use of the cache" in find_reason(store, nowhere | {"groups.green.kv_connector": {}})


@pytest.mark.parametrize(
    ("key", "is_emptied"), [("load_async", 0), ("consumer_is_to_put", 1), ("consumer_is_to_load", 1)]
)
def test_a_decode_group_matters_only_if_it_reads_or_writes_blocks(key, is_emptied):
    both = PAIR | {f"groups.green.{EXTRA}.{key}": True}
    assert bool(find_reason({"groups.green.tensor_parallel": 2}, both, "green")) == is_emptied


@pytest.mark.parametrize(
    "both",
    [
        {"groups.green.args.max-num-seqs": 4, "groups.green.port": 7000},
        PAIR,
        PAIR | {f"groups.green.{EXTRA}.consumer_is_to_load": True},
    ],
)
def test_a_start_keeps_the_cache_that_was_emptied_for_the_other_group(both):
    node = TwoRevisions({"groups.blue.args.revision": "v2", "groups.green.args.revision": "v2"}, both)
    node.run({"blue": RolloutState(node.new, 1, node.old)})
    apply_request(node.state, "stop", "green", OPERATOR)
    request = create_start_rollout("green", node.create_snapshot())
    assert (request.revision, request.joined_groups) == (node.new, ())


@pytest.mark.parametrize(("flag", "must_wait"), [("block-size", True), ("max-num-seqs", False)])
def test_an_unchanged_group_waits_at_its_start_for_one_with_other_blocks(flag, must_wait):
    node = TwoRevisions({f"groups.blue.args.{flag}": 64, f"groups.green.args.{flag}": 64})
    node.run({"green": RolloutState(node.new, 1, node.old)})
    apply_request(node.state, "stop", "green", OPERATOR)
    request = create_start_rollout("green", node.create_snapshot())
    assert request == (RolloutRequest(node.new, 2, is_start=True) if must_wait else None)


def test_a_group_of_another_model_does_not_show_that_the_cache_was_emptied():
    both = {"router": None, "groups.green.model": "n", "groups.green.tensor_parallel": 2}
    node = TwoRevisions(in_blue({"tensor_parallel": 2}), both)
    apply_request(node.state, "stop", "blue", OPERATOR)
    with pytest.raises(RequestRejected, match="the change of tensor_parallel needs an empty cache, so green must"):
        apply_request(node.state, "start", "blue", OPERATOR)


def test_a_harmful_change_that_an_earlier_release_has_rolled_out_restarts_nothing():
    node = TwoRevisions(in_blue({"args.block-size": 64}))
    node.run({"blue": RolloutState(node.new, 1, node.old, has_served=True)})
    assert not node.decide_revisions()
