"""The leader: the process that `vllm serve` starts. It starts the engines and becomes the API server."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import Iterable

from yrnode.fake_vllm.child_processes import fork_child, terminate_children
from yrnode.fake_vllm.engine_core import START_FAILED, run_engine_core
from yrnode.fake_vllm.engine_leftovers import EngineLeftovers
from yrnode.fake_vllm.faults import Faults
from yrnode.fake_vllm.link import Link
from yrnode.fake_vllm.options import RELEASE, VERSION, VllmOptions, parse_options
from yrnode.fake_vllm.process_titles import set_comm, set_prefix, set_title, write_line, write_log_record
from yrnode.fake_vllm.worker_process import run_remote_worker

START_ERROR = "Engine core initialization failed. See root cause above. Failed core proc(s): {}"


class Leader:
    """Starts and ends the processes of one `vllm serve`."""

    def __init__(self, options: VllmOptions) -> None:
        self.options = options
        self.engine_pids: list[int] = []
        """The pids of the engines, or of the Workers if this is a further part of a rank on several nodes."""
        self.links: dict[int, Link] = {}
        """Connections to the engines, by data-parallel rank."""
        self._http_socket: socket.socket | None = None
        self._coordinator_pids: list[int] = []
        self._frontend_socket: socket.socket | None = None
        """Receives the connections of headless engines from the EngineCore of rank 0."""
        self._leftovers: EngineLeftovers | None = None

    def bind_http_port(self) -> socket.socket:
        """Reserve the port. Connections are refused until the engines are ready."""
        if self.options.uds:
            # As in vLLM, the file is never removed, and one that exists prevents the start.
            self._http_socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self._http_socket.bind(self.options.uds)
            return self._http_socket
        family = socket.AF_INET6 if ":" in self.options.host else socket.AF_INET
        self._http_socket = socket.socket(family, socket.SOCK_STREAM)
        self._http_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._http_socket.bind((self.options.host, self.options.port))
        return self._http_socket

    def start_engines(self) -> None:
        options = self.options
        if options.part:
            first = options.part * options.workers_per_node
            workers = range(first, first + options.workers_per_node)
            self.engine_pids = [fork_child(run_remote_worker, options, tp_rank, close=()) for tp_rank in workers]
            return
        self._leftovers = EngineLeftovers(len(options.local_ranks))
        head = (options.data_parallel_address, options.data_parallel_rpc_port)
        listener = None
        engine_socket = None
        if options.data_parallel_size > 1 and 0 in options.local_ranks:
            is_whole_group = len(options.local_ranks) == options.data_parallel_size
            listener = socket.create_server(("127.0.0.1", 0) if is_whole_group else head)
            head = listener.getsockname()[:2] if is_whole_group else head
            self._coordinator_pids = [fork_child(run_coordinator, close=self._list_sockets([listener]))]
            write_log_record("INFO", f"Started DP Coordinator process (PID: {self._coordinator_pids[0]})")
        if options.remote_engines:
            self._frontend_socket, engine_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pairs = {rank: (None, None) if options.headless else socket.socketpair() for rank in options.local_ranks}
        all_sockets = [listener, engine_socket, *(end for pair in pairs.values() for end in pair)]
        for rank, (_, engine_end) in pairs.items():
            group_sockets = (listener, engine_socket) if rank == 0 else (None, None)
            close = self._list_sockets(s for s in all_sockets if s not in (engine_end, *group_sockets))
            link = Link(engine_end) if engine_end else None
            self.engine_pids.append(
                fork_child(run_engine_core, options, rank, link, head, *group_sockets, self._leftovers, close=close)
            )
        self.links = {rank: Link(own_end) for rank, (own_end, _) in pairs.items() if own_end}
        for sock in (listener, engine_socket, *(engine_end for _, engine_end in pairs.values())):
            if sock is not None:
                sock.close()

    def _list_sockets(self, others: Iterable[socket.socket | None]) -> list[socket.socket]:
        """List the sockets that a child must close. An orphan with the HTTP port would block the next start."""
        return [sock for sock in (self._http_socket, self._frontend_socket, *others) if sock is not None]

    def wait_until_ready(self) -> None:
        """Wait without a timeout for all engines, including headless ones."""
        if self._frontend_socket:
            for _ in range(self.options.remote_engines):
                # Each message has the rank of a headless engine, and its connection.
                rank, descriptors, _, _ = socket.recv_fds(self._frontend_socket, 16, 1)
                if not rank:
                    raise RuntimeError(START_ERROR)
                self.links[int(rank)] = Link(socket.socket(fileno=descriptors[0]))
        for link in self.links.values():
            message = link.receive()
            while message is not None and message["op"] != "ready":
                message = link.receive()
            if message is None:
                raise RuntimeError(START_ERROR)

    def stop(self) -> None:
        """End all processes and remove what vLLM removes. The engines are killed, as in vLLM 0.32."""
        terminate_children(self.engine_pids, signal.SIGKILL, 5.0)
        terminate_children(self._coordinator_pids, signal.SIGTERM, 1.0)
        self.engine_pids = []
        self._coordinator_pids = []
        if self._leftovers:
            self._leftovers.remove()


def run_coordinator() -> int:
    """Do nothing until SIGTERM. In vLLM, this process wakes idle ranks; here they wake each other."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    set_title("VLLM::DPCoordinator")
    while True:
        signal.pause()


def main(argv: list[str]) -> int:
    """Run `vllm serve` and return its exit code, which is 0 even after the death of an engine."""
    options = parse_options(argv)
    for rank in options.local_ranks:
        Faults(options.fake_faults, rank).cure()
    set_comm("vllm")
    set_prefix("MainProcess" if options.headless else "APIServer")
    # SIGTERM ends it until here, and is ignored from here until it is ready.
    time.sleep(options.fake_import_time)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    write_log_record("INFO", f"vLLM API server version {VERSION} (fake), model {options.model}")
    leader = Leader(options)
    try:
        http_socket = None if options.headless else leader.bind_http_port()
        if options.model.startswith("/") and not os.path.exists(options.model):
            raise ValueError(f"Repo id must be in the form 'repo_name' or 'namespace/repo_name': '{options.model}'. "
                             "Use `repo_type` argument if needed.")  # fmt: skip
        is_external = options.data_parallel_size > 1 and options.data_parallel_rank is not None
        if options.fake_dense and is_external and RELEASE >= (0, 23):
            raise ValueError("Non-MoE models do not support external data parallel mode.")
        leader.start_engines()
        if http_socket is None:
            wait_for_headless_engine(leader)
        else:
            # Imported while the engines load.
            from yrnode.fake_vllm.api_server import serve_requests

            leader.wait_until_ready()
            asyncio.run(serve_requests(options, leader.links, http_socket, leader.stop))
    except (OSError, ValueError, RuntimeError) as error:
        write_line(f"Traceback (most recent call last):\n{type(error).__name__}: {error}\n")
        return 1
    finally:
        leader.stop()
    return 0


def wait_for_headless_engine(leader: Leader) -> None:
    """Wait until the first engine ends, or for SIGTERM. The death of the head is not detected."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.default_int_handler)
    engines = f"{len(leader.engine_pids)} data parallel engine(s) in headless mode"
    write_log_record("INFO", f"Launching {'a headless executor' if leader.options.part else engines}")
    try:
        pid = 0
        while pid not in leader.engine_pids:
            pid, status = os.waitpid(-1, 0)
        if os.waitstatus_to_exitcode(status) != START_FAILED:
            time.sleep(leader.options.fake_death_linger)
    except KeyboardInterrupt:
        pass
    write_log_record("INFO", "Shutting down.")
