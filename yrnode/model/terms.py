"""The Chinese names of states and operations, for the messages that have one as a value."""

from __future__ import annotations

from enum import Enum

from yrnode.model.message import Message

STATES_ZH = {
    "cleaning": "清理残留中",
    "clean": "无残留",
    "starting": "启动中",
    "ready": "就绪",
    "running": "运行中",
    "unhealthy": "不健康",
    "recovering": "引擎内恢复中",
    "restarting": "重启中",
    "draining": "清空中",
    "stopping": "停止中",
    "stopped": "已停止",
    "backoff": "回退等待中",
    "failed": "失败",
    "unanswered": "经路由的请求失败",
    "unreachable": "不可达",
    "unknown": "未知",
    # of the headline
    "SERVING": "服务正常",
    "REDUCED": "服务降级",
    "NOT SERVING": "服务中断",
    "STARTING": "服务启动中",
    "STOPPED": "服务已停止",
    "UNKNOWN": "状态未知",
}
_OPERATIONS_ZH = {
    "start": "启动",
    "stop": "停止",
    "restart": "重启",
    "clean": "清理",
    "drain": "清空",
    "pause": "暂停",
    "resume": "恢复自愈",
    "rollout": "上线",
    "rollback": "回滚",
    "fence": "隔离",
    "replace": "替换",
    "recover-etcd": "恢复 etcd",
}


def name_state(state: Enum | str) -> Message:
    """Name the state of a component or a group, a node's phase, or the condition of a part of the headline."""
    name = state.value if isinstance(state, Enum) else state
    return Message(name, STATES_ZH.get(name, name))


def name_operation(operation: str) -> str:
    return Message(operation, _OPERATIONS_ZH[operation]) if operation in _OPERATIONS_ZH else operation
