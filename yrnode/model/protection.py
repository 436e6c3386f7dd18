"""What yrnode's plug-ins add to a rank, so that it gives no wrong response."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from yrnode.model.message import Message


class Protection(Enum):
    OWN_KEYS = Message("cache keys that identify its model", "能区分模型的缓存键")
    FAILED_LOADS = Message("the handling of failed cache loads", "缓存加载失败的处理")
    FAILED_TRANSFERS = Message("the check of KV transfers", "KV 传输校验")


@dataclass(frozen=True)
class MissingProtections:
    """The protections that a running rank needs and lacks. `is_adopted`: an earlier daemon has started it."""

    protections: tuple[Protection, ...]
    is_adopted: bool
