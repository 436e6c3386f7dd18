"""Check that no wrapper of `vllm` has dropped yrnode's plug-ins. A new revision does not start without them."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

from yrnode.model.blockers import PLUGINS_BLOCKER
from yrnode.model.check_params import PluginParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.spec.plugins import ALLOW_LIST, list_dropped_plugins


class PluginsCheck(Check):
    """It runs once the server responds, when all wrappers have run. The environment is then read only once."""

    params: PluginParams
    _dropped: list[str] | None = None

    @cached_property
    def _shared(self) -> RankContext:
        return self.context.get_shared(RankContext)

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if self._dropped is None and subject.pid is not None:
            self._dropped = await self.lane.run(list_dropped_plugins, self.params["directories"], subject.pid)
        if not self._dropped:
            return ok(Message("its environment does not exclude yrnode's plug-ins", "其环境未排除 yrnode 的插件"))
        dropped = Message("a wrapper of vllm drops {}", "vllm 的包装脚本丢弃了 {}", " and ".join(self._dropped))
        if self._shared.may_lack_plugins():
            return not_tested(Message("warn_only has {}: {}", "warn_only 包含 {}：{}", PLUGINS_BLOCKER, dropped))
        cure = Message(
            "let it only extend PYTHONPATH and {}, or set warn_only: [{}]",
            "请让它只追加 PYTHONPATH 和 {}，或设置 warn_only: [{}]",
            ALLOW_LIST,
            PLUGINS_BLOCKER,
        )
        if self._shared.has_served(self.params["group"]):
            return replace(fail(Message("{}; {}", "{}；{}", dropped, cure)), passes_gate=True)
        return fail(Message("{}; {}", "{}；{}", dropped, cure), ends_start=1)
