"""Check whether the router answers at its health URL."""

from __future__ import annotations

from http import HTTPStatus

from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import HttpCheck
from yrnode.programs.router.router_completion import RouterContext


class RouterHealthCheck(HttpCheck):
    """Requests the router's health URL.

    vllm-router answers 503 when its backends do not work, and the encoder proxy when a single one does not. No
    restart of the router repairs that.
    """

    def evaluate_status(self, url: str, status: int, subject: CheckSubject) -> CheckResult:
        lacks_group = self.context.get_shared(RouterContext).lacks_group
        if status == HTTPStatus.SERVICE_UNAVAILABLE and (subject.is_ready or lacks_group()):
            return ok(f"{url}: HTTP {status}; it runs, but some or all of its backends do not work")
        if status == HTTPStatus.UNAUTHORIZED and "headers" in self.params:
            return fail(f"{url}: HTTP {status}; set router.env.OPENAI_API_KEY to a key that the router accepts")
        return super().evaluate_status(url, status, subject)
