"""The releases that `known_faults.py` refuses have these faults, and the others do not.

The methods of a worker run with mocks below them, because the lab replaces the device's worker.
test_failed_transfers.py shows that the labs on both sides of 0.34 transfer a sliding window.
"""

import __future__

import ast
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from tests.support.ascend import render
from tests.support.cluster_file import ClusterFile
from yrnode.programs.vllm.preflight.known_faults import ASYNCHRONOUS_PIPELINE, C8_CACHE, LAYERWISE_DATASYSTEM

pytestmark = [pytest.mark.ascend, pytest.mark.foreign]


def load_method(file, class_name, name, **scope):
    """Without its decorators, and without the imports of its module, which need a device."""
    (owner,) = (node for node in ast.parse(file.read_text()).body if getattr(node, "name", "") == class_name)
    (method,) = (node for node in owner.body if getattr(node, "name", "") == name)
    method.decorator_list = []
    exec(compile(ast.Module([method], []), file.name, "exec", __future__.annotations.compiler_flag), scope)
    return scope[name]


def create_part(*, has_store):
    """A part of a worker. vLLM counts the role `kv_both` as a producer."""
    part = MagicMock(is_kv_producer=has_store)
    part.vllm_config.kv_transfer_config = MagicMock() if has_store else None
    return part


@pytest.mark.parametrize("has_store", [False, True])
def test_a_store_ends_the_attention_of_a_c8_cache(lab, has_store):
    file = lab.site_packages / "vllm_ascend/attention/attention_v1.py"
    states = MagicMock()
    scope = {"AscendAttentionState": states, "_EXTRA_CTX": SimpleNamespace(capturing=False)}
    forward = load_method(file, "AscendC8AttentionBackendImpl", "forward", **scope)
    step = MagicMock(attn_state=states.DecodeOnly)
    output = forward(create_part(has_store=has_store), MagicMock(), MagicMock(), None, None, (), step, MagicMock())
    assert (output is None) is (has_store and C8_CACHE.is_in_release(lab.release))


@pytest.mark.releases("0.18.0", "0.23.0.post1")
@pytest.mark.parametrize("has_store", [False, True])
def test_a_store_keeps_the_sampled_tokens_from_the_earlier_stages(lab, has_store):
    """Later releases pass the tokens in another way, which only a rank with `kv_producer` skips."""
    file = lab.site_packages / "vllm_ascend/worker/model_runner_v1.py"
    stages = MagicMock(world_size=2, is_last_rank=False)
    sample_tokens = load_method(file, "NPUModelRunner", "sample_tokens", get_pp_group=lambda: stages)
    runner = create_part(has_store=has_store)
    runner.configure_mock(use_async_scheduling=True, execute_model_state=None, kv_connector_output=None)
    sample_tokens(runner, None)
    is_skipped = not runner._pp_receive_prev_sampled_token_ids_to_input_batch.called
    assert is_skipped is (has_store and ASYNCHRONOUS_PIPELINE.is_in_release(lab.release))


@pytest.mark.releases("0.35.0rc1")
@pytest.mark.timeout(600)
def test_the_store_rejects_the_datasystem_with_use_layerwise(lab, tmp_path):
    assert LAYERWISE_DATASYSTEM.is_in_release(lab.release)
    store = {"ascend_store": {"extra": {"use_layerwise": True}}}
    group = {"ranks": {"n0": 1}, "model": "/model", "kv_connector": store}
    file = ClusterFile(cluster="c", nodes={"n0": {"address": "10.0.0.1"}}, groups={"serve": group})
    (tmp_path / "cluster.yaml").write_text(str(file))
    (result,) = lab.probe([render(tmp_path / "cluster.yaml", tmp_path)], level=2)
    assert result["passed"] == 1
    assert "does not support layerwise" in result["error"]
