"""Repair the store of vllm-ascend before 0.23, whose copies can outlast the step that owns their blocks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE
from yrnode.injected.hooks import wrap_method


def is_early(connector: Any) -> bool:
    """Return whether the connector is vllm-ascend's store from before it could report a failed load."""
    kind = type(connector)
    return kind.__module__ == CONNECTOR_MODULE and "get_block_ids_with_load_errors" not in vars(kind)


def adapt_scheduler(connector: Any) -> None:
    # A failure in the background could not be traced to its request.
    connector.connector_scheduler.load_async = False


def adapt_worker(connector: Any) -> None:
    worker = connector.connector_worker
    worker.load_async = False

    def start_threads(register: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        register(*args, **kwargs)
        for thread in filter(None, (worker.kv_send_thread, worker.kv_recv_thread)):
            _count_finished_tasks(thread)

    def begin_step(bind: Callable[[Any], None], metadata: Any) -> None:
        # This step may overwrite the blocks of a preempted request, which are still being saved.
        if metadata.preempted_req_ids and worker.kv_send_thread:
            worker.kv_send_thread.request_queue.join()
        bind(metadata)

    def wait_for_layer(wait: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        # The store waits for at most 3 s, and not at all for the last layer.
        wait(*args, **kwargs)
        if worker.kv_recv_thread:
            worker.kv_recv_thread.request_queue.join()

    wrap_method(connector, "register_kv_caches", start_threads)
    wrap_method(connector, "bind_connector_metadata", begin_step)
    wrap_method(connector, "wait_for_layer_load", wait_for_layer)


def _count_finished_tasks(thread: Any) -> None:
    """Make the thread's queue show whether it is idle. The thread forgets `task_done` if it has nothing to copy."""
    finish_task = thread.request_queue.task_done

    def handle_task(handle: Callable[[Any], None], task: Any) -> None:
        try:
            handle(task)
        finally:
            finish_task()

    thread.request_queue.task_done = lambda: None
    wrap_method(thread, "_handle_request", handle_task)
