"""The text of a notification: the headline, the incidents and the problems of `yrnode status`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.api.card_text import format_cards
from yrnode.api.cards import CardWriter, select_lines
from yrnode.api.chinese_cards import ChineseCardWriter
from yrnode.api.config_status import build_config_status
from yrnode.api.incidents import build_cluster_status
from yrnode.api.timestamps import WallClock, format_local_time
from yrnode.explain.incidents.chinese import FAULT_NOTICES_ZH, translate
from yrnode.explain.incidents.overview import build_overview
from yrnode.features.notifications.records import ALL_CLEAR, Notification, Situation
from yrnode.features.notifications.situation import NODE_ABSENT
from yrnode.model.message import add_remark, to_chinese
from yrnode.model.redaction import shorten_text
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.cards import CardJson
    from yrnode.interface.revisions import NoticeJson
    from yrnode.interface.status import ClusterStatusJson

MAX_LINE_LENGTH = 400
"""The limit keeps one line of a log from crowding out the advice."""


def write_notification_text(notification: Notification, snapshot: Snapshot, language: str) -> str:
    """Write the text of a notification in a language.

    The second line always contains "yrnode", for chat providers that require a keyword.
    """
    clock = WallClock(snapshot.now, snapshot.now + snapshot.wall_offset_s)
    status = build_cluster_status(build_overview(snapshot), snapshot, clock)
    notices = [notice for notice in build_config_status(snapshot)["notices"] if notice["kind"] in FAULT_NOTICES_ZH]
    if not any(action.startswith(NODE_ABSENT) for action in notification.previous.actions):
        # A replacement is news only in the message that follows the loss.
        notices = [notice for notice in notices if notice["kind"] != "replaced"]
    list_lines = _list_chinese_lines if language == "zh" else _list_english_lines
    lines = list_lines(notification, status, notices, clock.format(snapshot.now))
    return "\n".join(line and shorten_text(sanitize_text(line), MAX_LINE_LENGTH) for line in lines)


def _get_title(situation: Situation) -> str:
    return situation.state.replace("-", " ").upper()


def _list_english_lines(
    notification: Notification, status: ClusterStatusJson, notices: list[NoticeJson], now: str
) -> Iterator[str]:
    previous = notification.previous
    occasion = f"before: {_get_title(previous)}{', action needed' if previous.actions else ''}"
    if notification.is_test:
        occasion = "this is a test"
    elif notification.situation == ALL_CLEAR:
        occasion = f"it is over; {occasion}"
    yield f"cluster {notification.cluster}: {status['service']['headline']}"
    yield f"{occasion} (sent by yrnode, node {notification.node})"
    writer = CardWriter()
    cards = (*writer.list_findings(status["incidents"], status["problems"]), *writer.list_notices(notices))
    # A chat has no columns.
    for line in format_cards(cards, now):
        yield re.sub(r"^  (\S+) +", r"\1: ", line).strip()


def _list_chinese_lines(
    notification: Notification, status: ClusterStatusJson, notices: list[NoticeJson], now: str
) -> Iterator[str]:
    """Yield the lines of a notification in Chinese.

    As on the web page, the lines of logs stay as they are.
    """
    previous = notification.previous
    occasion = f"此前：{translate(_get_title(previous))}{'，需要处理' if previous.actions else ''}"
    if notification.is_test:
        occasion = "这是一条测试消息"
    elif notification.situation == ALL_CLEAR:
        occasion = f"已恢复；{occasion}"
    headline = status["service"]
    parts = [
        to_chinese(add_remark(name + " " + translate(part["state"]), part["detail"]))
        for name, part in headline["parts"].items()
    ]
    parts += [f"{format_local_time(headline['since'], now)} 起"] if headline["since"] else []
    yield "；".join((f"集群 {notification.cluster}：{translate(_get_title(notification.situation))}", *parts))
    yield f"{occasion}（由 {notification.node} 上的 yrnode 发送）"
    writer = ChineseCardWriter()
    for card in (*writer.list_findings(status["incidents"], status["problems"]), *map(writer.write_notice, notices)):
        yield from ("", *_list_chinese_card_lines(card, now))


def _list_chinese_card_lines(card: CardJson, now: str) -> Iterator[str]:
    yield {"incident": f"故障 {card['name']}：", "problem": "问题："}.get(card["kind"], "") + card["title"]
    yield from (line["text"] for line in select_lines(card, "detail"))
    if card["kind"] == "incident":
        facts = select_lines(card, "since", "fact")
        yield "；".join(f"{f['label']}：{format_local_time(f['at'], now) if f['at'] else f['text']}" for f in facts)
    yield from (line["text"] for line in select_lines(card, "estimate"))
    for line in select_lines(card, "field", "advice", "commands", "more"):
        if line["role"] == "commands":
            label = f"在 {line['label']} 上执行" if line["label"] else "命令"
            yield from (f"{label}：{command}" for command in line["details"])
        elif line["role"] == "field":
            details = "；".join(line["details"])
            yield f"{line['label']}：{line['text']}{details and f'（{details}）'}"
        elif card["kind"] != "notice":
            # A notice's count of omitted details is not shown.
            yield line["text"]
