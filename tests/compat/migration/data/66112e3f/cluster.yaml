cluster: saved
nodes: {n0: {address: 127.0.0.1}}
bin: {vllm: [python, -m, yrnode.fake_vllm]}
etcd: {nodes: [n0], client_port: 12867, peer_port: 12868}
datasystem: {port: 12869, shared_memory: 256MB, node_timeout: 5s, node_dead_timeout: 10s}
groups:
  serve: {ranks: {n0: 1}, port: 12871, model: demo, kv_connector: {ascend_store: {}}}
  spare: {ranks: {n0: 1}, devices: {n0: [7]}, port: 12872, model: demo}
api: {listen: "127.0.0.1:12870"}
state_dir: ./state
run_dir: ./run
log_dir: ./log
