"""The plug-in that vLLM loads in each process of a rank: it installs the patches, and a query of the scheduler."""

from __future__ import annotations

import os
import sys
import threading
from concurrent.futures import Future
from typing import Any

from yrnode.injected.middleware import (
    essential_threads,
    failed_transfers,
    grammar,
    handoff_terms,
    hybrid_hits,
    key_caches,
    key_gate,
    preemption,
    pushed_transfers,
    schedulers,
    shortened_prompts,
    stream_errors,
    switch,
)
from yrnode.injected.middleware.engine import SequencePhase

DESCRIBE_METHOD = "yrnode_describe_sequences"
_REGISTERED = threading.Event()


def register() -> None:
    _add_method()
    # The API server loads plug-ins before it imports the engine, and a forked engine does not load them again.
    os.register_at_fork(after_in_child=_add_method)
    essential_threads.register()
    key_gate.register()
    key_caches.register()
    failed_transfers.register()
    pushed_transfers.register()
    shortened_prompts.register()
    stream_errors.register()
    schedulers.patch_when_created(
        hybrid_hits.avoid_local_hits, handoff_terms.add_terms, preemption.fail_unwatched_preemptions
    )
    _REGISTERED.set()
    if not switch.is_off():
        grammar.register()


def reaches_engines(vllm_config: Any) -> bool:
    """Return whether the engines have loaded this plug-in.

    A wrapper of `vllm` may exclude it. Engines in Ray have at most the copy of Ray's daemon, with other settings.
    """
    return _REGISTERED.is_set() and vllm_config.parallel_config.data_parallel_backend != "ray"


def _add_method() -> None:
    """Add `describe_sequences` as a method to vLLM's `EngineCore`, if vLLM has imported that class.

    An import here would change the order in which vLLM and its platform patch each other.
    """
    if engine_class := getattr(sys.modules.get("vllm.v1.engine.core"), "EngineCore", None):
        setattr(engine_class, DESCRIBE_METHOD, describe_sequences)


def describe_sequences(core: Any, request_ids: list[str]) -> dict[str, tuple[str, int, bool]]:
    """Return the fields of a `SequenceState` for each of the requests that the scheduler has.

    The engine calls this between two steps, and survives an exception.
    """
    scheduler = core.scheduler
    known = (scheduler.requests[request_id] for request_id in request_ids if request_id in scheduler.requests)
    totals = _accumulate_running(scheduler)
    return {
        each.request_id: (
            _find_phase(scheduler, each).value,
            totals.get(each.request_id, each.num_computed_tokens),
            _awaits_grammar(each),
        )
        for each in known
    }


def _accumulate_running(scheduler: Any) -> dict[str, int]:
    totals = {}
    total = 0
    for request in scheduler.running:
        total += request.num_computed_tokens
        totals[request.request_id] = total
    return totals


def _awaits_grammar(request: Any) -> bool:
    """Return whether the request's grammar is still being compiled.

    vLLM's status does not show this, because it changes only when the request's turn comes.
    """
    compilation = getattr(getattr(request, "structured_output_request", None), "_grammar", None)
    return isinstance(compilation, Future) and not compilation.done()


def _find_phase(scheduler: Any, request: Any) -> SequencePhase:
    if request.is_finished():
        return SequencePhase.ENDED
    if request.status.name == "RUNNING":
        is_paused = hasattr(scheduler, "pause_state") and scheduler.pause_state.name == "PAUSED_ALL"
        return SequencePhase.QUEUED if is_paused else SequencePhase.RUNNING
    has_received = request.request_id in scheduler.finished_recving_kv_req_ids
    if request.status.name == "WAITING_FOR_REMOTE_KVS" and not has_received:
        return SequencePhase.RECEIVING
    return SequencePhase.QUEUED
