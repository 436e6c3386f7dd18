"""End a command that follows a log or the events when its output is closed, as in `yrnode logs -f etcd | head -1`."""

import os
import select
import threading

EXIT_BROKEN_PIPE = 1
"""The exit code when the output is closed, which is the same as after a write to a closed pipe."""


def exit_on_broken_pipe() -> None:
    """End this process as soon as its standard output is closed, even if it writes nothing."""

    def watch() -> None:
        poll = select.poll()
        # Errors and hang-ups are reported without being requested. A regular file has neither.
        poll.register(1, 0)
        poll.poll()
        os._exit(EXIT_BROKEN_PIPE)

    threading.Thread(target=watch, daemon=True).start()
