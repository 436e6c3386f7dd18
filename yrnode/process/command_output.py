"""Read the output of a command, up to a limit."""

from __future__ import annotations

import os
import selectors
import subprocess
import time

MAX_COMMAND_OUTPUT_BYTES = 64 * 1024**2


class OutputTooLong(Exception):
    """The command wrote more than the limit."""


def read_command_output(
    child: subprocess.Popen[bytes], timeout_s: float, limit: int = MAX_COMMAND_OUTPUT_BYTES
) -> tuple[bytes, bytes]:
    """Wait for the command to exit, and return its standard output and standard error.

    Raises OutputTooLong or TimeoutExpired. Then the command may still run.
    """
    deadline = time.monotonic() + timeout_s
    outputs = {pipe.fileno(): bytearray() for pipe in (child.stdout, child.stderr) if pipe is not None}
    with selectors.DefaultSelector() as open_pipes:
        for fd in outputs:
            open_pipes.register(fd, selectors.EVENT_READ)
        while open_pipes.get_map():
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or not (ready := open_pipes.select(remaining_s)):
                raise subprocess.TimeoutExpired(child.args, timeout_s, *map(bytes, outputs.values()))
            for key, _ in ready:
                part = os.read(key.fd, 64 * 1024)
                outputs[key.fd] += part
                if not part:
                    open_pipes.unregister(key.fd)
                elif len(outputs[key.fd]) > limit:
                    raise OutputTooLong(f"it wrote more than {limit // 1024**2} MiB")
    child.wait(max(0.0, deadline - time.monotonic()))
    stdout, stderr = map(bytes, outputs.values())
    return stdout, stderr
