"""Find the address of a client behind the operator's gateways, and recognize the addresses of this host."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence

MAX_HOPS = 16
"""How many addresses at the end of `X-Forwarded-For` are read, so that a long header costs no time."""
_ANY_PORT = 9
_WITH_PORT = re.compile(r"([\d.]+):\d+|\[(.+)\](?::\d+)?")
_Address = ipaddress.IPv4Address | ipaddress.IPv6Address


class TrustedGateways:
    """The addresses and networks of the proxies whose `X-Forwarded-For` header the relay trusts."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks = [ipaddress.ip_network(network) for network in networks]

    def find_client(self, peer: str, forwarded: Sequence[str]) -> str:
        """Return the client's address: the first that is not a gateway, going backwards from the peer.

        `forwarded` has the lines of `X-Forwarded-For`, in which a client can forge anything before that address. A
        gateway that has named no valid address counts as the client.
        """
        if not (self._networks and forwarded):
            return peer
        hops = ",".join(forwarded).rsplit(",", MAX_HOPS)[-MAX_HOPS:]
        client = peer
        for address in map(_parse_address, (peer, *reversed(hops))):
            if address is None:
                break
            client = str(address)
            if not any(address in network for network in self._networks):
                break
        return client


def is_local_address(address: str) -> bool:
    """Return whether this host has the address, which is then the source of its own route. No packet is sent."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, _ANY_PORT))
        return bool(probe.getsockname()[0] == address)
    return False


def _parse_address(text: str) -> _Address | None:
    """Parse an entry of `X-Forwarded-For`, or return None.

    A port is dropped, which some gateways add. So is the zone of an IPv6 address, because it may be any text.
    """
    text = text.strip()
    if with_port := _WITH_PORT.fullmatch(text):
        text = with_port[1] or with_port[2]
    try:
        address = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
