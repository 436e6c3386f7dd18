"""The request that each chat provider accepts, and the errors that it returns with status 200."""

from __future__ import annotations

import base64
import hmac
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from yrnode.features.notifications.records import ALL_CLEAR, Notification

CUT_MARK = "…"


@dataclass(frozen=True)
class WebhookRequest:
    """The HTTP request for one message. `query` is added to that of the URL."""

    body: bytes
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class WebhookFormat:
    """How one chat provider takes messages and reports errors.

    `build_request`: gets the signing key, which may be empty, and the wall time. `result_keys`: for each key that may
    have the code of the result, that of its message. `rate_codes`: the results for too many messages. `rate_pause_s`:
    how long the provider then rejects messages, if it names no time. `minute_codes`: the results for a limit that
    ends within a minute.
    """

    build_request: Callable[[Notification, str, float], WebhookRequest]
    result_keys: Mapping[str, str] = field(default_factory=dict)
    rate_codes: tuple[int, ...] = ()
    rate_pause_s: float = 60.0
    minute_codes: tuple[int, ...] = ()


def cut_text(text: str, max_bytes: int) -> str:
    """Cut between characters, so that the text has at most this size in UTF-8."""
    content = text.encode()
    if len(content) <= max_bytes:
        return text
    return content[: max_bytes - len(CUT_MARK.encode())].decode(errors="ignore") + CUT_MARK


def _break_mentions(text: str) -> str:
    return re.sub(
        r"@(?=all|channel|here|everyone|\+?\d{6})", "\N{FULLWIDTH COMMERCIAL AT}", text, flags=re.IGNORECASE
    )


def _break_markup(text: str) -> str:
    """Make mentions, tags and links harmless.

    These providers read tags and links in plain text too, and have no escape that all their clients undo.
    """
    return _break_mentions(text).replace("<", "\N{FULLWIDTH LESS-THAN SIGN}").replace("](", "] (")


def _encode(body: Mapping[str, Any]) -> bytes:
    return json.dumps(body, ensure_ascii=False).encode()


def _sign(key: str, message: str) -> str:
    return base64.b64encode(hmac.digest(key.encode(), message.encode(), "sha256")).decode()


def _build_feishu(notification: Notification, secret: str, wall: float) -> WebhookRequest:
    # The body may have 20 KB, and JSON may double the size of the text.
    body = {"msg_type": "text", "content": {"text": cut_text(_break_markup(notification.text), 8000)}}
    timestamp = str(int(wall))
    signature = {"timestamp": timestamp, "sign": _sign(f"{timestamp}\n{secret}", "")} if secret else {}
    return WebhookRequest(_encode({**body, **signature}))


def _build_dingtalk(notification: Notification, secret: str, wall: float) -> WebhookRequest:
    body = {"msgtype": "text", "text": {"content": cut_text(_break_markup(notification.text), 8000)}}
    timestamp = str(int(wall * 1000))
    signature = {"timestamp": timestamp, "sign": _sign(secret, f"{timestamp}\n{secret}")} if secret else {}
    return WebhookRequest(_encode(body), query=signature)


def _build_wecom(notification: Notification, secret: str, wall: float) -> WebhookRequest:
    text = cut_text(_break_markup(notification.text), 2048)
    return WebhookRequest(_encode({"msgtype": "text", "text": {"content": text}}))


def _build_slack(notification: Notification, secret: str, wall: float) -> WebhookRequest:
    text = _break_mentions(notification.text).replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    # The cut may divide an escape.
    text = re.sub(rf"&\w*(?={CUT_MARK}\Z)", "", cut_text(text, 4000))
    return WebhookRequest(_encode({"text": text, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}))


def _build_json(notification: Notification, secret: str, wall: float) -> WebhookRequest:
    situation = notification.situation
    body = _encode(
        {
            "cluster": notification.cluster,
            "node": notification.node,
            "at": round(wall, 3),
            "state": situation.state,
            "previous_state": notification.previous.state,
            "action_needed": bool(situation.actions),
            "over": situation == ALL_CLEAR and not notification.is_test,
            "test": notification.is_test,
            "text": cut_text(notification.text, 64 * 1024),
        }
    )
    timestamp = str(int(wall))
    digest = hmac.digest(secret.encode(), f"{timestamp}.".encode() + body, "sha256")
    headers = {"Yrnode-Timestamp": timestamp, "Yrnode-Signature": f"sha256={digest.hex()}"}
    return WebhookRequest(body, headers=headers if secret else {})


WEBHOOK_FORMATS = {
    "feishu": WebhookFormat(
        _build_feishu, {"code": "msg", "StatusCode": "StatusMessage"}, (11232,), minute_codes=(9499,)
    ),
    "dingtalk": WebhookFormat(
        _build_dingtalk, {"errcode": "errmsg"}, (90030, 130101, 410100), rate_pause_s=600.0, minute_codes=(660026,)
    ),
    "wecom": WebhookFormat(_build_wecom, {"errcode": "errmsg"}, (45009,)),
    "slack": WebhookFormat(_build_slack),
    "json": WebhookFormat(_build_json),
}
"""The format for each `kind` of receiver."""
