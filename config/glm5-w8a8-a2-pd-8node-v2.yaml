# GLM-5 W8A8 on eight Atlas 800I A2 with separate prefill and decode. p0 to p3 prefill (one rank of 8 NPUs each),
# d0 to d3 decode (two ranks of 4 NPUs each). MooncakeConnectorV2 transfers KV blocks from prefill to decode.
# For vllm-ascend 0.35.0rc1.
# It has no external KV cache. To add one, see docs/guides/cache.md.
# Adjust the values marked "change", and copy the same file to all machines. Later changes: `yrnode apply` on one.

cluster: glm5-pd                      # change if several clusters share one etcd: each needs its own name
nodes: {                              # change: IPv4 address of each machine
  p0: {address: 10.0.0.1}, p1: {address: 10.0.0.2}, p2: {address: 10.0.0.3}, p3: {address: 10.0.0.4},
  d0: {address: 10.0.0.5}, d1: {address: 10.0.0.6}, d2: {address: 10.0.0.7}, d3: {address: 10.0.0.8},
}

# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
env: {                                # environment variables of all ranks; each group can add its own
  LD_LIBRARY_PATH: "/usr/local/Ascend/ascend-toolkit/latest/python/site-packages/mooncake:${LD_LIBRARY_PATH}:/usr/local/lib",
  VLLM_ENGINE_READY_TIMEOUT_S: 1800, TASK_QUEUE_ENABLE: 1, CPU_AFFINITY_CONF: 1, ACL_OP_INIT_MODE: 1,
  HCCL_OP_EXPANSION_MODE: AIV, HCCL_BUFFSIZE: 512, HCCL_INTRA_ROCE_ENABLE: 1,
  OMP_PROC_BIND: false, OMP_NUM_THREADS: 10, PYTORCH_NPU_ALLOC_CONF: "expandable_segments:True",
}

etcd:
  nodes: [p0, p1, p2]                 # one may fail. Not with etcd 3.5.0 to 3.5.2, which can lose data
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`
datasystem: false

groups:
  prefill:
    ranks: {p0: 1, p1: 1, p2: 1, p3: 1}
    tensor_parallel: 8
    role: producer
    model: &model /home/models/GLM-W8A8   # change: directory of the weights, the same on all machines
    args: &args {                     # flags of `vllm serve`, without the dashes
      served-model-name: glm5,        # model name that clients send in requests
      max-model-len: 135168, max-num-batched-tokens: 4096, max-num-seqs: 48, gpu-memory-utilization: 0.92,
      seed: 1024, quantization: ascend, trust-remote-code: true, async-scheduling: true, enforce-eager: true,
      enable-expert-parallel: true, enable-chunked-prefill: true, enable-prefix-caching: true,
      enable-auto-tool-choice: true, tool-call-parser: glm47, reasoning-parser: glm45,
      enable-prompt-tokens-details: true, speculative-config: {num_speculative_tokens: 3, method: deepseek_mtp},
      additional-config: {enable_flashcomm1: true, ascend_compilation_config: {fuse_muls_add: true}}}
    kv_connector: {mooncake: {connector: MooncakeConnectorV2, kv_port: 30000}}
  decode:
    ranks: {d0: 2, d1: 2, d2: 2, d3: 2}
    tensor_parallel: 4
    role: consumer
    model: *model
    args: {<<: *args,                 # the flags of prefill, with these changes (false removes a flag)
      enforce-eager: false, max-num-batched-tokens: 128, max-num-seqs: 32,
      compilation-config: {cudagraph_mode: FULL_DECODE_ONLY},
      additional-config: {recompute_scheduler_enable: true, multistream_overlap_shared_expert: true}}
    kv_connector: {mooncake: {connector: MooncakeConnectorV2, kv_port: 30100}}

# The relay sends each request through prefill and decode. Its address moves between the nodes, with keepalived and nft.
# change: address is an unused one in the subnet of these machines, for all clients
router: {nodes: [p0, p1, p2], address: 10.0.0.100, port: 8000, kind: relay, prefill: prefill, decode: decode}
# For the guide's sample proxy, put its script beside this file, and write the next line instead. The relay stays in front.
# router: {node: p0, port: 8000, script: load_balance_proxy_server_example.py, prefill: prefill, decode: decode}
