"""What a rank needs before its start, and when it stops."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

from yrnode.config.group import FAULT_TOLERANCE_FLAGS
from yrnode.model.spec import ComponentSpec
from yrnode.policy.group.failed_starts import must_recompile
from yrnode.policy.group.serving import is_stopping_after_failure
from yrnode.process.instance import Instance
from yrnode.process.paths import open_regular
from yrnode.programs.base.hooks import HookContext
from yrnode.programs.vllm.lifecycle.group_members import GroupMemberHooks
from yrnode.programs.vllm.logs.engine_errors import find_last_exception, find_lasting_error, read_failure_output
from yrnode.programs.vllm.logs.error_records import STARTED_MARK
from yrnode.programs.vllm.spec.compiled_files import prepare_compile_dir
from yrnode.programs.vllm.spec.resumption import prepare_resumption
from yrnode.programs.vllm.spec.vllm_watchdog import prepare_stack_dumps
from yrnode.util import threads

_EXPERT_FLAGS = frozenset(f"--{flag}" for flag in ("enable-expert-parallel", *FAULT_TOLERANCE_FLAGS))
_MAX_CONFIG_BYTES = 16 * 1024**2
_EXPERT_KEY_SUFFIX = "_experts"
"""Each family of models has a key of its own for their number, such as `num_experts` or `n_routed_experts`."""


class RankHooks(GroupMemberHooks):
    # On SIGTERM, a worker of vllm-ascend uninstalls its static kernels.
    kill_delay_s = 2.0

    def __init__(self, name: str, context: HookContext) -> None:
        super().__init__(name, context)
        self._extra_arguments: tuple[str, ...] = ()
        self._extra_env: Mapping[str, str] = {}
        self._lockstep: Future[bool] = Future()

    def prepare_files(self) -> None:
        self._extra_arguments = prepare_stack_dumps(self._view.spec)
        fault = self._view.last_fault
        self._extra_arguments += prepare_resumption(self._view.spec, fault.cause if fault else None)
        group = self._context.node_state.groups.get(self._view.restart_unit)
        self._extra_env = prepare_compile_dir(self._view.spec, group is not None and must_recompile(group.record))
        super().prepare_files()

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        spec = super().complete_spec(spec)
        return replace(spec, argv=(*spec.argv, *self._extra_arguments), env={**spec.env, **self._extra_env})

    def observe_instance(self, instance: Instance) -> None:
        self._lockstep = threads.POOL.submit(works_in_lockstep, instance.spec.arguments)
        threads.call_when_done(self._lockstep, self._lockstep.result)

    def read_output(self, spec: ComponentSpec, instance: str) -> list[str]:
        return read_failure_output(spec.log_file, instance)

    def find_logged_error(self, lines: list[str], of_request: bool) -> str:
        return find_last_exception(lines) if of_request else find_lasting_error(lines)

    def find_recent_error(self, lines: list[str]) -> str:
        """Return the rank's last error. vLLM also logs harmless errors before its server listens."""
        begin = max((at for at, line in enumerate(lines) if STARTED_MARK in line), default=0)
        return find_last_exception(lines) or super().find_recent_error(lines[begin:])

    def must_kill(self) -> bool:
        in_lockstep = self._lockstep.done() and not self._lockstep.exception() and self._lockstep.result()
        return in_lockstep and is_stopping_after_failure(self._view, self._context.node_state.groups)


def works_in_lockstep(arguments: Sequence[str]) -> bool:
    """Whether the rank depends on the others of its group, as data-parallel ranks of a model with experts do.

    A single rank counts as well: after a failure in its group, it cannot finish a request either.

    `arguments`: of a rank, from `serve` on. May read the model's config.json. False if its kind is not known.
    """
    if "--data-parallel-size" not in arguments:
        return True
    return not _EXPERT_FLAGS.isdisjoint(arguments) or _has_experts(Path(arguments[1]))


def _has_experts(model: Path) -> bool:
    try:
        # The user of the ranks may own the file.
        with open_regular(Path(os.path.realpath(model / "config.json"))) as file:
            config = json.loads(file.read(_MAX_CONFIG_BYTES))
        parts = (config, config.get("text_config") or {})
        return any(value for part in parts for key, value in part.items() if key.endswith(_EXPERT_KEY_SUFFIX))
    except (OSError, ValueError, AttributeError):
        return False
