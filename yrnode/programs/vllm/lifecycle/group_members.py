"""What the ranks and the services of a group need before their start. Ray's daemons start the engines of a rank."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.cache_client import CacheClientHooks
from yrnode.programs.vllm.lifecycle.devices import DeviceHooks
from yrnode.programs.vllm.spec.plugins import choose_plugin_variables, prepare_plugins


class GroupMemberHooks(CacheClientHooks, DeviceHooks):
    """Waits for the NPUs of a component, and gives it the plug-ins. A service without a group has neither."""

    def prepare_files(self) -> None:
        prepare_plugins(self._view.spec)

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        return super().complete_spec(replace(spec, env={**spec.env, **choose_plugin_variables(spec)}))
