# A demo on one machine: etcd, the datasystem, and two ranks of a fake vLLM, which needs no NPU and no model.
#   yrnode run --config config/local-demo.yaml
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1, in place of the fake.
# All its files are in state/, run/ and log/ beside this file.

cluster: demo                       # change if several clusters share one etcd: each needs its own name

nodes:
  n0: {address: 127.0.0.1}          # IPv4 address; add a line for each machine

bin:
  # The fake vLLM. Remove this line to use the real one, which is searched beside yrnode's Python and in PATH.
  vllm: [python, -E, -m, yrnode.fake_vllm]

etcd:
  nodes: [n0]                       # 1, 3 or 5 nodes; 3 tolerate the loss of one, 5 of two
  client_port: 23579                # default: 2379
  peer_port: 23580                  # default: 2380

datasystem:
  port: 24881                       # default: 18481
  coordinator_port: 24882           # for datasystem 0.10; default: 31511
  shared_memory: 512MB              # KV cache of each node; use hundreds of GB for a real model
  node_timeout: 5s                  # a worker without a heartbeat for this time counts as lost; default: 30s
  node_dead_timeout: 10s            # then the other workers remove it; default: 60s

groups:
  serve:
    ranks: {n0: 2}                  # data-parallel ranks on each node
    tensor_parallel: 1              # NPUs of one rank
    port: 26651                     # HTTP port of the first rank; the second has the next one
    model: demo                     # for a real model, the directory of its weights
    args: {served-model-name: demo} # flags of `vllm serve`, without the dashes
    kv_connector:
      ascend_store: {backend: yuanrong}
      extra: {kv_load_failure_policy: fail}

api: {listen: "127.0.0.1:24870"}    # status, metrics and web page; default: 127.0.0.1:8470

# Defaults: /var/lib/yrnode, /run/yrnode and /var/log/yrnode.
state_dir: ./state
run_dir: ./run
log_dir: ./log
