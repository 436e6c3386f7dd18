# Three machines with etcd and one rank each, and a router. etcd tolerates the loss of one machine.
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1.
# Adjust the values marked "change", and copy the same file to all machines. Later changes: `yrnode apply` on one.

cluster: prod                         # change if several clusters share one etcd: each needs its own name
nodes:                                # change: IPv4 address of each machine
  n0: {address: 10.0.0.1}
  n1: {address: 10.0.0.2}
  n2: {address: 10.0.0.3}

# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
etcd:
  nodes: [n0, n1, n2]                 # 1, 3 or 5 machines. Several not with etcd 3.5.0 to 3.5.2, which can lose data
  data_dir: /data/etcd                # change: a separate fast disk, because etcd waits for each write (fsync)
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`
  args:
    heartbeat-interval: 100           # ms; increase it if the round trip between the machines is longer
    election-timeout: 1000            # ms; ten times heartbeat-interval

datasystem:
  shared_memory: 64GB                 # change: memory of each machine for the KV cache; leave enough for vLLM
  node_timeout: 30s                   # a worker without a heartbeat for 30 s counts as lost
  node_dead_timeout: 60s              # after 60 s, the other workers remove it; must be more than node_timeout
env: {DS_H2D_MEMCPY_POLICY: direct, DS_D2H_MEMCPY_POLICY: direct}   # as in the datasystem's guide

groups:
  serve:                              # a group of vLLM ranks, which restart together
    ranks: {n0: 1, n1: 1, n2: 1}      # data-parallel ranks; for a dense model, write one group for each machine
    tensor_parallel: 1                # NPUs of one rank
    port: 6600                        # HTTP port of the first rank on each machine
    model: /models/example            # change: directory of the weights, the same on all machines
    args: {served-model-name: example}
    kv_connector:
      ascend_store: {backend: yuanrong, extra: {load_async: true}}   # other requests do not wait behind a load
      extra: {kv_load_failure_policy: fail}
    start_timeout: 30m                # increase it if loading the weights takes longer

router:
  node: n0
  port: 8000                          # HTTP port for requests
  kind: relay                         # the default: requests wait through a fault, and streams continue
  groups: [serve]                     # with several groups of the same model, one serves while another restarts

api: {listen: "127.0.0.1:8470"}       # status and metrics; no login, so only this machine can connect
state_dir: /var/lib/yrnode            # must survive a reboot
run_dir: /run/yrnode                  # control socket and records of processes
log_dir: /var/log/yrnode              # output of etcd, the workers, the ranks and the router
