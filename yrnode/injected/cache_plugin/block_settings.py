"""Which settings of vLLM and vllm-ascend can make the blocks in the external cache wrong.

In vllm-ascend, the key of a block has the last part of the model's path, the parallel ranks, and a hash of its token
IDs, LoRA name and media. Its value is the raw memory of all layers. So a setting is harmful if it changes the keys,
the layout of that memory, or by more than rounding the numbers in it.

An unknown setting counts as harmful, so one of a later release costs at most the content of the cache.
The engine applies these lists to its own configuration, and the daemon to the cluster file.
"""

from __future__ import annotations


def _list_names(*texts: str, prefix: str = "") -> frozenset[str]:
    return frozenset(prefix + name for text in texts for name in text.split())


HARMLESS_FLAGS = _list_names(
    # The server.
    """help headless api-server-count grpc host port uds root-path middleware api-key allow-credentials
    allowed-origins allowed-methods allowed-headers ssl-keyfile ssl-certfile ssl-ca-certs ssl-cert-reqs ssl-ciphers
    enable-ssl-refresh enable-request-id-headers disable-fastapi-docs enable-offline-docs h11-max-header-count
    h11-max-incomplete-event-size served-model-name shutdown-timeout fail-on-environ-validation
    disable-frontend-multiprocessing enable-tokenizer-info-endpoint enable-server-load-tracking
    sse-keep-alive-interval""",
    # From a request to token IDs, which are in the hash.
    """tokenizer tokenizer-mode tokenizer-revision skip-tokenizer-init tokens-only chat-template
    chat-template-content-format trust-request-chat-template default-chat-template-kwargs renderer-num-workers
    exclude-tools-when-tool-choice-none enable-prompt-embeds enable-mm-embeds interleave-mm-strings
    allowed-local-media-path allowed-media-domains limit-mm-per-prompt language-model-only""",
    # From the last layer to the response.
    """seed generation-config override-generation-config logits-processors max-logprobs logprobs-mode use-fp64-gumbel
    structured-outputs-config pooler-config enable-flash-late-interaction response-role return-tokens-as-token-ids
    enable-auto-tool-choice tool-call-parser tool-parser-plugin tool-server reasoning-parser reasoning-parser-plugin
    reasoning-config enable-prompt-tokens-details enable-force-include-usage enable-return-routed-experts
    fingerprint-mode fingerprint-value stream-interval""",
    # Logs, metrics and profiles.
    """log-config-file max-log-len enable-log-requests enable-log-outputs enable-log-deltas log-error-stack
    uvicorn-log-level disable-uvicorn-access-log disable-access-log-for-endpoints disable-log-stats
    aggregate-engine-logging enable-logging-iteration-details enable-per-request-metrics enable-mfu-metrics
    show-hidden-metrics-for-version kv-cache-metrics kv-cache-metrics-sample cudagraph-metrics kv-events-config
    otlp-traces-endpoint collect-detailed-traces enable-layerwise-nvtx-tracing profiler-config ray-workers-use-nsight
    jit-monitor-mode jit-monitor-verbose use-tqdm-on-load log-level logging-config""",
    # The scheduler.
    """max-model-len max-num-seqs max-num-batched-tokens max-num-scheduled-tokens max-num-partial-prefills
    max-long-partial-prefills long-prefill-token-threshold scheduling-policy scheduler-cls scheduler-reserve-full-isl
    watermark prefill-schedule-interval async-scheduling enable-chunked-prefill disable-chunked-mm-input
    enable-prefix-caching max-num-active-seqs max-num-queued-reqs max-num-queued-tokens async-scheduling-depth""",
    # Amounts and places of memory.
    """gpu-memory-utilization kv-cache-memory-bytes num-gpu-blocks-override kv-offloading-size kv-offloading-backend
    offload-backend cpu-offload-gb cpu-offload-params offload-group-size offload-num-in-group offload-prefetch-step
    offload-params enable-sleep-mode enable-cumem-allocator mm-processor-cache-gb mm-processor-cache-type
    mm-shm-cache-max-object-size-mb mm-tensor-ipc mm-ipc-gpu-memory-gb skip-mm-profiling ec-transfer-config
    enable-lora max-loras max-lora-rank max-cpu-loras fully-sharded-loras specialize-active-lora
    enable-mixed-moe-lora-format enable-moe-shared-loras device-memory-utilization""",
    # How the same weights are read.
    """trust-remote-code hf-token download-dir allow-deprecated-quantization safetensors-load-strategy
    safetensors-prefetch-num-threads safetensors-prefetch-block-size pt-load-map-location
    max-parallel-loading-workers enable-ep-weight-filter""",
    # Processes, data parallelism and experts.
    """distributed-executor-backend master-addr master-port nnodes node-rank device-ids numa-bind numa-bind-nodes
    numa-bind-cpus distributed-timeout-seconds cpu-distributed-timeout-seconds data-parallel-size data-parallel-rank
    data-parallel-start-rank data-parallel-size-local data-parallel-address data-parallel-rpc-port
    data-parallel-backend data-parallel-hybrid-lb data-parallel-external-lb data-parallel-multi-port-external-lb
    data-parallel-supervisor-port dp-supervisor-probe-interval-s dp-supervisor-probe-timeout-s
    dp-supervisor-probe-failure-threshold disable-nccl-for-dp-synchronization disable-custom-all-reduce
    dcp-comm-backend enable-expert-parallel all2all-backend enable-elastic-ep enable-eplb eplb-config
    expert-placement-strategy enable-dbo ubatch-size dbo-decode-token-threshold dbo-prefill-token-threshold
    mm-encoder-tp-mode enable-fault-tolerance fault-tolerance-config watchdog-config""",
    # Graphs and kernels.
    """enforce-eager compilation-config optimization-level performance-mode cudagraph-capture-sizes
    max-cudagraph-capture-size kernel-config ir-op-priority moe-backend linear-backend gdn-prefill-backend
    enable-flashinfer-autotune enable-bf16x3-router-gemm disable-cascade-attn mm-encoder-attn-backend
    mm-encoder-fp8-scale-save-path mm-encoder-fp8-scale-save-margin enable-mamba-cache-stochastic-rounding
    mamba-cache-philox-rounds""",
)

HARMLESS_KEYS = {
    "additional-config": _list_names(
        # The scheduler, logs and processes.
        """scheduler_config recompute_scheduler_enable enable_balance_scheduling batch_job_sched_config
        short_request_first_config profiling_chunk_config SLO_limits_for_dynamic_batch ascend_log_path dump_config
        dump_config_path msmonitor_use_daemon enable_cpu_binding enable_sleep_mode_extra_cleanup refresh
        npu_op_timeout_seconds""",
        # Graphs, kernels and sampling.
        """ascend_compilation_config ascend_fusion_config enable_npugraph_ex fuse_muls_add fuse_qknorm_rope
        pa_shape_list enable_mlapo weight_nz_mode weight_prefetch_config enable_transpose_kv_cache_by_block
        multistream_overlap_gate multistream_overlap_shared_expert multistream_dsv4_dsa_overlap
        enable_async_exponential enable_reduce_sample rejection_sampler_config""",
        # Experts and communication.
        """eplb_config mix_placement enable_shared_expert_dp finegrained_tp_config layer_sharding enable_flashcomm1
        enable_flashcomm2_parallel_size enable_matmul_allreduce enable_fused_mc2 enable_prefill_mc2 mc2_comm_alg
        enable_mc2_hierarchy_comm mega_moe_max_tokens dp_allreduce_on_npu""",
    ),
    "speculative-config": _list_names(
        """enforce_eager max_model_len moe_backend disable_padded_drafter_batch use_local_argmax_reduction
        prompt_lookup_max prompt_lookup_min suffix_decoding_max_tree_depth suffix_decoding_max_cached_requests
        suffix_decoding_max_spec_factor suffix_decoding_min_token_prob rejection_sample_method draft_sample_method
        synthetic_acceptance_rates synthetic_acceptance_length"""
    ),
    "ascend_store": _list_names(
        """lookup_rpc_port mooncake_rpc_port load_async consumer_is_to_load consumer_is_to_put save_decode_cache
        enable_lookup h2d_stagger_us layerwise_max_transfer_blocks layerwise_max_transfer_bytes
        layerwise_prefetch_layers"""
    ),
}
"""The harmless keys of each flag whose value is JSON. `ascend_store` is the store's `kv_connector_extra_config`."""

ASCEND_PREFIX = "VLLM_ASCEND_"
HARMLESS_ASCEND_VARIABLES = _list_names(
    """BALANCE_SCHEDULING ENABLE_BATCH_MEMCPY ENABLE_CONTEXT_PARALLEL ENABLE_FLASHCOMM1 ENABLE_FUSED_MC2
    ENABLE_MATMUL_ALLREDUCE ENABLE_MLAPO ENABLE_NZ FLASHCOMM2_PARALLEL_SIZE FUSION_OP_TRANSPOSE_KV_CACHE_BY_BLOCK
    MLA_FIA_SPLIT""",
    prefix=ASCEND_PREFIX,
)
HARMFUL_VARIABLES = _list_names(
    """PYTHONHASHSEED Q_SCALE_CONSTANT K_SCALE_CONSTANT V_SCALE_CONSTANT VLLM_PP_LAYER_PARTITION VLLM_KV_CACHE_LAYOUT
    VLLM_SSM_CONV_STATE_LAYOUT VLLM_MLA_DISABLE VLLM_ATTENTION_BACKEND VLLM_USE_V2_MODEL_RUNNER VLLM_PLUGINS
    VLLM_ALLOW_CHUNKED_LOCAL_ATTN_WITH_HYBRID_KV_CACHE VLLM_MODEL_REDIRECT_PATH VLLM_USE_MODELSCOPE
    VLLM_MM_HASHER_ALGORITHM VLLM_VIDEO_LOADER_BACKEND"""
)
"""Most variables of a rank are for other programs, so an unknown one is harmful only with vllm-ascend's prefix."""

DEFAULTS = {
    **dict.fromkeys(("dtype", "kv-cache-dtype", "load-format", "model-impl", "runner", "convert"), "auto"),
    **dict.fromkeys(("pipeline-parallel-size", "decode-context-parallel-size", "prefill-context-parallel-size"), "1"),
    "prefix-caching-hash-algo": "sha256",
}
"""Writing one of these values changes nothing. They are the same in all releases."""

ROLE_SETTINGS = _list_names(
    """tensor_parallel config speculative-config.num_speculative_tokens additional-config.enable_dsa_cp
    additional-config.combine_quant_mode additional-config.enable_force_eplb enable-batch-sharded-sampling
    no-enable-batch-sharded-sampling VLLM_ASCEND_ENABLE_PREFETCH_MLP VLLM_ASCEND_DP_ALLREDUCE_ON_NPU"""
)
"""Prefill and decode may differ in them, and still share blocks. The engine knows whether the number of its workers
changes a block."""
PIPELINE_SETTINGS = _list_names("pipeline-parallel-size VLLM_PP_LAYER_PARTITION")

FURTHER_HARMLESS_KEYS = _list_names(
    "model-loader-extra-config.num_threads model-loader-extra-config.enable_multithread_load",
) | _list_names(
    # They choose the store, or the keys within it, or they only schedule its copies.
    """backend cache_prefix use_layerwise discard_partial_chunks prefill_pp_size prefill_pp_layer_partition
    prefill_tp_size decode_tp_size coalesce_prefix_reads layerwise_num_shared_buffers parallel_prefix_group_lookup
    qos_priority shared_pool_prefetch store_lease_ttl_ms use_scheduler_lookup""",
    prefix="ascend_store.",
)
"""Further harmless keys of JSON values. In `HARMLESS_KEYS`, they would change the digests in stored records."""
FIELDS_NOT_IN_KEYS = _list_names(
    # The engine reads the few settings in them that matter.
    "parallel_config scheduler_config kv_transfer_config lora_config",
    "target_model_config target_parallel_config draft_parallel_config draft_tensor_parallel_size",
    # The fields of harmless flags that have another name.
    """observability_config offload_config device_config ec_events_config ec_manager_config weight_transfer_config
    aux_output_config watermark_config limit_per_prompt allow_missing_mm_embeddings spec_target_max_model_len
    enable_stochastic_rounding stochastic_rounding_philox_rounds""",
    # vLLM derives them from harmless flags, or from the machine.
    """instance_id user_specified_block_size num_gpu_blocks num_cpu_blocks kv_cache_size_tokens
    kv_cache_max_concurrency cpu_kvcache_space_bytes enable_extensible_kv_cache dp_shared_memory sleep_mode_backend
    sparse_mla_prefill_workspace_factor num_speculative_tokens_per_batch_size speculative_token_tree""",
)
"""The fields of vLLM's configuration that the keys leave out, apart from those with a harmless flag's name."""
CONTEXT_PARALLEL_FIELDS = _list_names(
    "prefill_context_parallel_size decode_context_parallel_size cp_kv_cache_interleave_size"
)


def is_harmful_variable(name: str) -> bool:
    if name.startswith(ASCEND_PREFIX):
        return name not in HARMLESS_ASCEND_VARIABLES
    return name in HARMFUL_VARIABLES
