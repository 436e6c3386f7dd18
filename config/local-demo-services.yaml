# The demo with a service: the rank starts only when Redis accepts connections. It needs redis-server in PATH.
#   yrnode run --config config/local-demo-services.yaml
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1, in place of the fake.
# All its files are in state/, run/ and log/ beside this file.

cluster: demo-services

nodes:
  n0: {address: 127.0.0.1}

bin:
  vllm: [python, -E, -m, yrnode.fake_vllm]  # the fake vLLM; remove this line to use the real one

etcd: {client_port: 23579, peer_port: 23580}
datasystem: {port: 24881, coordinator_port: 24882, shared_memory: 512MB}

services:
  redis:                                    # its component is service/redis
    # It must stay in the foreground. <address> becomes the address of the node.
    argv: [redis-server, --bind, <address>, --port, 26379]
    nodes: [n0]                             # one process on each
    check: tcp://<address>:26379            # or http://<address>:PORT/PATH; without it, only the process counts
    needed_by: [serve]                      # without it, no group waits for the service
    start_timeout: 30s                      # default: 60s

groups:
  serve:
    ranks: {n0: 1}
    port: 26651
    model: demo
    args: {served-model-name: demo}
    kv_connector:
      ascend_store: {backend: yuanrong}
      extra: {kv_load_failure_policy: fail}

api: {listen: "127.0.0.1:24870"}

state_dir: ./state
run_dir: ./run
log_dir: ./log
