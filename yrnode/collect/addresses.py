"""Replace the IP addresses in an archive that do not belong to the cluster, because they may be those of clients.

Logs name a client in many forms, so every address is replaced unless there is a reason to keep it.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from yrnode.model.line_pattern import LinePattern

Address = IPv4Address | IPv6Address

# The first digit comes before the tests of what precedes it, because the search then skips all other characters fast.
_IPV4 = re.compile(r"\d(?<!\d\d)(?<!\d\.\d)\d{0,2}\.\d{1,3}\.\d{1,3}\.\d{1,3}(?![\dA-Za-z]|\.\d)", re.ASCII)
_IPV6 = re.compile(
    r"(?<![\da-f])(?:[23][\da-f]{3}|f[c-e][\da-f]{2}|64(?=:ff9b)|::ffff)(?::[\da-f]{0,5}){2,8}",
    re.IGNORECASE | re.ASCII,
)
"""Only the ranges in use, because a name such as `add::face` is a valid address too. A port may follow."""
_IPV6_LINES = LinePattern(_IPV6)
_IPV6_HINT = re.compile(r":(?::|(?:[0-9a-fA-F]+:){6})")
"""Each valid address has two colons in a row, or eight groups."""
_NETMASK = re.compile(r"255\.255\.\d+\.\d+")
_CACHED_ADDRESSES = 4096
"""An access log has the same few addresses in each line."""
_CONTEXT_LENGTH = 64
_CONTEXT_WORD = re.compile(
    r"(?P<client>client|客户端|forwarded|real.ip|\bfrom\b|\bsrc\b|peer|remote.addr)"
    r"|(?P<npu>device.?ip|npu.?ip|hccl|hccp|adxl|hixl)"
    r"|(?P<version>version|release|cann\b|toolkit|nnal|driver|firmware|torch|==)",
    re.IGNORECASE,
)
_PART_OF_NAME = re.compile(r"(?:[A-Za-z][._]|\bv|\w[/-])$")
_NAME_OF_ADDRESS = re.compile(r"(?:addr|address|\bip|host|https?)\W*$", re.IGNORECASE)
_ACCESS_LINE = re.compile(r"(?::\d+)? - ")
"""What follows the client in the access log of uvicorn or nginx."""
_PORT = re.compile(r"""(?::|['"], )\d""")


class AddressFilter:
    """Replaces each foreign address by a name of its own, so that one client can still be followed through the logs.

    `own`: texts with the addresses to keep. `of_npus`: the NPUs' addresses and netmasks, as the driver shows them.
    """

    def __init__(self, own: Iterable[str], of_npus: str = "") -> None:
        own_addresses = {address for text in own for address in _find_addresses(text)}
        npu_addresses = set(_find_addresses(of_npus))
        self._kept = own_addresses | npu_addresses
        # The NPUs of other nodes are in the same networks, but clients may share one with the nodes.
        networks = _list_networks(npu_addresses, set(_NETMASK.findall(of_npus)))
        self._npu_networks = [each for each in networks if not any(address in each for address in own_addresses)]
        self._names: dict[Address, str] = {}
        self._numbers = itertools.count(1)

    def __call__(self, text: str) -> str:
        text = _IPV4.sub(self._replace, text)
        hints = (match.start() for match in _IPV6_HINT.finditer(text))
        return _IPV6_LINES.replace_matches(self._replace, text, hints)

    def _replace(self, match: re.Match[str]) -> str:
        address, rest = _parse_address(match[0])
        if address is None or self._is_kept(address, match):
            return match[0]
        if address not in self._names:
            # Several threads filter at once.
            self._names.setdefault(address, f"address-{next(self._numbers)}")
        return self._names[address] + rest

    def _is_kept(self, address: Address, match: re.Match[str]) -> bool:
        if address in self._kept or _is_special(address):
            return True
        if isinstance(address, IPv6Address) or _ACCESS_LINE.match(match.string, match.end()):
            return False
        before = match.string[max(0, match.start() - _CONTEXT_LENGTH) : match.start()].rpartition("\n")[2]
        subject = next((word.lastgroup for word in reversed(list(_CONTEXT_WORD.finditer(before)))), None)
        if subject == "client":
            return False
        if subject == "npu" or any(address in network for network in self._npu_networks):
            return True
        if _NAME_OF_ADDRESS.search(before) or _PORT.match(match.string, match.end()):
            return False
        return _is_version(address, is_named=subject == "version" or bool(_PART_OF_NAME.search(before)))


@lru_cache(_CACHED_ADDRESSES)
def _is_special(address: Address) -> bool:
    """Whether no client can have the address. A reserved one is a netmask, or the broadcast address."""
    is_reserved = isinstance(address, IPv4Address) and address.is_reserved
    return is_reserved or address.is_loopback or address.is_unspecified or address.is_multicast


def _is_version(address: IPv4Address, *, is_named: bool) -> bool:
    """Whether the numbers are those of a version such as 8.3.0.1. `is_named`: the text before them suggests one."""
    major, minor, patch, build = address.packed
    if major == 10 or major >= 100:
        return False
    return is_named or (patch == 0 and max(major, minor, build) < 30)


@lru_cache(_CACHED_ADDRESSES)
def _parse_address(text: str) -> tuple[Address | None, str]:
    """Return the address at the beginning of the text, and the rest. uvicorn appends a port without brackets."""
    for written in (text, text.rpartition(":")[0]):
        with contextlib.suppress(ValueError):
            return ipaddress.ip_address(written), text[len(written) :]
    return None, text


def _find_addresses(text: str) -> Iterator[Address]:
    found = (_parse_address(written)[0] for written in (*_IPV4.findall(text), *_IPV6.findall(text)))
    return filter(None, found)


def _list_networks(addresses: Iterable[Address], netmasks: Iterable[str]) -> set[IPv4Network]:
    networks = set()
    for address, netmask in itertools.product(addresses, netmasks):
        with contextlib.suppress(ValueError):
            networks.add(IPv4Network(f"{address}/{netmask}", strict=False))
    return networks
