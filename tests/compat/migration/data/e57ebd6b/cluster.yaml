cluster: saved
nodes:
  n0: {address: 127.0.0.1}
bin:
  vllm: [python, -m, yrnode.fake_vllm]
etcd:
  nodes: [n0]
  client_port: 14937
  peer_port: 14938
datasystem:
  port: 14939
  shared_memory: 256MB
  node_timeout: 5s
  node_dead_timeout: 10s
  args: {sc_regular_socket_num: 0, sc_stream_socket_num: 0}
groups:
  serve:
    ranks: {n0: 1}
    port: 14941
    model: demo
    args: {served-model-name: demo, fake-faults: .}
    kv_connector:
      ascend_store: {}
  spare:
    ranks: {n0: 1}
    port: 14943
    model: demo
    args: {served-model-name: demo, enable-chunked-prefill: no}
    devices:
      n0: [7]
api: {listen: 127.0.0.1:14940}
state_dir: ./state
run_dir: ./run
log_dir: ./log
router:
  node: n0
  kind: vllm-router
  group: serve
  port: 14944
  args: {prometheus-port: 14945}
  relay: true
checks:
  worker.key: {period: 7s}
  rank.answers: {period: 1s, mode: act}
