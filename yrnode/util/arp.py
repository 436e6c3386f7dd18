"""Send ARP packets. That raises OSError without the capability NET_RAW, or if the interface is down."""

from __future__ import annotations

import contextlib
import socket
import struct
import time

PROBE_COUNT = 3
PROBE_PERIOD_S = 0.1
_ARP = 0x0806
_IPV4 = 0x0800
_ETHERNET = 1
_REQUEST = 1
_REPLY = 2
_PACKET = struct.Struct("!HHBBH6s4s6s4s")


def probe_address(address: str, nic: str) -> set[str]:
    """Return the MAC addresses that answer ARP probes as in RFC 5227.

    A probe has the sender address 0.0.0.0. Any other packet would make the neighbours send its traffic here.
    """
    target = socket.inet_aton(address)
    found = set[str]()
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((nic, _ARP))
        for _ in range(PROBE_COUNT):
            _broadcast_request(link, sender=bytes(4), target=target)
            deadline = time.monotonic() + PROBE_PERIOD_S
            with contextlib.suppress(TimeoutError):
                while (remaining_s := deadline - time.monotonic()) > 0:
                    link.settimeout(remaining_s)
                    packet = link.recv(_PACKET.size).ljust(_PACKET.size)
                    operation, sender_mac, sender = _PACKET.unpack(packet)[4:7]
                    if (operation, sender) == (_REPLY, target):
                        found.add(sender_mac.hex(":"))
    return found


def announce_address(address: str, nic: str) -> None:
    """Send a gratuitous ARP, so that the neighbours send the traffic for this address here."""
    own = socket.inet_aton(address)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((nic, _ARP))
        _broadcast_request(link, sender=own, target=own)


def _broadcast_request(link: socket.socket, *, sender: bytes, target: bytes) -> None:
    """Ask for the MAC address of `target`. Nothing is sent on an interface that is not Ethernet."""
    nic, *_, hardware, mac = link.getsockname()
    if hardware == _ETHERNET:
        request = _PACKET.pack(_ETHERNET, _IPV4, 6, 4, _REQUEST, mac, sender, bytes(6), target)
        link.sendto(request, (nic, _ARP, 0, 0, b"\xff" * 6))
