"""A data-parallel group: how its ranks connect to rank 0, and how they complete each step together.

A rank detects the death of another one only in a step. An idle group does not notice it.
"""

from __future__ import annotations

import select
import socket
import time
from typing import Any

from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import write_log_record

IDLE_CHECK_STEPS = 32
"""The number of steps after which the ranks check whether all are idle. Until then, a death is detected at once."""
HELLO_TIMEOUT_S = 5.0


class DataParallelGroup:
    """The connections of one rank: rank 0 has one to each other rank, the others have one to rank 0."""

    def __init__(self, options: VllmOptions, links: list[Link], is_head: bool) -> None:
        self._links = links
        self._is_head = is_head
        self._timeout_s = options.cpu_distributed_timeout_seconds
        self.is_active = False
        """Whether the ranks make steps."""
        self.has_full_rank = False
        """Whether a rank had no seat left after the last step."""
        self._steps = 0
        self._never_idles = False
        self.own_host: str = links[0].sock.getsockname()[0]

    def start(self) -> None:
        """Wait until all ranks have loaded the model. Raises RuntimeError if one ends before."""
        if self._is_head:
            for link in self._links:
                self._expect(link, "ready")
            self._broadcast({"op": "start"})
        else:
            self._broadcast({"op": "ready"})
            self._expect(self._links[0], "start")

    def gather(self, value: Any) -> list[Any]:
        """Return the values of all ranks."""
        if not self._is_head:
            self._broadcast({"op": "value", "value": value})
            return list(self._expect(self._links[0], "values")["values"])
        values = [value, *(self._expect(link, "value")["value"] for link in self._links)]
        self._broadcast({"op": "values", "values": values})
        return values

    def disconnect(self) -> None:
        """Make the current or next step of the other ranks fail."""
        for link in self._links:
            link.close()

    def reconnect(self, sockets: list[socket.socket], is_head: bool, never_idles: bool) -> None:
        self._links = [_create_link(sock) for sock in sockets]
        self._is_head = is_head
        self._never_idles = never_idles
        self.is_active = never_idles

    def list_open_links(self) -> list[Link]:
        return [link for link in self._links if not link.closed]

    def read_message(self, link: Link) -> None:
        """Read a message while idle. If the other rank is gone, only the next step fails."""
        message = link.receive()
        if message is not None and message["op"] == "wake":
            self.wake(link)

    def wake(self, sender: Link | None = None) -> None:
        """Make all ranks step until none has work."""
        if not self.is_active:
            self.is_active = True
            self._broadcast({"op": "wake"}, except_to=sender)

    def finish_step(self, has_work: bool, is_full: bool) -> None:
        """Wait for the other ranks, and end the activity some steps after none has work."""
        if self._is_head:
            others = [self._expect(link, "step") for link in self._links]
            has_work = has_work or any(other["has_work"] for other in others)
            self.has_full_rank = is_full or any(other["is_full"] for other in others)
            self._steps += 1
            self.is_active = self._never_idles or has_work or self._steps % IDLE_CHECK_STEPS != 0
            self._broadcast({"op": "next", "is_active": self.is_active, "has_full_rank": self.has_full_rank})
        else:
            self._broadcast({"op": "step", "has_work": has_work, "is_full": is_full})
            message = self._expect(self._links[0], "next")
            self.is_active = message["is_active"]
            self.has_full_rank = message["has_full_rank"]

    def _broadcast(self, message: Message, except_to: Link | None = None) -> None:
        for link in self._links:
            if link is not except_to:
                link.send(message)

    def _expect(self, link: Link, operation: str) -> Message:
        """Return the next message of a kind."""
        deadline = None if self._timeout_s is None else time.monotonic() + self._timeout_s
        while True:
            try:
                message = link.receive(None if deadline is None else max(0.0, deadline - time.monotonic()))
            except TimeoutError:
                raise RuntimeError(f"[gloo] Timed out waiting {self._timeout_s:g}s for recv operation") from None
            if message is None:
                raise RuntimeError("[gloo] Connection closed by peer")
            if message["op"] == operation:
                return message


def _get_signature(options: VllmOptions) -> list[int]:
    """Return the settings that must be the same for all ranks."""
    return [options.data_parallel_size, options.tensor_parallel_size, int(options.enable_expert_parallel)]


def host_group(
    options: VllmOptions, listener: socket.socket, frontend_socket: socket.socket | None
) -> DataParallelGroup:
    """Wait without a timeout until all ranks have connected to rank 0, then close the port.

    Headless engines open a second connection for requests, which goes to the API server through `frontend_socket`.
    """
    ranks: dict[int, Link] = {}
    missing_frontends = options.remote_engines
    write_log_record("DEBUG", f"Waiting for {options.data_parallel_size - 1} remote core engine proc(s) to connect.")
    while len(ranks) < options.data_parallel_size - 1 or missing_frontends:
        link = _create_link(listener.accept()[0])
        try:
            hello = link.receive(HELLO_TIMEOUT_S)
        except (TimeoutError, ValueError):
            hello = None
        if not isinstance(hello, dict) or "rank" not in hello:
            link.close()
            continue
        rank = int(hello["rank"])
        if hello["signature"] != _get_signature(options):
            raise RuntimeError(f"Configuration mismatch detected for engine {rank}.")
        link.send({"op": "accepted"})
        if hello["role"] == "frontend" and frontend_socket is not None:
            socket.send_fds(frontend_socket, [b"%d" % rank], [link.fileno()])
            link.close()
            missing_frontends -= 1
        elif rank in ranks or not 0 < rank < options.data_parallel_size:
            raise RuntimeError(f"Unexpected HELLO message for engine {rank}.")
        else:
            ranks[rank] = link
    listener.close()
    if frontend_socket is not None:
        frontend_socket.close()
    for link in ranks.values():
        link.send({"op": "complete"})
    return DataParallelGroup(options, list(ranks.values()), is_head=True)


def join_group(options: VllmOptions, address: tuple[str, int], rank: int) -> DataParallelGroup:
    """Connect to rank 0, and wait until the group is complete."""
    link = connect_to_head(options, address, rank, "rank")
    if link.receive() is None:
        raise RuntimeError("[gloo] Connection closed by peer")
    return DataParallelGroup(options, [link], is_head=False)


def connect_to_head(options: VllmOptions, address: tuple[str, int], rank: int, role: str) -> Link:
    """Connect to rank 0 as soon as it listens. Raises RuntimeError after the handshake timeout."""
    deadline = time.monotonic() + options.fake_handshake_timeout
    while (left_s := deadline - time.monotonic()) > 0:
        try:
            link = _create_link(socket.create_connection(address, timeout=left_s))
        except OSError:
            select.select([], [], [], min(0.05, left_s))
            continue
        link.send({"role": role, "rank": rank, "signature": _get_signature(options)})
        try:
            if link.receive(max(0.0, deadline - time.monotonic())) is not None:
                return link
        except TimeoutError:
            pass
        link.close()
    raise RuntimeError("Did not receive response from front-end process within 5 minutes")


def _create_link(sock: socket.socket) -> Link:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Link(sock)
