"""Command lines of `vllm serve` with their flags. The Ascend lab shows that vLLM's parser reads them the same way."""

SPELLINGS = {
    "-tp 2 -pp=2 -dpl 1": {"tensor-parallel-size": 2, "pipeline-parallel-size": 2, "data-parallel-size-local": 1},
    "--tensor 2 --served a b": {"tensor-parallel-size": 2, "served-model-name": ["a", "b"]},
    "--max_num_seqs=4 --chat_template a_b": {"max-num-seqs": 4, "chat-template": "a_b"},
    "--seed -1 -ep": {"seed": -1, "enable-expert-parallel": True},
    "-tp 2 --tensor_parallel_size 4": {"tensor-parallel-size": 4},
    "--tokenizer=a=b --response-role=": {"tokenizer": "a=b", "response-role": ""},
    "--chat-template '--a_b c'": {"chat-template": "--a-b c"},
    "-O3": {"optimization-level": 3},
    "-O=2": {"optimization-level": 2},
    "-O 1": {"optimization-level": 1},
    "--additional_config.a_b.c=1 --additional-config.d_e -2": {"additional-config": {"a_b": {"c": 1}, "d_e": -2}},
    """-sc.method=mtp --speculative-config '{"model": "m"}'""": {"speculative-config": {"method": "mtp"}},
}
