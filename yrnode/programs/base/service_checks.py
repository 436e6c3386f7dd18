"""The checks of a service. Its `check` in the cluster file decides what `health` tests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from urllib.parse import urlsplit

from yrnode.model.check_params import HttpParams
from yrnode.model.check_result import CheckResult, not_tested, ok, unknown
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.checks.http import HttpCheck, classify_connection_error
from yrnode.programs.base.process_check import build_process_check

MIN_UPTIME_S = 1.0
FROZEN_PROBES = 10
"""A process that no other check watches is restarted after this many failed probes of its state."""


def build_checks(url: str) -> tuple[CheckSpec, ...]:
    """Build the health checks of a service. `url`: empty for a service without `check`."""
    health = CheckSpec("health", period_s=2.0, timeout_s=5.0, gate=True, params=HttpParams(url=url))
    if url.startswith("http"):
        return build_process_check(confirmed_by=(health.name,)), health
    # The kernel accepts connections for a frozen process, so `health` cannot confirm a hang.
    return replace(build_process_check(), is_signal=False, failure_threshold=FROZEN_PROBES), health


def create_health_check(spec: CheckSpec, context: CheckContext) -> Check:
    url = spec.get_params(HttpParams)["url"]
    if not url:
        return UptimeCheck(spec, context)
    return TcpCheck(spec, context) if url.startswith("tcp:") else HttpCheck(spec, context)


class TcpCheck(Check):
    """Opens a connection and closes it."""

    params: HttpParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        url = urlsplit(self.params["url"])
        try:
            _, writer = await asyncio.open_connection(url.hostname, url.port)
        except OSError as e:
            return classify_connection_error(e, url.netloc)
        writer.close()
        return ok(Message("{} accepts connections", "{} 可以连接", url.netloc))


class UptimeCheck(Check):
    """Keeps a program that rejects its arguments and exits from counting as ready, for a group or a rollout."""

    _instance = ""
    _first_probe_at = 0.0

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if subject.instance != self._instance:
            self._instance = subject.instance
            self._first_probe_at = self.get_time()
        if subject.is_ready or self.get_time() - self._first_probe_at >= MIN_UPTIME_S:
            return not_tested(
                Message("the service has no check; its process runs", "该服务未配置检查；其进程正在运行")
            )
        return unknown(Message("has run for less than {:g} s", "运行不足 {:g} 秒", MIN_UPTIME_S))
