"""Run the fake vLLM with the old names of its options."""

from yrnode.compat.deprecated import names
from yrnode.fake_vllm import completions, leader


def run_fake_vllm(argv: list[str]) -> int:
    completions.STUCK_MARK = names.FAKE_VLLM_STUCK_MARK
    old = names.FAKE_VLLM_OPTION_PREFIX
    new = names.FAKE_VLLM[old]
    return leader.main([new + word.removeprefix(old) if word.startswith(old) else word for word in argv])
