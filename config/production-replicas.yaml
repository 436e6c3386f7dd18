# Three machines with a replica each. Any one of them may fail or reboot, and clients keep one address.
# For vllm-ascend 0.23.0.post1 and 0.26.0rc1.
# Adjust the values marked "change", and copy the same file to all machines. Later changes: `yrnode apply` on one.

cluster: prod
nodes:                                # change: IPv4 address of each machine
  n0: {address: 10.0.0.1}
  n1: {address: 10.0.0.2}
  n2: {address: 10.0.0.3}

# change if CANN is installed elsewhere: yrnode does not read .bashrc
env_from: [/usr/local/Ascend/ascend-toolkit/set_env.sh, /usr/local/Ascend/nnal/atb/set_env.sh]
etcd:
  nodes: [n0, n1, n2]                 # not with etcd 3.5.0 to 3.5.2, which can lose data
  tls: /etc/yrnode/certs              # directory of the certificates; create them with `yrnode certs --shared`

datasystem:
  shared_memory: 64GB                 # change: memory of each machine for the KV cache; leave enough for vLLM
  node_timeout: 55s                   # so that the worker of a lost machine stalls the other replicas only briefly
env: {DS_H2D_MEMCPY_POLICY: direct, DS_D2H_MEMCPY_POLICY: direct}   # as in the datasystem's guide

# With load_async, other requests do not wait while a long prefix loads from the cache.
groups:                               # change: model, the directory of the weights
  red:
    ranks: {n0: 1}
    model: /models/example
    kv_connector: {ascend_store: {backend: yuanrong, extra: {load_async: true}}, extra: {kv_load_failure_policy: fail}}
  green:
    ranks: {n1: 1}
    model: /models/example
    kv_connector: {ascend_store: {backend: yuanrong, extra: {load_async: true}}, extra: {kv_load_failure_policy: fail}}
  blue:
    ranks: {n2: 1}
    model: /models/example
    kv_connector: {ascend_store: {backend: yuanrong, extra: {load_async: true}}, extra: {kv_load_failure_policy: fail}}

router:
  nodes: [n0, n1, n2]                 # each needs keepalived and nft
  address: 10.0.0.100                 # change: an unused address in the subnet of these machines, for all clients
  port: 8000
  kind: relay                         # requests wait through a fault, and streams continue on another replica
  groups: [red, green, blue]          # any one of them can answer every request
