"""The entry point that vLLM calls in each process of a rank. It lets the API server ask the scheduler."""

from __future__ import annotations

import sys
from typing import Any

from yrnode.relay.rank import grammar, switch
from yrnode.relay.rank.engine import SequencePhase

DESCRIBE_METHOD = "yrnode_describe_sequences"


def _find_engine_class() -> Any:
    """An import here would change the order in which vLLM and its platform patch each other."""
    return getattr(sys.modules.get("vllm.v1.engine.core"), "EngineCore", None)


def reaches_engines(vllm_config: Any) -> bool:
    """`VLLM_PLUGINS` may exclude the plug-in, and Ray starts engines without it."""
    is_registered = hasattr(_find_engine_class(), DESCRIBE_METHOD)
    return is_registered and vllm_config.parallel_config.data_parallel_backend != "ray"


def register() -> None:
    if engine_class := _find_engine_class():
        setattr(engine_class, DESCRIBE_METHOD, describe_sequences)
    if not switch.is_off():
        grammar.register()


def describe_sequences(core: Any, request_ids: list[str]) -> dict[str, tuple[str, int]]:
    """Return the fields of `SequenceState`. The engine calls this between two steps, and survives an exception."""
    scheduler = core.scheduler
    known = (scheduler.requests[request_id] for request_id in request_ids if request_id in scheduler.requests)
    return {each.request_id: (_find_phase(scheduler, each).value, each.num_computed_tokens) for each in known}


def _find_phase(scheduler: Any, request: Any) -> SequencePhase:
    if request.is_finished():
        return SequencePhase.ENDED
    if request.status.name == "RUNNING":
        return SequencePhase.RUNNING
    has_received = request.request_id in scheduler.finished_recving_kv_req_ids
    if request.status.name == "WAITING_FOR_REMOTE_KVS" and not has_received:
        return SequencePhase.RECEIVING
    return SequencePhase.QUEUED
