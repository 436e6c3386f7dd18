"""What a check receives, and the base class of all checks."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

import aiohttp

from yrnode.model.check_result import CheckResult, CheckStatus, unknown
from yrnode.model.message import Message
from yrnode.model.redaction import Redactor
from yrnode.model.spec import CheckSpec
from yrnode.store.etcd import Store
from yrnode.store.etcd_member import EtcdMemberClient
from yrnode.util.loop_monitor import LoopMonitor
from yrnode.util.scheduling import wait_turn
from yrnode.util.threads import Lane

T = TypeVar("T")


@dataclass(frozen=True)
class CheckSubject:
    """The instance that is probed."""

    component: str
    instance: str
    pid: int | None
    """None until its main process is known."""
    is_ready: bool = True
    """Its startup checks have passed."""


@dataclass(frozen=True)
class CheckContext:
    """What all checks of a node share."""

    http: aiohttp.ClientSession
    store: Store
    """For the checks of etcd, it reaches only this node's member: the answers of other members do not count."""
    get_etcd_available_s: Callable[[], float]
    """For how many seconds etcd has been available without interruption."""
    loop_monitor: LoopMonitor = field(default_factory=LoopMonitor)
    member_client: EtcdMemberClient | None = None
    """The client of this node's member, only for the checks of etcd."""
    redact: Callable[[str], str] = field(default_factory=Redactor)
    shared: dict[Any, Any] = field(default_factory=dict)
    """What only the checks of one program share, by its class, or by its class and names."""

    def get_shared(self, shared_class: type[T], *names: str) -> T:
        """Return this node's one object of the class, or its one for `names`, such as that of a group.

        It is created without arguments unless the daemon has provided it.
        """
        key = (shared_class, *names) if names else shared_class
        if key not in self.shared:
            self.shared[key] = shared_class()
        return cast("T", self.shared[key])


class Check(ABC):
    """The caller limits the time of `run`. A check that raises counts as unknown, one that times out as failed."""

    params: Mapping[str, object]
    """A check that reads them declares their type, from `model/check_params.py`."""
    helper_pid: int | None = None
    """The helper process that sends the requests, if the check has one."""

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        self.spec = spec
        self.params = spec.params
        self.context = context
        self.lane = Lane()
        """The lane for every use of a file: probes that time out then block one thread, not one each."""

    async def run(self, subject: CheckSubject) -> CheckResult:
        """Probe the subject. A failure is unknown while the daemon's event loop is stalled."""
        self.context.loop_monitor.start()
        started_at = time.monotonic()
        result = await self.probe(subject)
        stalled_s = self.context.loop_monitor.get_stalled_s(started_at)
        if result.status is CheckStatus.FAIL and stalled_s:
            return unknown(
                Message(
                    "event loop stalled for {:.1f} s; result discarded: {}",
                    "事件循环停顿了 {:.1f} 秒；已丢弃结果：{}",
                    stalled_s,
                    result.detail,
                ),
                no_verdict=1,
            )
        return result

    async def wait_until_due(self, offset_s: float) -> None:
        """Wait between two probes. `offset_s`: see `scheduling`."""
        await wait_turn(self.spec.period_s, offset_s)

    @abstractmethod
    async def probe(self, subject: CheckSubject) -> CheckResult: ...

    async def close(self) -> None:  # noqa: B027
        """Release what the check holds, by default nothing."""

    def get_time(self) -> float:
        return self.context.loop_monitor.get_time()
