# yrnode on two Atlas 800 A3, as one pod per machine: one data-parallel group with one rank of 16 NPUs on each.
# Edit the lines marked "change". For another cluster, copy the file and use other names.
#
# Kubernetes starts the pods. yrnode starts, checks and restarts the components in them, together with the other
# machines. Therefore nothing in this file restarts a running container.
#
# Without certificates, any host in the network could run programs as root in the pods. Save cluster.yaml below, and run:
#   yrnode certs --shared --config cluster.yaml
#   kubectl create secret generic yrnode-certs --from-file=ca/all/certs
apiVersion: v1
kind: ConfigMap
metadata: {name: yrnode-cluster}
data:
  # After a change, wait one or two minutes until the pods have the new file. Then run this for any one pod:
  #   kubectl exec -it POD -- yrnode apply --rollout
  # It restarts the components that have changed, but no pod.
  cluster.yaml: |
    cluster: glm5
    nodes:                                # change: names as in `kubectl get nodes`, and their addresses
      npu-1: {address: 10.0.0.1}
      npu-2: {address: 10.0.0.2}
    etcd:
      nodes: [npu-1]
      tls: /etc/yrnode-tls/certs          # the Secret yrnode-certs
    datasystem:
      shared_memory: 512000MB             # change: memory of each machine for the cache
      node_timeout: 30s
      node_dead_timeout: 60s
    env_from:                             # .bashrc of the image has no effect
      - /usr/local/Ascend/ascend-toolkit/set_env.sh
      - /usr/local/Ascend/nnal/atb/set_env.sh
    groups:
      serve:
        ranks: {npu-1: 1, npu-2: 1}
        tensor_parallel: 16
        port: 1025
        model: /home/models/GLM-5-w4a8    # change: directory of the weights
        args: {served-model-name: glm-5, max-model-len: 131072, quantization: ascend, trust-remote-code: true}
        kv_connector: {ascend_store: {backend: yuanrong}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: yrnode
  labels: &labels {app: yrnode}
spec:
  selector: {matchLabels: *labels}
  # A new pod restarts its whole group, which loads its weights for 10 minutes. So pods are replaced only when you delete
  # them.
  updateStrategy: {type: OnDelete}
  template:
    metadata: {labels: *labels}
    spec:
      nodeSelector: {yrnode/cluster: glm5}  # change: kubectl label node npu-1 npu-2 yrnode/cluster=glm5
      # The cluster file has fixed addresses, and HCCL uses the network of the machine.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # No hostPID: yrnode only manages processes of its own container.
      # Longer than the stop timeouts of ranks, worker and etcd together. After this time, Kubernetes sends SIGKILL.
      terminationGracePeriodSeconds: 300
      containers:
        - name: yrnode
          image: yrnode:1                   # change: the image built with packaging/container/Dockerfile
          env:
            # The node of the cluster file.
            - name: YRNODE_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            # numactl and the driver bind memory to NUMA nodes, and pin it. The port filter needs the last two.
            # It also keeps other pods from the inner ports, unless network.allow has their addresses.
            capabilities: {add: [SYS_NICE, IPC_LOCK, SYS_PTRACE, NET_ADMIN]}
          resources:
            limits:
              huawei.com/Ascend910: 16      # the name in `kubectl describe node`
              # Only with `huge_pages: true` below datasystem. Kubernetes then also needs a limit for memory:
              # hugepages-2Mi: 512000Mi
          # No memory limit: it would include the KV cache and the page cache, and kill the engines.
          #
          # With hostNetwork, the kubelet reaches the API on 127.0.0.1.
          # Succeeds when yrnode supervises the components. The weights may load for half an hour afterwards.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 8470, path: /livez}
            periodSeconds: 5
            failureThreshold: 60
          # Succeeds when all components of this node are ready.
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 8470, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          # No livenessProbe: it would restart the container with its running engines. The first process already
          # restarts a yrnode that has crashed or hangs. See docs/guides/install.md.
          volumeMounts:
            - {name: cluster, mountPath: /etc/yrnode, readOnly: true}
            - {name: certs, mountPath: /etc/yrnode-tls/certs, readOnly: true}
            - {name: state, mountPath: /var/lib/yrnode}
            - {name: log, mountPath: /var/log/yrnode}
            - {name: shm, mountPath: /dev/shm}
            - {name: models, mountPath: /home/models, readOnly: true}
            # Remove these five if Ascend Docker Runtime is installed, which mounts them itself.
            - {name: driver, mountPath: /usr/local/Ascend/driver, readOnly: true}
            - {name: dcmi, mountPath: /usr/local/dcmi, readOnly: true}
            - {name: npu-smi, mountPath: /usr/local/bin/npu-smi, readOnly: true}
            - {name: install-info, mountPath: /etc/ascend_install.info, readOnly: true}
            - {name: hccn, mountPath: /etc/hccn.conf, readOnly: true}
      volumes:
        # Mounted as a directory, because a file mounted with subPath is never updated.
        - {name: cluster, configMap: {name: yrnode-cluster}}
        - {name: certs, secret: {secretName: yrnode-certs, defaultMode: 256}}  # mode 0400
        # etcd's data and the group records must survive the pod.
        - {name: state, hostPath: {path: /var/lib/yrnode, type: DirectoryOrCreate}}
        - {name: log, hostPath: {path: /var/log/yrnode, type: DirectoryOrCreate}}
        # For vLLM's queues. The default of Kubernetes is 64 MiB. It is deleted with the pod, including files of killed
        # engines. /run/yrnode is not mounted for the same reason.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 16Gi}}
        - {name: models, hostPath: {path: /home/models, type: Directory}}  # change
        - {name: driver, hostPath: {path: /usr/local/Ascend/driver, type: Directory}}
        - {name: dcmi, hostPath: {path: /usr/local/dcmi, type: Directory}}
        - {name: npu-smi, hostPath: {path: /usr/local/bin/npu-smi, type: File}}
        - {name: install-info, hostPath: {path: /etc/ascend_install.info, type: File}}
        - {name: hccn, hostPath: {path: /etc/hccn.conf, type: File}}
