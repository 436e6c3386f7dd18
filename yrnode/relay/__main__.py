"""The relay's program: fork the processes that serve clients, and replace each one that crashes.

It is started as `python -s …/yrnode/relay/__main__.py SETTINGS`, where SETTINGS is a `RelaySettings` in
JSON. If the daemon has started it, stdin may be the listening socket of an earlier instance.
"""

import asyncio
import contextlib
import errno
import gc
import json
import logging
import multiprocessing
import os
import resource
import shutil
import signal
import socket
import sys
import time
import traceback
import warnings
from dataclasses import replace
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

# This directory is missing where it is the user's own or was named by PYTHONPATH, and another may have a yrnode too.
sys.path.insert(0, str(Path(__file__).absolute().parents[2]))
import yrnode  # noqa: F401

# Other packages in it must not hide those of the standard library.
sys.path.append(sys.path.pop(0))

from yrnode.relay.heap import keep_spare_memory
from yrnode.relay.protocol import ledger
from yrnode.relay.protocol.instances import list_instance_sockets
from yrnode.relay.protocol.line_writer import LineWriter
from yrnode.relay.protocol.messages import ABORT_SIGNAL, RelaySettings
from yrnode.relay.protocol.tls import share_tls_buffer
from yrnode.relay.server import serve
from yrnode.relay.shared_parts import SharedParts

MAX_CRASHES = 5
CRASH_PERIOD_S = 10.0
"""If one process crashes `MAX_CRASHES` times in this period, the relay exits, and the daemon reports that."""
HUNG_S = 30.0
"""How long a process of a stopping relay may stand still. After a takeover, no check of the daemon would end it."""
POLL_PERIOD_S = 1.0
TIDY_PERIOD_S = 30.0


class _PlacesOnly(logging.Handler):
    """A log handler that writes only where an error has occurred, because its message may quote a request."""

    def __init__(self) -> None:
        super().__init__()
        self._output = LineWriter(sys.stderr.fileno())
        self._clock = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        kind, _, trace = record.exc_info or (None, None, None)
        place = f"{self._clock.formatTime(record)} {record.levelname} {record.name}:{record.lineno}"
        text = f"{place} {kind.__name__ if kind else ''}\n{''.join(traceback.format_tb(trace))}"
        self._output.add(text.rstrip())


class _FirstProcess:
    """The parent of the processes that serve clients. It has no clients itself, so no request can crash it."""

    def __init__(self, shared: SharedParts) -> None:
        self._shared = shared
        self._running: dict[int, BaseProcess] = {}
        self._ended_at: list[list[float]] = [[] for _ in range(shared.settings.processes)]
        self._is_stopping = False
        self._seen_beats: dict[int, tuple[int, int]] = {}
        """The last heartbeat of each process, and for how many polls it has not changed."""

    def run(self) -> int:
        shared = self._shared
        for number in range(shared.settings.processes):
            self._fork(number)
        signal.signal(signal.SIGTERM, self._stop)
        tidy_at = time.monotonic() + TIDY_PERIOD_S
        while self._running:
            if time.monotonic() >= tidy_at:
                tidy_at = time.monotonic() + TIDY_PERIOD_S
                with contextlib.suppress(OSError):
                    _remove_killed_instances(shared.settings)
            numbers = {process.sentinel: number for number, process in self._running.items()}
            ready = wait([*numbers, shared.progress_socket], POLL_PERIOD_S)
            if self._is_stopping and not ready:
                self._kill_hung_processes()
            if shared.progress_socket in ready:
                shared.progress.answer_daemon(shared.progress_socket, shared.listener.socket)
            if not all(self._handle_end(number) for sentinel, number in numbers.items() if sentinel in ready):
                for other in self._running.values():
                    other.kill()
                return 1
        return 0

    def _fork(self, number: int) -> None:
        process = multiprocessing.get_context("fork").Process(target=_work, args=(self._shared, number))
        # A stop in between would miss the process.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        if not self._is_stopping:
            process.start()
            self._running[number] = process
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _stop(self, *_: object) -> None:
        self._is_stopping = True
        self._shared.listener.socket.close()
        for process in self._running.values():
            process.terminate()

    def _kill_hung_processes(self) -> None:
        """Count polls instead of seconds, because a paused machine would make every process look hung."""
        for number, process in self._running.items():
            beat = self._shared.heartbeats[number]
            last_beat, polls = self._seen_beats.get(number, (beat, 0))
            polls = polls + 1 if beat == last_beat else 0
            self._seen_beats[number] = beat, polls
            if polls * POLL_PERIOD_S >= HUNG_S:
                process.kill()

    def _handle_end(self, number: int) -> bool:
        """Replace a process unless the relay is stopping. Return False if it has crashed too often."""
        process = self._running.pop(number)
        process.join()
        self._shared.forget_process(number)
        if process.exitcode or not self._is_stopping:
            print(f"a relay process exited with code {process.exitcode}", flush=True)
        if self._is_stopping:
            self._shared.control_sockets[number].close()
            return True
        now = time.monotonic()
        self._ended_at[number] = [at for at in self._ended_at[number] if now - at < CRASH_PERIOD_S] + [now]
        if len(self._ended_at[number]) >= MAX_CRASHES:
            return False
        self._shared.replacements[number] += 1
        self._fork(number)
        return True


def _work(shared: SharedParts, number: int) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    logging.root.addHandler(_PlacesOnly())
    shared.select_process(number)
    asyncio.run(serve(shared, number))


def _remove_killed_instances(settings: RelaySettings) -> None:
    """Remove the directories of the instances that could not do so themselves, such as a killed successor."""
    run_dir = Path(settings.run_dir)
    for instance, sockets in list_instance_sockets(run_dir).items():
        if instance not in ("", settings.instance) and not any(map(_is_listening, sockets)):
            shutil.rmtree(run_dir / instance, ignore_errors=True)


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return probe.connect_ex(str(path)) != errno.ECONNREFUSED


def main(settings: RelaySettings) -> int:
    warnings.simplefilter("ignore")
    # All processes get it, but only those with requests handle it.
    signal.signal(ABORT_SIGNAL, signal.SIG_IGN)
    # A core dump would have prompts.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    _remove_killed_instances(settings)
    shared = SharedParts(settings)
    share_tls_buffer()
    keep_spare_memory()
    gc.freeze()
    print(f"relaying {settings.host}:{settings.port} to {settings.router_url or 'the ranks'}", flush=True)
    code = _FirstProcess(shared).run()
    if settings.instance:
        shutil.rmtree(settings.socket_dir, ignore_errors=True)
    return code


def _read_settings() -> RelaySettings:
    settings = RelaySettings(**json.loads(sys.argv[1]))
    state_dir = os.environ.get("YRNODE_STATE_DIR")
    if state_dir and os.path.isdir(Path(state_dir, ledger.DIRECTORY)):
        settings = replace(settings, state_dir=state_dir, node_run_dir=str(Path(settings.run_dir).parent))
    return replace(settings, instance=os.environ.get("YRNODE_INSTANCE", "").rpartition("/")[2])


if __name__ == "__main__":
    sys.exit(main(_read_settings()))
