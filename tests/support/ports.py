"""Ports for the servers of tests.

A port is bound only seconds after it was chosen, and is free again during a restart. So the ports are below those
that yrnode and the kernel choose, each worker of a test run has its own part, and it uses them in turn.
"""

from __future__ import annotations

import itertools
import os
import random
import socket
from collections.abc import Sequence

from yrnode.process.cleanup.ports import CHOSEN_PORTS

TEST_PORTS = range(10000, CHOSEN_PORTS.start)


def _read_slot() -> tuple[int, int]:
    """Return the number of this process among those that run tests at once, and their count."""
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        return int(worker.removeprefix("gw")), int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
    slot, slots = os.environ.get("YRNODE_TEST_SLOT", "0/1").split("/")
    return int(slot), int(slots)


_SLOT, _SLOTS = _read_slot()
_SIZE = len(TEST_PORTS) // _SLOTS
_FIRST = _SIZE * (_SLOT % _SLOTS)
# Another test run on this host begins elsewhere.
_PORTS = itertools.islice(itertools.cycle(TEST_PORTS[_FIRST : _FIRST + _SIZE]), random.randrange(_SIZE), None)


def allocate_ports(count: int, addresses: Sequence[str] = ("127.0.0.1",)) -> int:
    """Return the first of consecutive ports that are free on the addresses."""
    for _ in range(_SIZE):
        ports = list(itertools.islice(_PORTS, count))
        if ports == sorted(ports) and all(_is_free(address, port) for address in addresses for port in ports):
            return ports[0]
    raise RuntimeError(f"no {count} consecutive ports are free")


def _is_free(address: str, port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((address, port))
        except OSError:
            return False
    return True
