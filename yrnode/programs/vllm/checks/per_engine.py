"""Run a check for each engine behind one server, and report the worst result.

vLLM's load balancer sends a request to any engine, so one request would find a blocked engine only by chance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from yrnode.model.check_params import EnginesParams
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.vllm.checks.rank_check import RankCheck

_SEVERITY = {CheckStatus.OK: 0, CheckStatus.UNKNOWN: 2, CheckStatus.FAIL: 3}
_WEIGHTS = ("missed", "lost", "collapsed")


class PerEngineCheck(RankCheck):
    def __init__(self, spec: CheckSpec, context: CheckContext, check_class: type[Check]) -> None:
        super().__init__(spec, context)
        params = {rank: {**self.params, **EnginesParams(rank=rank)} for rank in self.params["ranks"]}
        self._checks = {rank: check_class(replace(spec, params=own), context) for rank, own in params.items()}

    async def probe(self, subject: CheckSubject) -> CheckResult:
        stopped = self.get_activity(subject).process_stopped
        for rank in self._checks:
            self.get_engine_activity(subject, rank).process_stopped = stopped
        results = await asyncio.gather(*(check.probe(subject) for check in self._checks.values()))
        failures = [tuple(cast(float, r.measurements.get(name, 0)) for name in _WEIGHTS) for r in results]
        return select_worst_result(tuple(self._checks), results, failures)

    async def close(self) -> None:
        for check in self._checks.values():
            await check.close()


def create_for_each_engine(check_class: type[Check], spec: CheckSpec, context: CheckContext) -> Check:
    ranks = spec.get_params(EnginesParams).get("ranks")
    return PerEngineCheck(spec, context, check_class) if ranks else check_class(spec, context)


def select_worst_result(
    ranks: Sequence[int], results: Sequence[CheckResult], weights: Sequence[tuple[float, ...]]
) -> CheckResult:
    """Return the result with the worst status and, among equals, the largest weight. It names its engine."""
    if not ranks:
        return results[0]

    def get_severity(index: int) -> tuple[int, tuple[float, ...], bool]:
        result = results[index]
        return _SEVERITY[result.status] - result.passes_gate, weights[index], not result.is_tested

    worst = max(range(len(results)), key=get_severity)
    all_passed = results[worst].shown_status is CheckStatus.OK and len(ranks) > 1
    prefix = (
        Message("{} engines", "{} 个引擎", len(ranks))
        if all_passed
        else Message("engine {}", "引擎 {}", ranks[worst])
    )
    return replace(results[worst], detail=Message("{}: {}", "{}：{}", prefix, results[worst].detail))
