"""Further functions of the agent, which send test packets and record those that arrive. They need only Python 3.7.

A raw socket gets a copy of each packet that the firewall has accepted. So a port is tested without being bound, and a
component can start on it at any time.
"""

from __future__ import annotations

import array
import contextlib
import errno
import os
import selectors
import socket
import struct
import time
from pathlib import Path

VRRP = 0
"""The number that stands for keepalived's protocol VRRP in a list of TCP ports."""
VRRP_PROTOCOL = 112
_VRRP_PACKET = bytes([0x31, 0, 1, 0, 0, 100, 0, 0])
"""A VRRP packet that no router acts on: version 3, without an address or a checksum, and with the invalid ID 0."""
_VRRP_TTL = 255
_VRRP_REPEATS = 3
_VRRP_PERIOD_S = 0.1
_MAX_CONNECTING = 500
"""The most connections that are attempted at once. It is below the usual limit of 1024 descriptors."""
_CAPTURE_BYTES = 16 * 2**20
_HEADER_BYTES = 64
"""How much of a packet is captured: the longest IP header, and the two ports of TCP."""
_SO_ATTACH_FILTER = 26
_SO_RCVBUFFORCE = 33
_TCP_LISTEN = "0A"
_captures: dict[socket.socket, int] = {}
"""The open raw sockets, each with the number of packets that it dropped before it had its filter."""


def start_capture(ports: list[int]) -> list[int]:
    """Begin to record the packets that arrive for those of the ports that are free, and return these ports."""
    free = set(ports) - _list_occupied_ports()
    try:
        capture = _open_capture(socket.IPPROTO_TCP)
        _attach_syn_filter(capture, free - {VRRP})
        _receive_packets(capture)
        _captures[capture] = _count_dropped_packets(capture)
        if VRRP in free:
            _open_capture(VRRP_PROTOCOL)
    except OSError as e:
        _close_captures()
        raise OSError(f"cannot use a raw socket: {e.strerror}") from None
    return sorted(free)


def finish_capture() -> list[tuple[str, int]]:
    """Stop recording, and return the sender and the port of each packet. `send_packets` defines the sender."""
    arrivals = set()
    try:
        for capture, dropped_before in _captures.items():
            if _count_dropped_packets(capture) > dropped_before:
                raise OSError("too many other packets arrived during the test")
            for packet, address in _receive_packets(capture):
                arrivals.add((address, VRRP) if capture.proto == VRRP_PROTOCOL else _parse_tcp_ports(packet))
    finally:
        _close_captures()
    return sorted(arrivals)


def _receive_packets(capture: socket.socket) -> list[tuple[bytes, str]]:
    """Return the header and the source address of each packet that the raw socket has received."""
    received = []
    with contextlib.suppress(BlockingIOError):
        while True:
            packet, (address, _) = capture.recvfrom(_HEADER_BYTES, socket.MSG_DONTWAIT)
            received.append((packet, address))
    return received


def _parse_tcp_ports(packet: bytes) -> tuple[str, int]:
    ip_header_bytes = (packet[0] & 0x0F) * 4
    source_port, port = struct.unpack_from("!HH", packet, ip_header_bytes)
    return str(source_port), port


def _open_capture(protocol: int) -> socket.socket:
    capture = socket.socket(socket.AF_INET, socket.SOCK_RAW, protocol)
    _captures[capture] = 0
    with contextlib.suppress(PermissionError):
        capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _CAPTURE_BYTES)
    return capture


def _close_captures() -> None:
    for capture in _captures:
        capture.close()
    _captures.clear()


def _attach_syn_filter(capture: socket.socket, ports: set[int]) -> None:
    """Let the kernel pass only connection requests for these ports, and none of the host's other traffic."""
    skip_ip_header, load_byte, load_short = 0xB1, 0x50, 0x48
    jump_if_set, jump_if_equal, keep_bytes = 0x45, 0x15, 0x06
    port_offset, flags_offset, syn_flag = 2, 13, 0x02
    # An instruction of classic BPF has an operation, the jumps for true and for false, and an operand.
    program = [
        (skip_ip_header, 0, 0, 0),
        (load_byte, 0, 0, flags_offset),
        (jump_if_set, 1, 0, syn_flag),
        (keep_bytes, 0, 0, 0),
        (load_short, 0, 0, port_offset),
    ]
    for port in ports:
        program += [(jump_if_equal, 0, 1, port), (keep_bytes, 0, 0, _HEADER_BYTES)]
    program.append((keep_bytes, 0, 0, 0))
    code = array.array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    pointer, _ = code.buffer_info()
    capture.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), pointer))


def _read_socket_table(name: str) -> list[list[str]]:
    table = Path("/proc/net", name)
    return [line.split() for line in table.read_text().splitlines()[1:]] if table.exists() else []


def list_listeners() -> list[tuple[str, int]]:
    """Return the address and the port of each listening TCP socket."""
    listeners = []
    for table, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        for _, local, _, state, *_ in _read_socket_table(table):
            if state == _TCP_LISTEN:
                address, port = local.split(":")
                # The kernel prints an address as 32-bit words in the host's byte order.
                words = array.array("I", (word for (word,) in struct.iter_unpack("!I", bytes.fromhex(address))))
                listeners.append((socket.inet_ntop(family, words.tobytes()), int(port, 16)))
    return listeners


def _list_occupied_ports() -> set[int]:
    ports = {port for _, port in list_listeners()}
    protocols = {int(local[-4:], 16) for _, local, *_ in _read_socket_table("raw")}
    return ports | {VRRP} if VRRP_PROTOCOL in protocols else ports


def _count_dropped_packets(capture: socket.socket) -> int:
    own = str(os.fstat(capture.fileno()).st_ino)
    return sum(int(drops) for *_, inode, _, _, drops in _read_socket_table("raw") if inode == own)


def send_packets(
    own_address: str, own_ports: list[int], targets: list[tuple[str, int]], timeout_s: float
) -> list[tuple[str, str]]:
    """Send a connection request or a VRRP packet to each target, which is an address and a port.

    Return for each target the sender, and the name of the error if there was one. The sender of VRRP is identified by
    its address, and that of TCP by its source port, because a route may choose another address.
    """
    connected = [(address, port) for address, port in targets if port != VRRP]
    advertised = [address for address, port in targets if port == VRRP]
    if advertised:
        _send_vrrp(own_address, advertised)
    results = {(address, VRRP): (own_address, "") for address in advertised}
    with _reserve_source_port(own_ports) as reservation:
        _, source_port = reservation.getsockname()
        for first in range(0, len(connected), _MAX_CONNECTING):
            errors = _connect_at_once(source_port, connected[first : first + _MAX_CONNECTING], timeout_s)
            for target, error in errors.items():
                results[target] = (str(source_port), errno.errorcode.get(error, ""))
    return [results[address, port] for address, port in targets]


def _send_vrrp(own_address: str, addresses: list[str]) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, VRRP_PROTOCOL) as sender:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, _VRRP_TTL)
        sender.bind((own_address, 0))
        for _ in range(_VRRP_REPEATS):
            for address in addresses:
                # The capture at the other end shows the failure.
                with contextlib.suppress(OSError):
                    sender.sendto(_VRRP_PACKET, (address, 0))
            time.sleep(_VRRP_PERIOD_S)


def _reserve_source_port(own_ports: list[int]) -> socket.socket:
    """Bind a free source port that is not one of the node's `own_ports`.

    All test connections share it, because the kernel could give each a port that a rank is about to bind.
    """
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    candidates = sorted(set(range(low, high + 1)).difference(own_ports))
    first = int.from_bytes(os.urandom(4), "big") % max(len(candidates), 1)
    reservation = socket.socket()
    for port in candidates[first:] + candidates[:first]:
        with contextlib.suppress(OSError):
            reservation.bind(("", port))
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            return reservation
    reservation.close()
    raise OSError("no source port is free")


def _connect_at_once(
    source_port: int, targets: list[tuple[str, int]], timeout_s: float
) -> dict[tuple[str, int], int]:
    """Connect to all targets in parallel, and return the errno of each, or 0. No data is sent."""
    errors = {}
    with contextlib.ExitStack() as clients, selectors.DefaultSelector() as waiting:
        for target in targets:
            client = clients.enter_context(socket.socket())
            client.settimeout(0)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.bind(("", source_port))
            errors[target] = client.connect_ex(target)
            if errors[target] == errno.EINPROGRESS:
                errors[target] = errno.ETIMEDOUT
                waiting.register(client, selectors.EVENT_WRITE, (client, target))
        deadline = time.monotonic() + timeout_s
        while waiting.get_map() and time.monotonic() < deadline:
            for key, _ in waiting.select(deadline - time.monotonic()):
                client, target = key.data
                errors[target] = client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                waiting.unregister(client)
    return errors
