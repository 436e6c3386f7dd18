cluster: saved
nodes:
  n0: {address: 127.0.0.1}
bin:
  vllm: [python, -m, yrnode.fake_vllm]
etcd:
  nodes: [n0]
  client_port: 11735
  peer_port: 11736
datasystem:
  port: 11737
  shared_memory: 256MB
  node_timeout: 5s
  node_dead_timeout: 10s
  args: {sc_regular_socket_num: 0, sc_stream_socket_num: 0}
groups:
  serve:
    ranks: {n0: 1}
    port: 11739
    model: demo
    args: {served-model-name: demo}
    kv_connector:
      ascend_store: {}
  spare:
    ranks: {n0: 1}
    port: 11741
    model: demo
    args: {served-model-name: demo}
    devices:
      n0: [7]
api: {listen: 127.0.0.1:11738}
state_dir: ./state
run_dir: ./run
log_dir: ./log
