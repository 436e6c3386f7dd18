"""Import a program of yrnode once, and fork it for each request of `forked_programs.py`.

The argument is the program's script, and stdin is the socket of the requests.
"""

import atexit
import contextlib
import gc
import json
import os
import runpy
import socket
import sys
import time
from importlib import import_module

MAX_MESSAGE_BYTES = 1 << 20
STANDARD_FILES = ("stdin", "stdout", "stderr")
POLL_PERIOD_S = 0.0005


class LateImports:
    """The modules of yrnode that a process has imported while it ran. The later ones get them from the server."""

    def __init__(self):
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def report_at_exit(self):
        os.close(self._reader)
        known = set(sys.modules)

        def report():
            for name in [name for name in sys.modules if name.startswith("yrnode.") and name not in known]:
                # The pipe may be full, and then a later process reports the rest.
                with contextlib.suppress(OSError):
                    os.write(self._writer, f"{name}\n".encode())

        atexit.register(report)

    def import_reported(self):
        with contextlib.suppress(BlockingIOError):
            for name in os.read(self._reader, MAX_MESSAGE_BYTES).decode().split():
                import_module(name)


def import_first_needs(arguments):
    """Import what the program imports at once when it runs, so that the first process need not do that too."""
    if "yrnode.fake_vllm.leader" in sys.modules:
        import_module("yrnode.fake_vllm.api_server")
    main = sys.modules.get("yrnode.cli.main")
    if main and arguments and arguments[0] in main.COMMANDS:
        main.create_parser(arguments[0])


def serve(connection):
    """Return a request and its files in each new process, and exit when the test has closed the connection."""
    late_imports = LateImports()
    while True:
        message, files, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, len(STANDARD_FILES))
        if not message:
            os._exit(0)
        request = json.loads(message)
        import_first_needs(request["arguments"])
        late_imports.import_reported()
        # A garbage collection in the new process would copy every page.
        gc.freeze()
        if fork_orphan():
            late_imports.report_at_exit()
            return request, files
        for file in files:
            os.close(file)


def fork_orphan():
    """Return True in a new process, once the test has adopted it."""
    if pid := os.fork():
        os.waitpid(pid, 0)
        return False
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(POLL_PERIOD_S)
    return True


def prepare_process(request, files):
    if request["has_own_session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    sys.argv[1:] = request["arguments"]
    for number, (name, file) in enumerate(zip(STANDARD_FILES, files, strict=True)):
        os.dup2(file, number)
        os.close(file)
        # The buffering depends on the kind of the file.
        old = getattr(sys, name)
        new = os.fdopen(number, old.mode, encoding=old.encoding, errors=old.errors, closefd=False)
        new.reconfigure(line_buffering=new.isatty() or name == "stderr")
        setattr(sys, name, new)


def main():
    script = sys.argv[1]
    # The modules beside this script must not hide others.
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    runpy.run_path(script, run_name="imported")
    with socket.socket(fileno=os.dup(0)) as connection:
        prepare_process(*serve(connection))
        connection.send(str(os.getpid()).encode())
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main()
