# GLM-5 W4A8 on one Atlas 800 A3 with 16 NPUs and one rank. The datasystem stores KV blocks.
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1, and 0.18.0 with the patches of openYuanrong's guide.
# Adjust the values marked "change". `yrnode render` prints the resulting commands.

cluster: glm5                         # change if several clusters share one etcd: each needs its own name
nodes:
  n0: {address: 10.0.0.1}             # change: IPv4 address of this machine
# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
datasystem:
  shared_memory: 512000MB             # change: memory for the KV cache; leave enough for vLLM
  node_timeout: 30s                   # a worker without a heartbeat for 30 s counts as lost
  node_dead_timeout: 60s              # after 60 s, the other workers remove it; must be more than node_timeout

groups:
  serve:
    ranks: {n0: 1}
    tensor_parallel: 16               # NPUs of one rank: all NPUs of the machine
    port: 1025                        # the rank's HTTP port; with a router, clients use router.port instead
    model: /home/models/GLM-5-w4a8    # change: directory of the weights
    args:                             # flags of `vllm serve`, without the dashes
      served-model-name: glm-5        # model name that clients send in requests
      enable-expert-parallel: true
      seed: 1024
      max-num-seqs: 8                 # requests at a time; decrease it or max-model-len if NPU memory is insufficient
      max-model-len: 200000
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
