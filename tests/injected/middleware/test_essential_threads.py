"""An exception in an essential thread ends its process, and the daemon finds it in the output."""

import subprocess
import sys

import pytest

from tests.support.waiting import scale
from yrnode.programs.vllm.logs.engine_errors import find_failed_step

ERROR = "RuntimeError: ACL stream synchronize failed, error code:507015"
PROGRAM = """
import os, signal, sys, threading
from yrnode.injected.middleware import essential_threads

def {function}():
    {statement}

essential_threads.register()
# The worker's shutdown may hang, as it does here.
signal.signal(signal.SIGTERM, lambda *_: print("terminated", flush=True))
thread = threading.Thread(target={function}, name={name!r})
thread.start()
while thread.is_alive():
    thread.join(0.05)
print("survived")
"""
RAISE = f"raise RuntimeError({ERROR.partition(': ')[2]!r})"
FULL_DISK = 'os.dup2(os.open("/dev/full", os.O_WRONLY), 2)'
CASES = {
    "the worker's output": ("WorkerAsyncOutputCopy", "async_output_busy_loop", RAISE, "terminated", ERROR),
    "the engine's input": (None, "process_input_sockets", RAISE, "", ERROR),
    "the engine's output": (None, "process_output_sockets", RAISE, "", ERROR),
    "a log that cannot be written": (None, "process_output_sockets", f"{FULL_DISK}; {RAISE}", "", ""),
    "a connector's copy": ("KVCacheStoreRecvingThread", "run", RAISE, "survived", ""),
    "a connector's listener": (None, "process_request", RAISE, "survived", ""),
    "an end without an error": (None, "process_output_sockets", "sys.exit()", "survived", ""),
}


@pytest.mark.parametrize(("name", "function", "statement", "output", "error"), CASES.values(), ids=CASES)
def test_only_an_essential_thread_ends_its_process(name, function, statement, output, error):
    program = PROGRAM.format(name=name, function=function, statement=statement)
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=scale(30), check=False
    )
    assert (done.stdout.strip(), done.returncode) == (output, 0 if output == "survived" else 1)
    assert find_failed_step(done.stderr.splitlines(), within_s=0) == error
