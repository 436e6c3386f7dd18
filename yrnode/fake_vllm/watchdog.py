"""`--watchdog-config`: a process whose work takes too long appends its stack to a file, once."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from yrnode.fake_vllm.options import VllmOptions


@contextlib.contextmanager
def dump_stack_if_slow(options: VllmOptions, process: str) -> Iterator[None]:
    config = options.watchdog_config or {}
    if not config.get("dump_dir"):
        yield
        return
    path = Path(config["dump_dir"], f"VLLM_STACK_DUMP_for_{process}_{os.getpid()}.log")
    timer = threading.Timer(config.get("timeout", 300), _append_stack, (path, threading.get_ident()))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _append_stack(path: Path, thread: int) -> None:
    stack = "".join(traceback.format_stack(sys._current_frames()[thread]))
    header = f">>> Call stack dump #1 at {time.ctime()} due to feed timeout"
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(f"\n{header}\n\n--- (Main)thread {thread} ---\n{stack}")
