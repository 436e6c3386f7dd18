/* The advice of explain/incidents/advice.py in Chinese, by kind and with the same placeholders. */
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
  "engine-fault": "无需处理：将自动重启，异常详情见各 rank 的日志。",
  "recovering": "无需处理：引擎正在恢复，无需重启；若恢复失败，{target} 将自动重启。",
  "scaled-down": "如需恢复全部 rank，请在 {node} 正常后择机重启 {target}；重启期间 {target} 不提供服务。",
  "not-answering": "如持续如此，请在 {node} 上查看日志；{target} 是否以及何时重启，见上一行。",
  "asleep": "在你唤醒它之前，不会向它发送测试请求，也不会重启它。",
  "slow-recovery": "如长时间未恢复，请在 {node} 上查看等待的原因。",
  "internal-error": "如长时间未恢复，请在 {node} 上收集诊断包并反馈问题。",
  "device-busy": "如长时间未恢复，请在 {node} 上结束该进程，之后启动将自动继续。",
  "insufficient-memory": "如长时间未恢复，请释放 {node} 的内存，或调低 datasystem.shared_memory。",
  "wrong-answers": "需要处理：请重启 {target}；若回答仍然错误，请检查模型文件、{node} 的设备和缓存。",
  "model-collapsed": "需要处理：yrnode 只会自动重启一次；请检查模型文件和 {node} 的设备，然后重启 {target}。",
  "port-in-use": "需要处理：请在 {node} 上释放该端口，之后启动将自动继续。",
  "leftovers": "需要处理：请在 {node} 上清除该残留，之后启动将自动继续。",
  "task-limit": "需要处理：请在 {node} 上调高 TasksMax 或容器的进程数上限。",
  "resource-low": "需要处理：请在 {node} 上调高该上限；如用量持续增长，请在耗尽之前择机重启。",
  "disk-full": "需要处理：请清理 {node} 的磁盘空间，之后 yrnode 将自动继续。",
  "mount-unresponsive": "需要处理：请修复 {node} 上的挂载点，之后将自动恢复。",
  "node-lost": "需要处理：请将 {node} 开机或恢复其网络；仅当该节点不再开机时，才将其隔离，并上线不含该节点的修订版本。",
  "daemon-absent": "需要处理：请在 {node} 上启动 yrnode，或修复其与 etcd 的连接。",
  "node-conflict": "需要处理：请确保有且只有一台机器使用 {node} 的名称和地址。",
  "nodes-differ": "需要处理：请在所有节点上安装相同的版本，然后重启 yrnode。",
  "etcd-full": "需要处理：请释放 etcd 的存储空间或授予缺少的权限，否则任何组件都无法重启。",
  "service-failed": "无需处理：yrnode 将逐一重启各部分，直到请求得到应答。",
  "no-remedy": "需要处理：请查看路由及其后端各组的日志，并检查它们之间的网络，查明原因。",
  "not-routed": "需要处理：请在 {node} 上查看路由的日志，然后重启路由。",
  "configuration": "需要处理：请修正集群文件，然后应用并上线。",
  "revision-blocked": "需要处理：请在 {node} 上排除该问题，或应用其他修订版本，之后启动将自动继续。",
  "data-corrupted": "需要处理：请在 {node} 上移走损坏的数据，然后在该节点上执行重启命令。",
  "restart-limit": "需要处理：请在 {node} 上查明原因，然后在该节点上执行重启命令。",
  "repeated-failures": "需要处理：请在 {node} 上查明原因；yrnode 会继续重试，间隔逐渐延长。",
  "paused": "需要处理：解除暂停之前，不会自动重启。",
  "operator": "将保持停止，直到在 {node} 上手动启动。",
};

/* The same for ERROR_ADVICE. The meanings and cures are those of model/known_errors.py. */
const ERROR_ADVICE_ZH = {
  "cannot-start": "需要处理：无法在 {node} 上启动：{meaning}；请{cure}。yrnode 会继续重试，间隔逐渐加长。",
  "act": "{advice}{meaning}；请{cure}。",
  "wait": "{advice}{meaning}；若反复出现，请{cure}。",
};

/* The same for api/config_notices.py. */
const NOTICES_ZH = {
  "rejected": "修订版本 {current} 未通过 {nodes} 的校验；请在相应节点上排除问题，或应用修正后的文件。",
  "returned": "修订版本 {failed} 运行失败，{target} 已自动回滚到修订版本 {running}；请应用修正后的文件，或重试。",
  "flags-rejected": "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线，但参数未通过 {node} 上 vLLM 的校验；请应用修正后的文件。",
  "withdrawn": "{target} 的上线已撤回，继续运行修订版本 {running}。",
  "no-revision": "本节点尚未获得修订版本，暂不启动 etcd 以外的组件；请等待，或应用一份集群文件。",
  "requested": "{target} 仍在运行修订版本 {running}；上线已开始，将自动继续。",
  "pending": "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线。",
  "flags-checking": "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线；{node} 上的 vLLM 正在校验参数。",
  "flags-accepted": "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线；参数已通过 {node} 上 vLLM 的校验。",
  "flags-not-checked": "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线；{node} 上的 vLLM 无法校验参数。",
  "stopped": "{target} 已停止，启动时将使用修订版本 {current}。",
  "removed": "修订版本 {current} 已移除 {target}，该组将继续运行，直到手动停止。",
  "unapplied": "{nodes} 上的集群文件已修改，但尚未应用；请在相应节点上查看差异。",
  "unused": "{nodes} 可以关机：修订版本 {current} 和各组均已不再使用；以下命令只能在相应节点上执行。",
};

/* The same for explain/incidents/repetition_advice.py. */
const PATTERNS_ZH = {
  "time-of-day": "均发生在不同日期的 {value} 前后",
  "device": "同一设备出错：{value}",
  "exhaustion": "同一种资源耗尽：{value}",
  "uptime": "均发生在启动后约 {value}",
  "exception": "每次都是正常启动后出现同一异常：{value}",
  "rank": "同一个 rank：{value}",
  "node": "同一个节点：{value}",
  "fault": "同一种故障：{value}",
  "restart": "均紧随 {value} 的重启",
  "etcd-outage": "均紧随 etcd 中断",
  "mount-outage": "均紧随挂载点 {value} 无响应",
  "node-outage": "均紧随节点 {value} 不可达",
  "node-check": "均紧随节点的 {value} 检查失败",
  "resource-warning": "均紧随资源即将耗尽的告警",
  "clock-change": "均紧随时钟变更或主机停顿",
  "operator-command": "均紧随命令 yrnode {value}",
};
const PATTERN_ADVICE_ZH = {
  "neighbour": "为避免再次发生，请消除此前事件的根因，它很可能是诱因。",
  "time-of-day": "为避免再次发生，请查找在该时刻运行的定时任务或客户端。",
  "device": "需要处理：很可能是硬件故障；请在 {node} 上检测该 NPU，并将其更换或停用。",
  "exhaustion": "为避免再次发生，请在 {node} 上调高上限，或查明用量持续增长的原因。",
  "uptime": "为避免再次发生，请排查资源泄漏或到期失效；在此之前可提前择机重启。",
  "exception": "需要处理：每次启动均正常，很可能由某个请求触发；请在 {node} 的日志中找到该请求，并停止发送它的客户端。",
  "rank": "为避免再次发生，请在 {node} 上排查该 rank 的特殊之处：设备、链路或其他程序。",
  "node": "为避免再次发生，请检查 {node} 的硬件、网络和其他程序。",
  "fault": "为避免再次发生，请在 {node} 上查明原因；重启无法根除该故障。",
};

/* Values that stand for an unknown place. */
const PLACES_ZH = new Map([["any node", "任一节点"], ["the hosts", "主机"]]);

function describeAdvice(advice, templates = ADVICE_ZH) {
  const template = lang === "zh" && (PATTERN_ADVICE_ZH[advice.values.pattern] ?? templates[advice.kind]);
  if (!template) return advice.text;
  const error = ERRORS_ZH[advice.values.error], values = {...advice.values, ...error};
  const whole = error ? ERROR_ADVICE_ZH[values.error_form].replace("{advice}", template) : template;
  const text = whole.replace(/\{(\w+)\}/g, (_, name) => PLACES_ZH.get(values[name]) ?? values[name]);
  return text.replace(/(\p{Script=Han}) (?=\p{Script=Han})/gu, "$1");
}
