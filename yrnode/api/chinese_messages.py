# ruff: noqa: RUF001
"""The Chinese forms of the daemon's messages, for `web/messages.js`. Other nodes send a message as English text.

    {message}    a smaller message, which is translated in turn
    {own}        a text of the operator or of another program, which stays as it is
    {name}, {names}, {component}, {number}

A message without a template loses nothing: the page shows its kind, and folds the English original.
"""

_VERBS = {
    "start": "启动",
    "stop": "停止",
    "restart": "重启",
    "drain": "清空",
    "pause": "暂停",
    "resume": "恢复",
    "rollback": "回滚",
    "fence": "隔离",
    "replace": "替换",
}

_COMMANDS = {
    **{f"{verb} requested by {{name}} on {{name}}": f"{{0}} 在 {{1}} 上请求{zh}" for verb, zh in _VERBS.items()},
    **{
        f"{verb} requested by {{name}} on {{name}}: {{own}}": f"{{0}} 在 {{1}} 上请求{zh}：{{2}}"
        for verb, zh in _VERBS.items()
    },
    "rollout of revision {number} requested by {name} on {name}": "{1} 在 {2} 上请求上线修订版本 {0}",
    "drill {name} requested by {name} on {name}": "{1} 在 {2} 上请求故障演练 {0}",
    "{name} requested by {name} (uid {own})": "{0}，由 {1} 执行",
    "by {name} (uid {own})": "由 {0} 执行",
    "applied by {name} on {name}": "由 {0} 在 {1} 上应用",
    "declared powered off by {name}": "已由 {0} 确认关机",
    "all groups are stopped by {message}": "所有组已被{0}停止",
    "an operator": "运维人员",
    "yrnode was shut down on {name}": "{0} 上的 yrnode 已停止",
    "yrnode is shutting down": "yrnode 正在停止",
    "first start": "首次启动",
}

_PROCESSES = {
    "{component} on {name} {message}": "{1} 上的 {0} {2}",
    "{component} on {name}": "{1} 上的 {0}",
    "was killed by {name}": "被 {0} 终止",
    "killed by {name}": "被 {0} 终止",
    "exited with code {number}": "退出，退出码 {0}",
    "failed check {name}": "未通过检查 {0}",
    "passed checks {names}": "已通过检查 {0}",
    "{name} has exited": "{0} 已退出",
    "{name} has failed": "{0} 已失败",
    "{name} is {message}": "{0} {1}",
    "group restart": "整组重启",
    "incident {name}": "故障 {0}",
    "waits for {message}": "正在等待：{0}",
    "check {name}": "检查 {0}",
    "generation {number}": "第 {0} 代",
    "after {message}": "历时 {0}",
    "revision {number}": "修订版本 {0}",
    "revision {number} replaces revision {number}": "修订版本 {0} 取代修订版本 {1}",
    "not loaded yet": "尚未加载",
    "{name}: {own} -> {own}": "{0}：{1} → {2}",
}

_NODES = {
    "node {name} {message}": "节点 {0} {1}",
    "is {message}": "{0}",
    "does not respond": "无响应",
    "no answer": "无响应",
    "lost its power or its network": "已断电或断网",
    "no report from node {name}": "节点 {0} 未上报状态",
    "has not reported for generation {number}": "尚未上报第 {0} 代的状态",
    "{name} has not reported for generation {number}": "{0} 尚未上报第 {1} 代的状态",
    "yrnode does not report there": "该节点的 yrnode 未上报状态",
    "other nodes are reached only with certificates": "有证书才能访问其他节点",
}

_ROUTING = {
    "group {name} is being drained: {message}": "正在清空组 {0}：{1}",
    "is being drained: {message}": "正在清空：{0}",
    "group {name} is {message}": "组 {0} {1}",
    "group {name} was never started": "组 {0} 尚未启动过",
    "still generation {number}, its group is {number}": "仍是第 {0} 代，而其所在组已是第 {1} 代",
    "stopping on node {name}: {message}": "正在节点 {0} 上停止：{1}",
    "a rank on {name} refuses connections": "{0} 上的 rank 拒绝连接",
    "not in the router": "尚未加入路由",
    "from the router": "从路由访问",
    "its first probes": "首次探测",
    "receives regular requests": "开始接收请求",
    "the router on {name} still has the ranks": "{0} 上的路由尚未移出这些 rank",
    "the router finishes its requests": "路由正在完成其请求",
    "decode may still fetch their blocks": "decode 可能仍在读取其 KV 块",
    "{name} has 1 request": "{0} 还有 1 个请求",
    "{name} has {number} requests": "{0} 还有 {1} 个请求",
    "{name} does not report its requests": "{0} 未上报其请求数",
    "all requests finished after {message}": "所有请求已完成，历时 {0}",
    "{number} requests not finished after {message}": "{1}后仍有 {0} 个请求未完成",
    "its access log has not been read yet": "尚未读取其访问日志",
    "its access log cannot be read: {own}": "无法读取其访问日志：{0}",
    "its access log lacks requests of the last minute": "其访问日志缺少最近 1 分钟的请求",
    "router.access_log_size is 0": "router.access_log_size 为 0",
}

_ETCD = {
    "etcd {name} {name}: Cannot connect to host {own}]": "无法连接 etcd {0}",
    "no response": "无响应",
    "after an outage of {message}": "中断 {0}后",
    "etcd lost data": "etcd 丢失了数据",
    "cluster state not read yet": "尚未读取集群状态",
    "no updates of the cluster state from etcd": "未从 etcd 收到集群状态的更新",
    "this daemon is not registered in etcd": "本节点的 yrnode 未在 etcd 中注册",
    "running components are not affected": "运行中的组件不受影响",
    "restarts are postponed": "重启已推迟",
    "restart postponed": "重启已推迟",
    "start of generation {number} postponed": "第 {0} 代的启动已推迟",
    "requests not written to etcd yet: {names}": "尚未写入 etcd 的请求：{0}",
    "requests made on other nodes do not reach this node": "在其他节点上发出的请求无法到达本节点",
}

_CHECKS = {
    "Connection refused": "连接被拒绝",
    "HTTP {number}": "HTTP {0}",
    "pid {number} ({name}, state {name})": "pid {0}（{1}，状态 {2}）",
    "{name} (pid {number})": "{0}（pid {1}）",
    "{name} {name}: {number} MB free": "{0} {1}：剩余 {2} MB",
    "{number} in flight": "{0} 个在途请求",
    "making progress": "正在处理",
    "engine processes are running": "引擎进程正在运行",
    "all its processes report": "所有进程均已上报",
    "no request sent yet": "尚未发送请求",
    "not tested, because {message}": "未测试：{0}",
    "an interrupted test stream was resumed": "被中断的测试流已续传",
    "linearizable read succeeded": "线性一致读成功",
    "write and linearizable read succeeded": "写入和线性一致读成功",
    "no alarm, database {number} of {number} MB": "无告警，数据库 {0} / {1} MB",
    "this daemon holds the name {name}": "本节点的 yrnode 持有名称 {0}",
    "within their size limits": "未超出大小限制",
}

_COMPOSITIONS = {
    "{number} s": "{0} 秒",
    "{number} min": "{0} 分",
    "{number} min {number} s": "{0} 分 {1} 秒",
    "{message}; {message}": "{0}；{1}",
    "{message} [{message}]": "{0} [{1}]",
    "{message}, {message}": "{0}，{1}",
    "{message}: {message}": "{0}：{1}",
    "{message} ({message})": "{0}（{1}）",
}

MESSAGES_ZH = _COMMANDS | _PROCESSES | _NODES | _ROUTING | _ETCD | _CHECKS | _COMPOSITIONS
"""The first template counts that leaves out the least."""
