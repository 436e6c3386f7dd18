"""What the first process of the relay creates before it forks the processes that serve clients."""

from __future__ import annotations

import socket
from pathlib import Path

from yrnode.relay.acceptor import SharedListener
from yrnode.relay.balancer import Balancer
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.progress import ProgressCounters
from yrnode.relay.protocol.messages import RelaySettings
from yrnode.relay.quarantine import Quarantine
from yrnode.relay.saved_messages import SavedMessages
from yrnode.relay.shared_loads import allocate_words


class SharedParts:
    """The shared memory and the sockets. Each list has an entry for each process, which its replacement inherits."""

    def __init__(self, settings: RelaySettings) -> None:
        self.settings = settings
        self.quarantine = Quarantine()
        self.balancer = Balancer(settings)
        self.queue = FairQueue(settings, self.balancer)
        self.progress = ProgressCounters(settings.processes)
        self.saved = [SavedMessages() for _ in range(settings.processes)]
        self.replacements = [0] * settings.processes
        self.heartbeats = allocate_words(settings.processes)
        """Each process raises its own while it finishes its requests."""
        self.listener = SharedListener(settings)
        self.progress_socket = _bind(settings.progress_socket)
        self.control_sockets = [_bind(path) for path in settings.list_sockets()]

    def select_process(self, number: int) -> None:
        """Keep only what belongs to this process, after its fork."""
        self.balancer.loads.select_row(number)
        for other in (self.progress_socket, *self.control_sockets):
            if other is not self.control_sockets[number]:
                other.close()

    def forget_process(self, number: int) -> None:
        """Forget the requests and the connections of a process that has ended."""
        self.queue.forget_process(number)
        self.listener.connections[number] = 0


def _bind(path: str) -> socket.socket:
    Path(path).unlink(missing_ok=True)
    return socket.create_server(path, family=socket.AF_UNIX)
