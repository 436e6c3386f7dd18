"""The Chinese texts of the web page and the notifications. Those of a reason are in its row in `advice.py`."""

from yrnode.explain.incidents.advice import ADVICE
from yrnode.model.terms import STATES_ZH

ADVICE_ZH = {reason.value: advice.text_zh for reason, advice in ADVICE.items()}

WORDS_ZH = {
    **{reason.value: advice.title_zh for reason, advice in ADVICE.items()},
    # reasons without advice
    "start": "启动",
    "shutdown": "yrnode 停止",
    "group": "整组重启",
    "coupled": "关联组重启",
    "clock-changed": "时钟已变更",
    **STATES_ZH,
}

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
"""The translation of `advice.ERROR_ADVICE`. The meanings and fixes are those of `model/known_errors.py`."""

PATTERNS_ZH = {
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
}
"""The translation of `repetition_advice.PATTERN_TEXTS`."""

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
"""The translation of `repetition_advice.PATTERN_ADVICE`."""

FAULT_NOTICES_ZH = {
    "not-replaced": "{nodes} 不会被自动替换。",
    "replacement-due": "若 {nodes} 未恢复，备用节点 {spare} 将在 {time} 后自动替换它；也可以立即替换。",
    "spare-unavailable": "备用节点 {nodes} 不可用。",
    "replaced": "{spare} 已接替集群文件中 {nodes} 的角色；在文件中改写为 {spare} 并应用后，此提示消失。",
    "returned": "修订版本 {failed} 运行失败，{target} 已自动回滚到修订版本 {running}；请应用修正后的文件，或重试。",
}
"""The notices of `api/config_notices.py` that show the progress of a fault. A notification has only these."""
_PENDING = "{target} 正在运行修订版本 {running}，修订版本 {current} 待上线"
_OPEN_ETCD = "etcd 不要求证书，网络中的任何主机都能在所有节点上以 root 身份运行程序"
NOTICES_ZH = {
    **FAULT_NOTICES_ZH,
    "rejected": "修订版本 {current} 未通过 {nodes} 的校验；请在相应节点上排除问题，或应用修正后的文件。",
    "flags-rejected": _PENDING + "，但参数未通过 {node} 上 vLLM 的校验；请应用修正后的文件。",
    "held": _PENDING + "，但同一变更已在 {failed_on} 上失败。",
    "withdrawn": "{target} 的上线已撤回，继续运行修订版本 {running}。",
    "no-revision": "本节点尚未获得修订版本，暂不启动 etcd 以外的组件；请等待，或应用一份集群文件。",
    "requested": "{target} 仍在运行修订版本 {running}；上线已开始，将自动继续。",
    "pending": _PENDING + "。",
    "etcd-members": "{target} 的 worker 所用的 etcd 成员列表已过时，上线后更新。",
    "coordinators": "{target} 在上线前仍使用原有的 Coordinator；上线会清空缓存。",
    "flags-checking": _PENDING + "；{node} 上的 vLLM 正在校验参数。",
    "flags-accepted": _PENDING + "；参数已通过 {node} 上 vLLM 的校验。",
    "flags-not-checked": _PENDING + "；{node} 上的 vLLM 无法校验参数。",
    "other-image": "{nodes} 上的镜像不是 {image}；请用集群文件运行 yrnode deploy。",
    "fenced": "{node} 被隔离期间，{target} 保持修订版本 {running}。",
    "stopped": "{target} 已停止，启动时将使用修订版本 {current}。",
    "removed": "修订版本 {current} 已移除 {target}，该组将继续运行，直到手动停止。",
    "unapplied": "{nodes} 上的集群文件已修改，但尚未应用；请在相应节点上查看差异。",
    "unused": "{nodes} 可以关机：修订版本 {current} 和各组均已不再使用；以下命令只能在相应节点上执行。",
    "open-entry": "入口未设防，任何客户端都能访问路由的全部路径；请启用 router.guard 并上线。",
    "open-ports": (
        "任何主机都能访问 rank 和缓存的内部端口，这些端口没有鉴权；"
        "请通过滚动更新将其关闭，或将 network.filter 设为 false。"
    ),
    "bare-proxy": (
        "未启用中继：请求包含多个提示词、KV 传输失败或被重计算调度器抢占时，该请求会失败；"
        "请让该命令改用 127.0.0.1 的其他端口，并将其设为 router.relay.router_port。"
    ),
    "replaced-mounts": "主机已替换 {paths}，{nodes} 上的容器仍使用旧文件；若内容不同，请重启容器（rank 随之重启）。",
    "changed-key": "{groups} 的 API 密钥在其来源中已更改，尚未生效；请应用并上线。",
    "old-key": "在 {groups} 上线之前，旧的 API 密钥仍然有效。",
    "no-key": "在 {groups} 上线之前，不带 API 密钥的请求仍可通过。",
    "rejecting-settings": "{target} 会拒绝 {other} 能接受的部分请求：两者的 {settings} 不同。中继会改用其他副本。",
    "only-exits": "已开启 restarts.only_exits：仅在进程退出或机器失联后自动重启，其他故障只报告。",
    "lossy-etcd": "{nodes} 上的 etcd {version} 可能丢失已提交的数据；请安装最新的 3.5，填入 bin.etcd 并上线。",
    "open-etcd": _OPEN_ETCD + "；请启用证书，或将 network.trusted 设为 true。",
    "open-external-etcd": _OPEN_ETCD + "；请让它要求证书并在 etcd.tls 中填写，或将 network.trusted 设为 true。",
}


def translate(text: str) -> str:
    return WORDS_ZH.get(text, text)
