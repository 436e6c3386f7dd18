"""Find other machines with an address, by ARP probes as in RFC 5227.

A probe has the sender address 0.0.0.0. Any other packet would make the neighbours send the address's traffic here.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time

import psutil

PROBE_COUNT = 3
PROBE_PERIOD_S = 0.1
UNUSED_ADDRESS = "198.51.100.254"
"""Reserved for documentation. A router that answers for it does so for every address, as in some clouds."""
_ARP = 0x0806
_IPV4 = 0x0800
_ETHERNET = 1
_REQUEST = 1
_REPLY = 2
_PACKET = struct.Struct("!HHBBH6s4s6s4s")


def find_other_owners(address: str, nic: str) -> list[str]:
    """Return their MAC addresses. OSError without the capability NET_RAW, or if the interface is down."""
    # Linux answers on each of its interfaces for the addresses of the others.
    own = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    others = _probe_address(address, nic) - own
    return sorted(others and others - _probe_address(UNUSED_ADDRESS, nic))


def _probe_address(address: str, nic: str) -> set[str]:
    """Return the MAC addresses that answer."""
    target = socket.inet_aton(address)
    found = set[str]()
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((nic, _ARP))
        *_, hardware, mac = link.getsockname()
        probe = _PACKET.pack(_ETHERNET, _IPV4, 6, 4, _REQUEST, mac, bytes(4), bytes(6), target)
        for _ in range(PROBE_COUNT if hardware == _ETHERNET else 0):
            link.sendto(probe, (nic, _ARP, 0, 0, b"\xff" * 6))
            deadline = time.monotonic() + PROBE_PERIOD_S
            with contextlib.suppress(TimeoutError):
                while (remaining_s := deadline - time.monotonic()) > 0:
                    link.settimeout(remaining_s)
                    packet = link.recv(_PACKET.size).ljust(_PACKET.size)
                    operation, sender_mac, sender = _PACKET.unpack(packet)[4:7]
                    if (operation, sender) == (_REPLY, target):
                        found.add(sender_mac.hex(":"))
    return found
