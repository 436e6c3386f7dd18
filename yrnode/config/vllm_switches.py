"""The kinds of flags of `vllm serve`, as far as the meaning of a cluster file depends on them.

An addition would change that meaning. For later flags, `yrnode check` asks the installed vLLM (`vllm_config.py`).
"""


def _list_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


ON_BY_DEFAULT = _list_names(
    """async-scheduling disable-cascade-attn disable-hybrid-kv-cache-manager disable-nccl-for-dp-synchronization
    enable-chunked-prefill enable-flash-late-interaction enable-flashinfer-autotune enable-log-deltas
    enable-prefix-caching scheduler-reserve-full-isl use-tqdm-on-load"""
)
"""Only `--no-…` switches these off. Some have the default None, with which vLLM may choose to switch them on."""
WITH_SEVERAL_VALUES = _list_names(
    """allowed-media-domains api-key cpu-offload-params cudagraph-capture-sizes ignore-patterns
    kv-cache-dtype-skip-layers logits-processors lora-modules lora-target-modules offload-params served-model-name
    numa-bind-nodes"""
)
"""Except for those whose single values may contain commas."""
_SWITCH_PREFIXES = ("enable-", "disable-", "no-", "use-", "skip-", "trust-")
_OTHER_SWITCHES = _list_names(
    """aggregate-engine-logging allow-credentials allow-deprecated-quantization calculate-kv-scales cudagraph-metrics
    data-parallel-external-lb data-parallel-hybrid-lb data-parallel-multi-port-external-lb enforce-eager
    exclude-tools-when-tool-choice-none fail-on-environ-validation fully-sharded-loras grpc headless
    interleave-mm-strings jit-monitor-verbose kv-cache-metrics kv-sharing-fast-prefill language-model-only
    log-error-stack mm-encoder-only numa-bind ray-workers-use-nsight return-tokens-as-token-ids specialize-active-lora
    tokens-only"""
)


def is_switch(flag: str) -> bool:
    """Whether the flag takes no value. Its name has dashes, not underscores."""
    if "." in flag or flag == "disable-access-log-for-endpoints":
        return False
    return flag.startswith(_SWITCH_PREFIXES) or flag in ON_BY_DEFAULT or flag in _OTHER_SWITCHES
