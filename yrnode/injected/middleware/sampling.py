"""Decide from vLLM's `SamplingParams` whether a stream can continue with its earlier tokens in the prompt."""

from __future__ import annotations

import functools
from typing import Any

RESUMABLE_FIELDS = frozenset(
    (
        # These do not depend on where the prompt ends.
        *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "logit_bias", "allowed_token_ids"),
        *("stop_token_ids", "ignore_eos", "skip_reading_prefix_cache", "skip_clone", "routed_experts_prompt_start"),
        # The API server applies these, and it gets the earlier tokens as output.
        *("stop", "include_stop_str_in_output", "output_text_buffer_length", "output_kind", "stream_interval"),
        *("detokenize", "skip_special_tokens", "spaces_between_special_tokens", "flat_logprobs"),
        # `replay.py` and `grammar.py` adjust these.
        *("max_tokens", "min_tokens", "structured_outputs"),
        # These start again, as the manual says.
        *("seed", "presence_penalty", "frequency_penalty", "thinking_token_budget", "repetition_detection"),
        *("watermarking", "extra_args"),
    )
)
"""The fields of `SamplingParams` that a resumable request may set.

A request that sets any other field, such as one of a later release, is not resumed.
"""


def can_resume(params: Any) -> bool:
    """Return whether all fields outside `RESUMABLE_FIELDS` have their defaults."""
    for name, default in _read_other_defaults(params.__class__).items():
        value = getattr(params, name)
        # An array cannot be compared with None by `!=`.
        if value is not None and (default is None or value != default):
            return False
    return True


@functools.cache
def _read_other_defaults(kind: Any) -> dict[str, Any]:
    """Return the defaults of the public fields outside `RESUMABLE_FIELDS`. vLLM derives the private fields."""
    defaults = kind()
    public = (name for name in kind.__struct_fields__ if not name.startswith("_"))
    return {name: getattr(defaults, name) for name in public if name not in RESUMABLE_FIELDS}
