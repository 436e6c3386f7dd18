# ruff: noqa: RUF001
"""Chinese texts that the web page and the notifications share. The advice for each reason is in `advice.py`."""

SERVICE_ZH = {
    "SERVING": "服务正常",
    "REDUCED": "服务降级",
    "NOT SERVING": "服务中断",
    "STARTING": "服务启动中",
    "STOPPED": "服务已停止",
    "UNKNOWN": "状态未知",
    "ready": "就绪",
    "starting": "启动中",
    "restarting": "重启中",
    "draining": "清空中",
    "unhealthy": "不健康",
    "unanswered": "经路由的请求失败",
    "unreachable": "不可达",
    "failed": "失败",
    "stopped": "已停止",
    "unknown": "未知",
    "etcd unreachable": "etcd 不可达",
    "no updates from etcd": "未收到 etcd 的更新",
}
"""The states of the headline, and the conditions of its parts with their details."""

CERTAINTY_ZH = {
    "certain": "{0}",
    "probable": "{0}（尚未确认）",
    "ambiguous": "故障源为以下之一，先后无法确定——{0}",
    "unknown": "{0}（组内任一 rank 都可能是故障源）",
}

ERROR_ADVICE_ZH = {
    "cannot-start": "需要处理：无法在 {node} 上启动：{meaning}；请{cure}。yrnode 会继续重试，间隔逐渐加长。",
    "act": "{advice}{meaning}；请{cure}。",
    "wait": "{advice}{meaning}；若反复出现，请{cure}。",
}
"""For `advice.ERROR_ADVICE`. The meanings and cures are those of `model/known_errors.py`."""

PATTERN_ADVICE_ZH = {
    "neighbour": "为避免再次发生，请消除此前事件的根因，它很可能是诱因。",
    "time-of-day": "为避免再次发生，请查找在该时刻运行的定时任务或客户端。",
    "device": "需要处理：很可能是硬件故障；请在 {node} 上检测该 NPU，并将其更换或停用。",
    "exhaustion": "为避免再次发生，请在 {node} 上调高上限，或查明用量持续增长的原因。",
    "uptime": "为避免再次发生，请排查资源泄漏或到期失效；在此之前可提前择机重启。",
    "exception": "需要处理：每次启动均正常，很可能由某个请求触发；"
    "请在 {node} 的日志中找到该请求，并停止发送它的客户端。",
    "rank": "为避免再次发生，请在 {node} 上排查该 rank 的特殊之处：设备、链路或其他程序。",
    "node": "为避免再次发生，请检查 {node} 的硬件、网络和其他程序。",
    "fault": "为避免再次发生，请查明这些故障的共同原因；重启无法根除该故障。",
}
"""For `repetition_advice.PATTERN_ADVICE`."""

PLACES_ZH = {"any node": "任一节点", "the hosts": "主机"}
"""Values of placeholders that stand for an unknown place."""

FAULT_NOTICES_ZH = {
    "not-replaced": "{nodes} 不会被自动替换。",
    "replacement-due": "若 {nodes} 未恢复，备用节点 {spare} 将在 {time} 后自动替换它；也可以立即替换。",
    "spare-unavailable": "备用节点 {nodes} 不可用。",
    "replaced": "{spare} 已接替集群文件中 {nodes} 的角色；在文件中改写为 {spare} 并应用后，此提示消失。",
    "returned": "修订版本 {failed} 运行失败，{target} 已自动回滚到修订版本 {running}；请应用修正后的文件，或重试。",
}
"""The notices of `api/config_notices.py` that show how a fault goes on. A notification has only these."""
