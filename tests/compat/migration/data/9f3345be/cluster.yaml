cluster: saved
nodes:
  n0: {address: 127.0.0.1}
bin:
  vllm: [python, -m, yrnode.fake_vllm]
etcd:
  nodes: [n0]
  client_port: 14198
  peer_port: 14199
network: {trusted: true}
datasystem:
  port: 14200
  shared_memory: 256MB
  node_timeout: 5s
  node_dead_timeout: 10s
  args: {sc_regular_socket_num: 0, sc_stream_socket_num: 0}
groups:
  serve:
    ranks: {n0: 1}
    port: 14202
    model: demo
    args: {served-model-name: demo}
    kv_connector:
      ascend_store: {}
  spare:
    ranks: {n0: 1}
    port: 14204
    model: demo
    args: {served-model-name: demo}
    devices:
      n0: [7]
api: {listen: 127.0.0.1:14201}
state_dir: ./state
run_dir: ./run
log_dir: ./log
router:
  node: n0
  kind: vllm-router
  groups: [serve]
  port: 14205
  args: {prometheus-port: 14206}
