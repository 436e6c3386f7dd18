# GLM-5.2 W4A8C8 with a context of 1M tokens on eight Atlas 800I A2. p0 to p3 prefill and d0 to d3 decode, each with
# one rank of 8 NPUs. Mooncake transfers KV blocks from prefill to decode, and the datasystem stores them.
# The settings follow the guide GLM5.2-W4A8C8-1M-yuanrong-pd.md in the GitHub repository yangsonglin13/vllm-ascend. It
# uses the image v0.23.0rc1 with its patch for multi-buffer APIs, and datasystem 0.9.2 from that project's release page.
# Its flags rpc_thread_num and enable_worker_worker_batch_get are left out, because datasystem 0.10 rejects them.
# Remote H2D needs HDK 25.5.0 or later, and huge pages on each machine. For 400GB: sysctl vm.nr_hugepages=204800
# For vllm-ascend 0.23.0.post1.
# Adjust the values marked "change", and copy the same file to all machines. Later changes: `yrnode apply` on one.

cluster: glm52-pd                     # change if several clusters share one etcd: each needs its own name
nodes: {                              # change: IPv4 address of each machine
  p0: {address: 10.0.0.1}, p1: {address: 10.0.0.2}, p2: {address: 10.0.0.3}, p3: {address: 10.0.0.4},
  d0: {address: 10.0.0.5}, d1: {address: 10.0.0.6}, d2: {address: 10.0.0.7}, d3: {address: 10.0.0.8},
}

# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
env: {                                # environment variables of all ranks; each group can add its own
  LD_LIBRARY_PATH: "/usr/local/lib:${LD_LIBRARY_PATH}", TASK_QUEUE_ENABLE: 1,
  VLLM_USE_V1: 1, VLLM_RPC_TIMEOUT: 3600000, VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS: 30000, VLLM_ASCEND_ENABLE_MLAPO: 1,
  HCCL_EXEC_TIMEOUT: 204, HCCL_CONNECT_TIMEOUT: 120, HCCL_OP_EXPANSION_MODE: AIV, HCCL_INTRA_ROCE_ENABLE: 1,
  OMP_PROC_BIND: false, OMP_NUM_THREADS: 10, PYTORCH_NPU_ALLOC_CONF: "expandable_segments:True"}

etcd:
  nodes: [p0, p1, p2]                 # one may fail. Not with etcd 3.5.0 to 3.5.2, which can lose data
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`
# change: shared_memory must fit into the huge pages of each machine, and numa must name its NUMA nodes
datasystem: {shared_memory: 400GB, huge_pages: true, numa: {interleave: 0-7}, remote_h2d: [0, 1, 2, 3, 4, 5, 6, 7],
  node_timeout: 300s, node_dead_timeout: 600s, start_timeout: 600s,
  args: {shared_memory_populate: true, enable_fallocate: false, oc_thread_num: 64,
         sc_regular_socket_num: 0, sc_stream_socket_num: 0}}

groups:
  prefill: &prefill
    ranks: {p0: 1, p1: 1, p2: 1, p3: 1}
    tensor_parallel: 8
    role: producer
    rpc_port: 10521                   # optional: without it, yrnode chooses a free port at each start
    model: /home/models/GLM-5.2-W4A8C8-MTP   # change: directory of the weights, the same on all machines
    args: {                           # flags of `vllm serve`, without the dashes. Profiles go below state_dir
      <<: &args {served-model-name: glm-5, max-model-len: 1024000, max-num-seqs: 8, seed: 1024, quantization: ascend,
        prefill-context-parallel-size: 1, decode-context-parallel-size: 8, cp-kv-cache-interleave-size: 128,
        enable-expert-parallel: true, enable-prefix-caching: true, async-scheduling: true, trust-remote-code: true,
        enable-auto-tool-choice: true, tool-call-parser: glm47, reasoning-parser: glm45,
        safetensors-load-strategy: prefetch,
        profiler-config: {profiler: torch, torch_profiler_dir: profiles, torch_profiler_with_stack: false}},
      max-num-batched-tokens: 8192, gpu-memory-utilization: 0.9, enable-chunked-prefill: true, enforce-eager: true,
      speculative-config: {method: deepseek_mtp, num_speculative_tokens: 1, enforce_eager: true},
      additional-config: &additional {enable_flashcomm1: true, enable_dsa_cp: true, recompute_scheduler_enable: false,
        fuse_muls_add: true, multistream_overlap_shared_expert: true, enable_mc2_hierarchy_comm: false,
        enable_sparse_sfa_c8: true, enable_sparse_li_c8: true, enable_cpu_binding: true,
        ascend_compilation_config: {enable_npugraph_ex: true, enable_static_kernel: false}}}
    env: {HCCL_BUFFSIZE: 256, ASCEND_AGGREGATE_ENABLE: 1, ASCEND_TRANSPORT_PRINT: 1, VLLM_ASCEND_ENABLE_FLASHCOMM1: 1}
    kv_connector:
      mooncake: {kv_port: 30000, use_ascend_direct: false}
      ascend_store: {client: &client {remote_h2d_transport_backend: P2P_TRANSFER}}   # read only with the guide's patch
      extra: {kv_load_failure_policy: fail}   # the guide has recompute, which can give wrong responses
  decode:
    <<: *prefill                      # the same model, tensor_parallel and rpc_port
    ranks: {d0: 1, d1: 1, d2: 1, d3: 1}
    role: consumer
    args: {<<: *args, max-num-batched-tokens: 128, gpu-memory-utilization: 0.95,
      speculative-config: {method: deepseek_mtp, num_speculative_tokens: 3, enforce_eager: true},
      compilation-config: {cudagraph_mode: FULL_DECODE_ONLY,
        cudagraph_capture_sizes: [4, 8, 16, 24, 32, 40, 48, 56, 64, 96, 128, 160, 192, 224, 256, 288, 320, 352, 384]},
      additional-config: {<<: *additional, enable_flashcomm1: false, enable_dsa_cp: false, recompute_scheduler_enable: true}}
    env: {HCCL_BUFFSIZE: 2560, ACL_OP_INIT_MODE: 1}
    kv_connector:
      mooncake: {kv_port: 30100, use_ascend_direct: false}
      ascend_store: {client: *client, extra: {load_async: true}}
      extra: {kv_load_failure_policy: fail}

# The relay sends each request through prefill and decode. Its address moves between the nodes, with keepalived and nft.
# change: address is an unused one in the subnet of these machines, for all clients
router: {nodes: [p0, p1, p2], address: 10.0.0.100, port: 8000, kind: relay, prefill: prefill, decode: decode}
# For the guide's sample proxy, put its script beside this file, and write the next line instead. The relay stays in front.
# router: {node: p0, port: 8000, script: load_balance_proxy_server_example.py, prefill: prefill, decode: decode}
