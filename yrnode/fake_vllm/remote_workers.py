"""A rank on several nodes (`--nnodes`): how an EngineCore and its Workers on other nodes find each other.

All of them connect to the EngineCore of rank 0, which passes on the addresses of the other engines.
"""

from __future__ import annotations

import socket
import time

from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.options import VllmOptions

RETRY_S = 0.05


def accept_workers(options: VllmOptions, rank: int) -> list[Link]:
    """Wait without a timeout for the Workers of this rank on the other nodes."""
    count = options.workers_per_node * (options.nodes_per_rank - 1)
    if rank > 0:
        with socket.create_server(("", 0)) as listener:
            _connect_to_master(options).send({"engine": rank, "port": listener.getsockname()[1]})
            return [Link(listener.accept()[0]) for _ in range(count)]
    engines: dict[int, Message] = {0: {}}
    workers: list[tuple[int, Link]] = []
    with socket.create_server((options.master_addr, options.master_port)) as listener:
        while len(engines) < options.data_parallel_size or len(workers) < count * options.data_parallel_size:
            sock, (host, _) = listener.accept()
            hello = (link := Link(sock)).receive() or {}
            if "engine" in hello:
                engines[hello["engine"]] = {"address": [host, hello["port"]]}
            elif "worker" in hello:
                workers.append((hello["worker"], link))
    for engine, link in workers:
        link.send(engines[engine])
    return [link for engine, link in workers if engine == 0]


def connect_to_engine(options: VllmOptions, rank: int) -> Link:
    """Connect a Worker to its EngineCore on another node. Raises OSError."""
    link = _connect_to_master(options)
    link.send({"worker": rank})
    answer = link.receive()
    if answer is None:
        raise ConnectionError("[c10d] The TCPStore server has shut down too early")
    return Link(socket.create_connection(tuple(answer["address"]))) if answer else link


def _connect_to_master(options: VllmOptions) -> Link:
    deadline = time.monotonic() + options.fake_handshake_timeout
    while True:
        try:
            return Link(socket.create_connection((options.master_addr, options.master_port)))
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(RETRY_S)
