"""`bin.vllm` is separated from the arguments of vLLM, whatever it contains."""

import json

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from yrnode.programs.vllm.spec.lockstep import works_in_lockstep


@pytest.mark.parametrize(
    "program",
    [
        ["vllm"],
        ["conda", "run", "-n", "serve", "vllm"],
        ["serve"],
        ["wrap", "serve", "-x", "serve"],
    ],
)
def test_the_program_may_contain_the_word_serve(tmp_path, program):
    (tmp_path / "config.json").write_text('{"num_experts": 8}')
    text = CLUSTER.replace("[python, -m, x]", json.dumps(program))
    text = text.replace("model: m,", f"model: {tmp_path}, args: {{served-model-name: serve}},")
    rank = next(spec for spec in create_context(tmp_path, text).specs if spec.kind == "rank")
    assert rank.program == tuple(program)
    assert rank.arguments[:2] == ("serve", str(tmp_path))
    assert works_in_lockstep(rank.arguments)
