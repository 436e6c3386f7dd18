/* The advice of policy/incidents/advice.py in Chinese, by kind and with the same placeholders. */
const ADVICE_ZH = {
  "exited": "无需处理：将自动重启；日志位于 {node}。",
  "check-failed": "无需处理：将自动重启；日志位于 {node}。",
  "hung": "无需处理：将自动重启；日志位于 {node}。",
  "start-timeout": "无需处理：将自动重启；日志位于 {node}。",
  "start-failed": "无需处理：将自动重启；日志位于 {node}。",
  "worker-restarted": "无需处理：将自动重启；日志位于 {node}。",
  "killed": "无需处理：将自动重启；如需排查信号来源，可查看 {node} 的系统日志。",
  "out-of-memory": "无需处理：将自动重启；为避免再次发生，请调低 datasystem.shared_memory，或提高 {node} 的内存上限。",
  "host-killed": "无需处理：所有组件将自动重启；如需排查原因，可查看 {node} 的系统日志或容器运行时。",
  "recovered": "无需处理：重启不再等待 {node}，将自动继续。",
  "etcd-data-lost": "无需处理：将自动恢复；缓存可能被清空。",
  "ring-lost": "无需处理：所有 Worker 将自动重启；缓存会被清空。",
  "etcd-membership": "如长时间未恢复，请检查 {etcd} 上的 etcd：只有其余成员构成多数派时，yrnode 才会更换成员。",
  "etcd-unavailable": "如长时间未恢复，请检查运行 etcd 的 {etcd} 及网络。",
  "check-postponed": "如长时间未消失，请修正集群文件中的 checks 并重新执行 apply。",
  "check-warning": "如长时间未恢复，请在 {node} 上查看日志；仅此项检查失败不会触发重启。",
  "slow-recovery": "如长时间未恢复，请在 {node} 上查看等待的原因。",
  "internal-error": "如长时间未恢复，请在 {node} 上收集诊断包并反馈问题。",
  "device-busy": "如长时间未恢复，请在 {node} 上结束该进程，之后启动将自动继续。",
  "insufficient-memory": "如长时间未恢复，请释放 {node} 的内存，或调低 datasystem.shared_memory。",
  "port-in-use": "需要处理：请在 {node} 上释放该端口，之后启动将自动继续。",
  "leftovers": "需要处理：请在 {node} 上清除该残留，之后启动将自动继续。",
  "task-limit": "需要处理：请在 {node} 上调高 TasksMax 或容器的进程数上限。",
  "disk-full": "需要处理：请清理 {node} 的磁盘空间，之后 yrnode 将自动继续。",
  "mount-unresponsive": "需要处理：请修复 {node} 上的挂载点，之后将自动恢复。",
  "node-lost": "需要处理：请将 {node} 开机或恢复其网络；仅当该节点不再开机时，才将其隔离并从集群文件中移除。",
  "daemon-absent": "需要处理：请在 {node} 上启动 yrnode，或修复其与 etcd 的连接。",
  "node-conflict": "需要处理：请确保有且只有一台机器使用 {node} 的名称和地址。",
  "nodes-differ": "需要处理：请在所有节点上安装相同的集群文件和版本，然后重启 yrnode。",
  "etcd-full": "需要处理：请释放 etcd 的存储空间，否则任何组件都无法重启。",
  "not-routed": "需要处理：请在 {node} 上查看路由的日志，然后重启路由。",
  "configuration": "需要处理：请修正集群文件并在所有节点上重启 yrnode，然后在 {node} 上重启 {target}。",
  "data-corrupted": "需要处理：请在 {node} 上移走损坏的数据，然后在该节点上执行重启命令。",
  "restart-limit": "需要处理：请在 {node} 上查明原因，然后在该节点上执行重启命令。",
  "repeated-failures": "需要处理：请在 {node} 上查明原因；yrnode 会继续重试，间隔逐渐延长。",
  "paused": "需要处理：解除暂停之前，不会自动重启。",
  "operator": "将保持停止，直到在 {node} 上手动启动。",
};

/* Values that stand for an unknown place. */
const PLACES_ZH = new Map([["any node", "任一节点"], ["the hosts", "主机"]]);

function describeAdvice(advice) {
  const template = lang === "zh" && ADVICE_ZH[advice.kind];
  if (!template) return advice.text;
  const text = template.replace(/\{(\w+)\}/g, (_, name) => PLACES_ZH.get(advice.values[name]) ?? advice.values[name]);
  return text.replace(/(\p{Script=Han}) (?=\p{Script=Han})/gu, "$1");
}
