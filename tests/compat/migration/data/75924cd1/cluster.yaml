cluster: saved
nodes:
  n0: {address: 127.0.0.1}
bin:
  vllm: [python, -m, yrnode.fake_vllm]
etcd:
  nodes: [n0]
  client_port: 10009
  peer_port: 10010
datasystem:
  port: 10011
  shared_memory: 256MB
  node_timeout: 5s
  node_dead_timeout: 10s
  args: {sc_regular_socket_num: 0, sc_stream_socket_num: 0}
groups:
  serve:
    ranks: {n0: 1}
    port: 10013
    model: demo
    args: {served-model-name: demo}
    kv_connector:
      ascend_store: {}
  spare:
    ranks: {n0: 1}
    port: 10015
    model: demo
    args: {served-model-name: demo}
    devices:
      n0: [7]
api: {listen: 127.0.0.1:10012}
state_dir: ./state
run_dir: ./run
log_dir: ./log
