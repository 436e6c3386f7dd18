/* Chinese names of the values in the status and the events, with the terms of the Chinese documentation of Kubernetes,
   vLLM Ascend and openYuanrong. PHRASES has the English phrase of each event type; the daemon inserts it,
   and WORDS_ZH from explain/incidents/chinese.py. Cards arrive in both languages. */
const ZH = {
  ...WORDS_ZH,
  // the headline
  "as of": "更新于", "all components": "所有组件", "stopped by an operator": "已被手动停止",
  "headline-changed": "服务状态变化",
  "expected ready in about {0}": "预计约 {0}后就绪", "healing of {0} paused for {1}": "{0} 的自愈已暂停 {1}",
  "no connection to yrnode on this node; try the page of another node": "无法连接本节点的 yrnode，请尝试打开其他节点的页面。",
  "everything below is outdated: it is the state of {0}": "以下内容已过时，是 {0} 的状态。",
  // incidents
  "only on {0}": "仅在 {0} 上执行",
  "Open incidents": "当前故障", "Problems": "当前问题", "History": "故障历史", "incident": "故障", "recovery": "恢复进度",
  "Repeated faults": "重复故障", "open for {0}": "未恢复，已持续 {0}",
  "over after {0}": "已结束，历时 {0}", "end not recorded": "未记录结束时间", "no incidents yet": "暂无故障记录",
  "detected": "发现故障", "recovery-ended": "引擎内恢复结束", "cleaned-up": "清理完成", "started": "开始启动", "routed": "加入路由",
  "incident-opened": "故障发生", "incident-corrected": "故障源已更正", "incident-merged": "故障已合并", "incident-closed": "故障结束",
  // traffic
  "relay": "中继", "relay on {0}, since its start": "{0} 上的中继（自启动以来）", "{0} answered": "已应答 {0}", "{0} delayed": "曾等待 {0}",
  "{0} resumed": "已续传 {0}", "{0} refused": "已拒绝 {0}", "{0} lost": "已丢失 {0}", "{0} waiting": "等待中 {0}",
  "{0} queued": "排队中 {0}",
  "Traffic": "流量", "requests/s": "请求数/秒", "tokens/s": "输出 token/秒", "errors/s": "错误数/秒", "waiting": "等待中",
  "TTFT": "首 token 时延", "TPOT": "token 间隔", "KV cache": "KV cache 使用率", "total": "合计", "clients": "客户端", "model": "模型",
  "peak {0}": "峰值 {0}", "without {0}": "未计入 {0}", "shaded: incidents": "阴影为故障时段", "spare": "备用节点",
  "median TTFT of clients": "客户端首 token 时延（中位数）", "mean TPOT of clients": "客户端 token 间隔（平均）",
  "mean request duration": "请求耗时（平均）", "Recent failed requests": "最近失败的请求",
  "{0} in the last hour at all relays; the worst are first": "所有中继最近 1 小时内共 {0} 个，严重的在前",
  "latest {0}": "最新 {0}", "axis 0–{0}": "纵轴 0–{0}", "outdated": "已过时", "without the clients of {0}": "未计入 {0} 的客户端", "arrival": "到达时间", "status": "状态码",
  "outcome": "结果", "request ID": "请求 ID", "last attempt": "最后一次尝试", "duration": "耗时",
  "API keys": "API 密钥", "key": "密钥", "(no key)": "（无密钥）", "open requests": "在途请求", "of them waiting": "其中排队",
  "output tokens so far": "在途已输出 token", "requests in 1 h": "近 1 小时请求数", "prompt tokens in 1 h": "近 1 小时输入 token",
  "output tokens in 1 h": "近 1 小时输出 token", "outdated: {0} does not respond": "已过时：{0} 无响应",
  "errors leave out the clients' own mistakes: status 4xx, except 429": "错误数不含客户端自身的错误，即除 429 以外的 4xx 响应。",
  "gap on {0}, {1} to {2}": "{0} 上 {1} 至 {2} 的记录不完整", "{0} requests lack records or tokens": "{0} 个请求缺少记录或 token 数",
  "a process of the relay died; {0} requests were lost, and their tokens are unknown": "中继进程异常退出，丢失 {0} 个请求，其 token 数未知",
  "the machine stopped; {0} requests were lost, and its last records and tokens are missing": "主机停机，丢失 {0} 个请求，停机前的记录和 token 数缺失",
  "the access log lacks {0} requests; the usage is complete": "访问日志缺少 {0} 个请求，用量统计不受影响",
  "request lost": "请求丢失", "refused by the relay": "被中继拒绝", "rejected by the rank": "被 rank 拒绝",
  // NPUs and logs
  "NPUs": "NPU 健康状态与显存", "OK": "正常", "Warning": "一般告警", "Alarm": "重要告警", "Critical": "紧急告警",
  "read {0} ago": "{0}前读取", "npu-smi lists no NPUs": "npu-smi 未列出任何 NPU", "log": "日志",
  "{0} nodes with healthy NPUs": "{0} 个节点的 NPU 均正常",
  // availability
  "Availability": "可用性", "{0} % available": "可用率 {0} %", "planned": "计划内", "unplanned": "计划外",
  "requests in flight on failed components": "故障发生时受影响的在途请求", "at least {0}": "至少 {0}", "machine-present": "机器已就位",
  "times and causes": "时段及原因", "no record of this time": "该时段没有记录", "no-record": "该时段没有 yrnode 在记录",
  "cut-off": "其他节点均无响应，本节点可能已断网",
  "no-report": "缺少 etcd 或其他节点的状态", "Single points of failure": "单点故障",
  "etcd is unavailable: other nodes may have recorded more": "etcd 不可用，其他节点的记录可能更完整。",
  // check results
  "ok": "通过", "fail": "失败",
  // events of components
  "backing-off": "回退后重新启动", "adopted": "已接管", "starting-slowly": "启动缓慢", "check-passed": "检查恢复通过",
  "successor-starting": "正在启动接替的实例", "successor-failed": "接替的实例启动失败", "process-replaced": "已替换一个进程",
  "system-detail": "系统详情",
  // events of groups
  "group-restarting": "整组重启中", "group-starting": "整组启动中", "group-failed": "整组失败",
  "group-recovering": "引擎内恢复中", "group-recovered": "引擎内恢复完成",
  "group-record-restored": "组记录已恢复", "group-failures-reset": "失败计数已清零",
  // revisions
  "Configuration": "配置变更", "revision": "修订版本", "revision-current": "已更新", "revision-rejected": "未通过本节点校验",
  "revision-restored": "已重新写入 etcd", "revision-changed": "切换修订版本", "revision-returned": "回滚到上一个稳定的修订版本",
  "operator-apply": "请求应用配置", "operator-rollout": "请求上线",
  // events of the router
  "backend-added": "已加入路由", "backend-removed": "已移出路由", "rank-deregistered": "已从路由注销",
  "deregistration-failed": "从路由注销失败",
  // the escalation
  "remedy-started": "尝试修复",
  "remedy-helped": "已恢复", "remedies-exhausted": "需要人工处理",
  // events of notifications
  "notification-sent": "已发送", "notification-failed": "发送失败",
  // events of etcd
  "etcd-available": "可用", "etcd-writes-rejected": "拒绝写入",
  "etcd-writes-accepted": "恢复写入", "etcd-cluster-created": "创建新集群", "etcd-member-starting": "使用已有数据启动",
  "etcd-member-joining": "正在加入集群", "etcd-member-added": "已加入集群成员", "etcd-member-removed": "已移出集群成员",
  "etcd-member-promoted": "已成为投票成员", "etcd-member-updated": "已更正 peer 地址", "etcd-found": "已在其他节点找到",
  "operator-recover-etcd": "请求恢复 etcd",
  "etcd-member-waiting": "等待中", "etcd-data-set-aside": "数据已移至别处",
  // events of operators' requests
  "operator-start": "请求启动", "operator-stop": "请求停止", "operator-restart": "请求重启", "operator-pause": "请求暂停",
  "operator-resume": "请求恢复", "operator-fence": "请求隔离",
  "operator-add-key": "API key 已添加", "operator-revoke-key": "API key 已吊销", "operator-restore": "备份已恢复",
  "operator-replace": "请求替换", "node-replaced": "已被替换", "operator-drain": "请求清空", "operator-clean": "残留已清理",
  "request-accepted": "请求已接受", "request-rejected": "请求被拒绝", "fence-removed": "隔离已解除", "drained": "已清空",
  "drain-timeout": "清空超时", "drill": "故障演练",
  // events of other nodes
  "node-unreachable": "不可达", "node-reachable": "恢复可达",
  // events of yrnode
  "node-killed": "与所有组件一同被终止", "lease-expired": "etcd 租约已过期",
  "node-ready": "就绪", "node-not-ready": "未就绪", "shutting-down": "正在停止", "detached": "已退出，组件继续运行",
  "action-failed": "等待中", "state-file-problem": "状态文件异常", "reconcile-failed": "内部错误", "task-failed": "内部错误",
  "protocol-mismatch": "协议版本不一致", "protocol-mismatch-resolved": "协议版本恢复一致",
  "api-port-in-use": "API 端口被占用", "api-listening": "API 已监听", "events-skipped": "部分事件已跳过",
  // phases of a start
  "imports": "导入模块", "weights": "加载权重", "compilation": "编译", "warm-up": "预热", "first-answer": "首次响应",
  // use of the cache
  "no-data": "无数据", "idle": "无请求", "not-configured": "未配置外部缓存", "worker-not-ready": "数据系统 Worker 未就绪",
  "connector-inactive": "未查询外部缓存", "local-only": "仅本地命中", "cold": "冷缓存", "no-hits": "未命中", "hits": "命中",
  "failing": "外部缓存故障",
  // other nodes, and backends of the router
  "up": "在线", "absent": "离线", "fenced": "已隔离", "regular": "常规", "in": "已加入", "leaving": "移出中", "out": "未加入",
  // the page
  "Routers": "各节点的路由",
  "Skip to content": "跳到正文", "live": "实时更新", "connecting": "连接中", "connection lost, reconnecting": "连接已断开，正在重连",
  "Groups": "组", "Components of this node": "本节点的组件", "Router": "路由", "Cache hit rates": "缓存命中率", "Nodes": "节点",
  "Events": "事件", "version": "版本", "for": "已持续", "ago": "前", "minutes": "分钟", "now": "现在",
  "postponed": "已推迟", "task failed": "任务失败", "unfinished requests": "未完成的请求",
  "{0} more": "另有 {0} 项", "{0} nodes": "{0} 个节点", "names": "节点列表", "loading": "加载中",
  "checks": "检查", "not run yet": "尚未运行", "generation": "代数", "restarts": "重启次数",
  "waits for": "正在等待", "last failure": "上次失败", "stop": "停止",
  "with progress, at most": "持续有进展时最长",
  "typically": "通常", "slow": "缓慢", "local": "本地", "external": "外部", "effective": "总计",
  "in the last minute": "最近 1 分钟", "this node": "本节点", "latest events of this node": "本节点最近的事件",
};
const UNITS = {en: [" d", " h", " min", " s"], zh: [" 天", " 小时", " 分", " 秒"]};
let lang = "en";

/* Translates a text, and inserts the values for {0} and {1}. */
function t(text, ...values) {
  return (lang === "zh" ? ZH[text] ?? text : text).replace(/\{(\d)\}/g, (placeholder, i) => values[i] ?? placeholder);
}

const bracket = (text) => text && (lang === "zh" ? `（${text}）` : ` (${text})`);
const comma = () => (lang === "zh" ? "、" : ", ");
const semicolon = () => (lang === "zh" ? "；" : "; ");
const colon = () => (lang === "zh" ? "：" : ": ");

/* "3 min 20 s": the two largest units. */
function formatDuration(seconds) {
  const s = Math.max(0, Math.floor(seconds));
  const parts = [Math.floor(s / 86400), Math.floor(s / 3600) % 24, Math.floor(s / 60) % 60, s % 60];
  const first = parts.findIndex((n) => n > 0);
  if (first < 0) return "0" + UNITS[lang][3];
  const shown = parts.slice(first, first + 2).map((n, i) => [n, UNITS[lang][first + i]]).filter(([n]) => n > 0);
  return shown.map(([n, unit]) => n + unit).join(" ");
}

/* The parts of the line in the log: "rank/serve/0 starting (generation 2): group restart, …". In Chinese, the kind of
   the cause comes before a message that is only English, such as one of an earlier release. */
function describeEvent(event) {
  const zh = lang === "zh";
  const phrase = zh ? t(event.type) : PHRASES[event.type] ?? event.type;
  const generation = !event.generation ? "" : zh ? `（第 ${event.generation} 代）` : ` (generation ${event.generation})`;
  const message = [event.message, event.detail && `[${event.detail}]`].filter(Boolean).join(" ");
  const needsKind = zh && !/\p{Script=Han}/u.test(event.message);
  const reason = needsKind && event.reason && t(event.reason) !== phrase ? t(event.reason) : "";
  return {phrase: phrase + generation, reason, message};
}
