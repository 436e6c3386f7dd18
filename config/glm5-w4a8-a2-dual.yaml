# GLM-5 W4A8 on two Atlas 800 A2 with 8 NPUs and one rank each. n0 receives all requests and distributes them.
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1, and 0.18.0 with the patches of openYuanrong's guide.
# Adjust the values marked "change", and copy the same file to both machines. Later changes: `yrnode apply` on one.

cluster: glm5                         # change if several clusters share one etcd: each needs its own name
nodes:                                # change: IPv4 address of each machine; nic is optional
  n0: {address: 10.0.0.1, nic: bond0}
  n1: {address: 10.0.0.2, nic: enp61s0f2}
# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
etcd:
  nodes: [n0]
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`
datasystem:
  shared_memory: 512000MB             # change: memory of each machine for the KV cache; leave enough for vLLM
  node_timeout: 30s                   # a worker without a heartbeat for 30 s counts as lost
  node_dead_timeout: 60s              # after 60 s, the other workers remove it; must be more than node_timeout

groups:
  serve:
    ranks: {n0: 1, n1: 1}
    tensor_parallel: 8                # NPUs of one rank: all NPUs of a machine
    mode: headless                    # one HTTP server, on n0, for the ranks of both machines
    port: 1025                        # HTTP port for requests
    rpc_port: 12890                   # optional: without it, yrnode chooses a free port at each start
    model: /home/models/GLM-5-w4a8    # change: directory of the weights, the same on both machines
    args:                             # flags of `vllm serve`, without the dashes
      served-model-name: glm-5        # model name that clients send in requests
      enable-expert-parallel: true
      seed: 1024
      max-num-seqs: 2                 # requests at a time; decrease it or max-model-len if NPU memory is insufficient
      max-model-len: 131072
      max-num-batched-tokens: 4096
      trust-remote-code: true
      gpu-memory-utilization: 0.95
      quantization: ascend
      enable-chunked-prefill: true
      enable-prefix-caching: true
      async-scheduling: true
      additional-config: {multistream_overlap_shared_expert: true}
      speculative-config: {num_speculative_tokens: 3, method: deepseek_mtp}
      compilation-config: {cudagraph_mode: FULL_DECODE_ONLY}
    env:
      HCCL_OP_EXPANSION_MODE: AIV
      HCCL_BUFFSIZE: 200
      OMP_PROC_BIND: false
      OMP_NUM_THREADS: 1
      PYTORCH_NPU_ALLOC_CONF: expandable_segments:True
      VLLM_ASCEND_BALANCE_SCHEDULING: 1
      VLLM_USE_V1: 1
      VLLM_ENGINE_READY_TIMEOUT_S: 1800
      DS_H2D_MEMCPY_POLICY: direct
      DS_D2H_MEMCPY_POLICY: direct
    unset: [GOOGLE_LOGTOSTDERR, GOOGLE_ALSOLOGTOSTDERR]
    kv_connector:
      ascend_store: {backend: yuanrong}
      extra: {kv_load_failure_policy: fail}
