"""The relay's program: fork the processes that serve clients, and exit if one of them fails.

It is started as `python -s …/yrnode/relay/__main__.py SETTINGS`, where SETTINGS is a `RelaySettings` in JSON.
"""

import asyncio
import gc
import json
import logging
import multiprocessing
import resource
import signal
import socket
import sys
import traceback
import warnings
from multiprocessing.connection import wait
from pathlib import Path

# This directory is missing where it is the user's own or was named by PYTHONPATH.
sys.path.append(str(Path(__file__).absolute().parents[2]))

from yrnode.relay.balancer import Balancer
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.heap import keep_spare_memory
from yrnode.relay.progress import ProgressCounters
from yrnode.relay.protocol.line_writer import open_output
from yrnode.relay.protocol.messages import RelaySettings
from yrnode.relay.protocol.tls import share_tls_buffer
from yrnode.relay.quarantine import Quarantine
from yrnode.relay.server import serve


class _PlacesOnly(logging.Handler):
    """A log handler that writes only where an error has occurred, because its message may quote a request."""

    def __init__(self) -> None:
        super().__init__()
        self._output = open_output(sys.stderr.fileno())
        self._clock = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        kind, _, trace = record.exc_info or (None, None, None)
        place = f"{self._clock.formatTime(record)} {record.levelname} {record.name}:{record.lineno}"
        text = f"{place} {kind.__name__ if kind else ''}\n{''.join(traceback.format_tb(trace))}"
        self._output.add(text.rstrip())


def main(settings: RelaySettings) -> int:
    warnings.simplefilter("ignore")
    # A core dump would have prompts.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    quarantine = Quarantine()
    balancer = Balancer(settings)
    queue = FairQueue(settings, balancer)
    progress = ProgressCounters(settings.processes)
    Path(settings.progress_socket).unlink(missing_ok=True)
    listener = socket.create_server(settings.progress_socket, family=socket.AF_UNIX)
    share_tls_buffer()
    keep_spare_memory()
    gc.freeze()

    def work(number: int) -> None:
        listener.close()
        logging.root.addHandler(_PlacesOnly())
        balancer.loads.select_row(number)
        asyncio.run(serve(settings, quarantine, balancer, queue, progress, number))

    def stop(*_: object) -> None:
        for worker in workers:
            worker.terminate()

    workers = [multiprocessing.get_context("fork").Process(target=work, args=[n]) for n in range(settings.processes)]
    for worker in workers:
        worker.start()
    signal.signal(signal.SIGTERM, stop)
    print(f"relaying {settings.host}:{settings.port} to {settings.router_url or 'the ranks'}", flush=True)
    running = {worker.sentinel: worker for worker in workers}
    while running:
        ready = wait([*running, listener])
        if listener in ready:
            progress.answer_daemon(listener)
        for worker in [running.pop(sentinel) for sentinel in list(running) if sentinel in ready]:
            worker.join()
            if worker.exitcode:
                print(f"a relay process exited with code {worker.exitcode}", flush=True)
                for other in running.values():
                    other.kill()
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(RelaySettings(**json.loads(sys.argv[1]))))
