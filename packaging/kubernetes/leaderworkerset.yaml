# yrnode with LeaderWorkerSet, on two Atlas 800 A2 with 8 NPUs each. Leader and workers have the same pod, because yrnode
# chooses the head of a group itself.
# Edit the lines marked "change". daemonset.yaml explains the settings that have no comment here.
#
# Without certificates, any host in the network could run programs as root in the pods. Save cluster.yaml below, and run:
#   yrnode certs --shared --config cluster.yaml
#   kubectl create secret generic yrnode-certs --from-file=ca/all/certs
apiVersion: v1
kind: ConfigMap
metadata: {name: yrnode-cluster-lws}
data:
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
    env_from:
      - /usr/local/Ascend/ascend-toolkit/set_env.sh
      - /usr/local/Ascend/nnal/atb/set_env.sh
    groups:
      serve:
        ranks: {npu-1: 1, npu-2: 1}
        tensor_parallel: 8
        mode: headless
        port: 1025
        model: /home/models/GLM-5-w4a8    # change: directory of the weights
        args: {served-model-name: glm-5, max-model-len: 131072, quantization: ascend, trust-remote-code: true}
        kv_connector: {ascend_store: {backend: yuanrong}}
---
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata: {name: glm5}
spec:
  # One set, because the cluster file names the machines.
  replicas: 1
  # Not LeaderReady: the leader is ready only when the whole group is, so the other pods would never be created.
  startupPolicy: LeaderCreated
  # An update replaces the whole set.
  rolloutStrategy:
    type: RollingUpdate
    rollingUpdateConfiguration: {maxUnavailable: 1}
  leaderWorkerTemplate:
    size: 2
    # Not RecreateGroupOnPodRestart: yrnode restarts the group on all machines itself, and keeps etcd and the cache on
    # the others.
    restartPolicy: None
    workerTemplate:
      metadata: {labels: {app: yrnode-lws}}
      spec:
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms:
                - matchFields:            # change: the nodes of the cluster file, one term each
                    - {key: metadata.name, operator: In, values: [npu-1]}
                - matchFields:
                    - {key: metadata.name, operator: In, values: [npu-2]}
          # One pod per machine.
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              - labelSelector: {matchLabels: {app: yrnode-lws}}
                topologyKey: kubernetes.io/hostname
        hostNetwork: true
        dnsPolicy: ClusterFirstWithHostNet
        terminationGracePeriodSeconds: 300
        containers:
          - name: yrnode
            image: yrnode:1               # change
            env:
              - name: YRNODE_NODE
                valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            securityContext:
              capabilities: {add: [SYS_NICE, IPC_LOCK, SYS_PTRACE, NET_ADMIN]}
            resources:
              limits:
                huawei.com/Ascend910: 8
            startupProbe:
              httpGet: {host: 127.0.0.1, port: 8470, path: /livez}
              periodSeconds: 5
              failureThreshold: 60
            readinessProbe:
              httpGet: {host: 127.0.0.1, port: 8470, path: /readyz}
              periodSeconds: 5
              timeoutSeconds: 3
              failureThreshold: 2
            volumeMounts:
              - {name: cluster, mountPath: /etc/yrnode, readOnly: true}
              - {name: certs, mountPath: /etc/yrnode-tls/certs, readOnly: true}
              - {name: state, mountPath: /var/lib/yrnode}
              - {name: log, mountPath: /var/log/yrnode}
              - {name: shm, mountPath: /dev/shm}
              - {name: models, mountPath: /home/models, readOnly: true}
              - {name: driver, mountPath: /usr/local/Ascend/driver, readOnly: true}
              - {name: dcmi, mountPath: /usr/local/dcmi, readOnly: true}
              - {name: npu-smi, mountPath: /usr/local/bin/npu-smi, readOnly: true}
              - {name: install-info, mountPath: /etc/ascend_install.info, readOnly: true}
              - {name: hccn, mountPath: /etc/hccn.conf, readOnly: true}
        volumes:
          - {name: cluster, configMap: {name: yrnode-cluster-lws}}
          - {name: certs, secret: {secretName: yrnode-certs, defaultMode: 256}}  # mode 0400
          - {name: state, hostPath: {path: /var/lib/yrnode, type: DirectoryOrCreate}}
          - {name: log, hostPath: {path: /var/log/yrnode, type: DirectoryOrCreate}}
          - {name: shm, emptyDir: {medium: Memory, sizeLimit: 16Gi}}
          - {name: models, hostPath: {path: /home/models, type: Directory}}  # change
          - {name: driver, hostPath: {path: /usr/local/Ascend/driver, type: Directory}}
          - {name: dcmi, hostPath: {path: /usr/local/dcmi, type: Directory}}
          - {name: npu-smi, hostPath: {path: /usr/local/bin/npu-smi, type: File}}
          - {name: install-info, hostPath: {path: /etc/ascend_install.info, type: File}}
          - {name: hccn, hostPath: {path: /etc/hccn.conf, type: File}}
