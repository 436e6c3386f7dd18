"""End a process of vLLM when an exception has ended a thread without which it cannot respond.

With asynchronous scheduling, a worker launches the next step while another thread waits for the device. So that
thread gets the device's error, which vLLM 0.23 does not catch there. No release watches these threads, so the rank
would hang. vLLM and the daemon both notice an exit, also that of a worker on another node.

Other threads are left alone: a KV connector's failure costs only a copy. vLLM's fault tolerance catches its errors.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from yrnode.injected.hooks import wrap_method

WORKER_THREAD = "WorkerAsyncOutputCopy"
ENGINE_THREADS = ("(process_input_sockets)", "(process_output_sockets)")
"""They have no names, so Python names them after their functions, as in "Thread-2 (process_input_sockets)"."""
CLEANUP_S = 1.0
"""A worker has this long to handle SIGTERM. Its main thread may be waiting for the failed device."""


def is_essential(thread_name: str) -> bool:
    return thread_name == WORKER_THREAD or thread_name.endswith(ENGINE_THREADS)


@functools.cache
def register() -> None:
    wrap_method(threading, "excepthook", _handle_exception)


def _handle_exception(print_exception: Callable[..., object], error: threading.ExceptHookArgs) -> None:
    try:
        print_exception(error)
        sys.stderr.flush()
    finally:
        # The process also ends if its log cannot be written.
        if error.thread and is_essential(error.thread.name) and error.exc_type is not SystemExit:
            _end_process(error.thread.name)


def _end_process(thread_name: str) -> None:
    # On SIGTERM, a worker of vllm-ascend uninstalls its static kernels. An engine would begin to drain.
    if thread_name == WORKER_THREAD:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(CLEANUP_S)
    os._exit(1)
