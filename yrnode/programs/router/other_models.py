"""Test the further models of a router. `completion` tests the first one that serves."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import zip_longest

from yrnode.model.check_result import CheckResult, CheckStatus, ok
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.router.router_completion import RouterCompletionCheck, RouterContext

_WORST_FIRST = (CheckStatus.FAIL, CheckStatus.UNKNOWN, CheckStatus.OK)


class OtherModelsCheck(Check):
    """It only reports, because a restart of the router would interrupt the models that work."""

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._tests: list[RouterCompletionCheck] = []

    async def probe(self, subject: CheckSubject) -> CheckResult:
        routes = self.context.get_shared(RouterContext).list_routes()[1:]
        while len(self._tests) < len(routes):
            self._tests.append(RouterCompletionCheck(self.spec, self.context))
        # A test without a route withdraws its request.
        results = await asyncio.gather(*(test.test_route(route) for test, route in zip_longest(self._tests, routes)))
        named = (
            replace(result, detail=f"{', '.join(route.answering)}: {result.detail}")
            for route, result in zip(routes, results, strict=False)
        )
        return min(named, key=lambda result: _WORST_FIRST.index(result.status), default=ok("no further model serves"))

    async def close(self) -> None:
        for test in self._tests:
            await test.close()
