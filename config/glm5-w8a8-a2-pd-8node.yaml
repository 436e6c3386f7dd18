# GLM-5 W8A8 on eight Atlas 800I A2 with separate prefill and decode. p0 to p3 prefill (one rank of 8 NPUs each),
# d0 to d3 decode (two ranks of 4 NPUs each). Mooncake transfers KV blocks from prefill to decode, and the datasystem
# stores them.
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1, and 0.18.0 with the patches of openYuanrong's guide.
# Adjust the values marked "change", and copy the same file to all machines. Later changes: `yrnode apply` on one.

cluster: glm5-pd                      # change if several clusters share one etcd: each needs its own name
nodes: {                              # change: IPv4 address of each machine; nic is optional
  p0: {address: 10.0.0.1, nic: enp67s0f0np0}, p1: {address: 10.0.0.2, nic: enp67s0f0np0},
  p2: {address: 10.0.0.3, nic: enp67s0f0np0}, p3: {address: 10.0.0.4, nic: enp67s0f0np0},
  d0: {address: 10.0.0.5, nic: enp67s0f0np0}, d1: {address: 10.0.0.6, nic: enp67s0f0np0},
  d2: {address: 10.0.0.7, nic: enp67s0f0np0}, d3: {address: 10.0.0.8, nic: enp67s0f0np0},
}

# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
env: {                                # environment variables of all ranks; each group can add its own
  LD_LIBRARY_PATH: "/usr/local/Ascend/ascend-toolkit/latest/python/site-packages/mooncake:${LD_LIBRARY_PATH}:/usr/local/lib",
  VLLM_USE_V1: 1, VLLM_ENGINE_READY_TIMEOUT_S: 1800,
  VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT: 540, VLLM_NIXL_ABORT_REQUEST_TIMEOUT: 540,   # the second for 0.18.0rc1
  VLLM_ASCEND_ENABLE_MLAPO: 1, VLLM_ASCEND_ENABLE_NZ: 1, TASK_QUEUE_ENABLE: 1, CPU_AFFINITY_CONF: 1,
  HCCL_OP_EXPANSION_MODE: AIV, HCCL_BUFFSIZE: 512, HCCL_INTRA_ROCE_ENABLE: 1,
  ASCEND_CONNECT_TIMEOUT: 300000, ASCEND_TRANSFER_TIMEOUT: 300000, ASCEND_BUFFER_POOL: "4:8",
  ASCEND_AGGREGATE_ENABLE: 1, ASCEND_TRANSPORT_PRINT: 1, ACL_OP_INIT_MODE: 1,
  OMP_PROC_BIND: false, OMP_NUM_THREADS: 10, PYTORCH_NPU_ALLOC_CONF: "expandable_segments:True",
  DS_H2D_MEMCPY_POLICY: direct, DS_D2H_MEMCPY_POLICY: direct, DATASYSTEM_LOG_ONLY_WRITE_INFO_FILE: false,
}

etcd:
  nodes: [p0, p1, p2]                 # one may fail. Not with etcd 3.5.0 to 3.5.2, which can lose data
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`
# change: shared_memory is the memory of each machine for the KV cache. Leave enough for vLLM.
# A worker without a heartbeat for node_timeout counts as lost; after node_dead_timeout, the others remove it.
datasystem: {shared_memory: 512000MB, node_timeout: 30s, node_dead_timeout: 60s, args: {log_only_write_info_file: false}}

groups:
  prefill:
    ranks: {p0: 1, p1: 1, p2: 1, p3: 1}
    tensor_parallel: 8
    role: producer
    peer: decode
    rpc_port: 10521                   # optional: without it, yrnode chooses a free port at each start
    model: &model /home/models/GLM-W8A8   # change: directory of the weights, the same on all machines
    args: &args {                     # flags of `vllm serve`, without the dashes
      served-model-name: glm5,        # model name that clients send in requests
      max-model-len: 135168, max-num-batched-tokens: 4096, max-num-seqs: 48, gpu-memory-utilization: 0.92,
      seed: 1024, quantization: ascend, trust-remote-code: true, async-scheduling: true, enforce-eager: true,
      enable-expert-parallel: true, enable-chunked-prefill: true, enable-prefix-caching: true,
      enable-auto-tool-choice: true, tool-call-parser: glm47, reasoning-parser: glm45,
      enable-prompt-tokens-details: true, speculative-config: {num_speculative_tokens: 3, method: deepseek_mtp},
      additional-config: {
        <<: &additional {recompute_scheduler_enable: true, multistream_overlap_shared_expert: true,
                         fuse_muls_add: true, enable_npugraph_ex: true},
        fuse_qknorm_rope: false, layer_sharding: [q_b_proj]}}
    env: {VLLM_ASCEND_ENABLE_FLASHCOMM1: 1}
    unset: &unset [GOOGLE_LOGTOSTDERR, GOOGLE_ALSOLOGTOSTDERR]
    kv_connector: {mooncake: {kv_port: 30000}, ascend_store: {backend: yuanrong}, extra: {kv_load_failure_policy: fail}}
  decode:
    ranks: {d0: 2, d1: 2, d2: 2, d3: 2}
    tensor_parallel: 4
    role: consumer
    peer: prefill
    rpc_port: 10521
    model: *model
    args: {<<: *args,                 # the flags of prefill, with these changes (false removes a flag)
      enforce-eager: false, max-num-batched-tokens: 32, max-num-seqs: 32,
      compilation-config: {cudagraph_mode: FULL_DECODE_ONLY, cudagraph_capture_sizes: [4, 8, 12, 16, 20, 24, 28, 32]},
      additional-config: {<<: *additional, fuse_qknorm_rope: true}}
    unset: *unset
    kv_connector: {mooncake: {kv_port: 30100}, ascend_store: {backend: yuanrong}, extra: {kv_load_failure_policy: fail}}

# The relay sends each request through prefill and decode. Its address moves between the nodes, with keepalived and nft.
# change: address is an unused one in the subnet of these machines, for all clients
router: {nodes: [p0, p1, p2], address: 10.0.0.100, port: 8000, kind: relay, prefill: prefill, decode: decode}
# For the guide's sample proxy, put its script beside this file, and write the next line instead. The relay stays in front.
# router: {node: p0, port: 8000, script: load_balance_proxy_server_example.py, prefill: prefill, decode: decode}
