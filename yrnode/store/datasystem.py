"""The datasystem's keys in etcd that yrnode reads or deletes, and their values.

Up to version 0.9.1.rc2 the workers keep their ring under the key `ring`, later under `topology`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from yrnode.config.datasystem import ETCD_TABLES
from yrnode.store.keys import check_name

MEMBER_STATES: dict[object, str] = dict(
    enumerate(("INITIAL", "JOINING", "ACTIVE", "PRE_LEAVING", "LEAVING", "FAILED"))
)
UNKNOWN_STATE = "unknown"
_REGISTRATION = re.compile(rb"\d*;([a-z_]+)(;|$)")
_ADDRESS = re.compile(rb"[\w.\]]:\d")
# Field numbers of the protobuf messages.
_MEMBERS = 2
_MAP_KEY = 1
_MAP_VALUE = 2
_ID = 2
_STATE = 3
# Wire types of protobuf.
_VARINT = 0
_BYTES = 2
_FIXED_SIZES = {1: 8, 5: 4}


class DatasystemKeys:
    """The prefixes of the datasystem's keys. `cluster_name` is the worker's flag of that name."""

    def __init__(self, cluster_name: str = "") -> None:
        name = f"/{check_name(cluster_name)}" if cluster_name else ""
        root = f"{name}/datasystem/"
        topology_root = f"/datasystem{name}/"
        self.workers = root + "cluster/"
        self.ring = root + "ring/"
        self.topology = topology_root + "topology/"
        # Without a name, the root also contains the topologies of other datasystems that have one.
        self.prefixes = (root, topology_root) if name else tuple(root + table for table in ETCD_TABLES)
        """The prefixes of all keys. A running worker ends itself if they are deleted."""
        self.roots = (root, topology_root) if name else (root,)
        """A role in etcd needs the right to read and write these prefixes."""

    def worker(self, address: str) -> str:
        """Return the registration of a worker, with a lease. `address`: host:port."""
        return self.workers + check_name(address)


def parse_worker_state(registration: bytes) -> str:
    """Return the state in `<epoch-ns>;<state>[;…]`, such as `ready`. Raises ValueError for another format."""
    found = _REGISTRATION.match(registration)
    if found is None:
        raise ValueError(f"unknown format {registration[:40]!r}")
    return found[1].decode()


@dataclass(frozen=True)
class RingMember:
    """One worker in the datasystem's ring.

    `key_suffix`: a key that ends with it belongs to this worker. Empty in versions without such keys.
    """

    state: str = "ACTIVE"
    key_suffix: str = ""

    @property
    def owns_keys(self) -> bool:
        return self.state in ("ACTIVE", "PRE_LEAVING", "LEAVING")


def parse_ring(value: bytes) -> dict[str, RingMember]:
    """Parse the older format of the ring, like `parse_topology`. Every listed worker counts as active."""
    ids = {address: _get_bytes(member, _ID).decode() for address, member in _list_members(value)}
    return {address: RingMember(key_suffix=uuid and f";{uuid}") for address, uuid in ids.items()}


def parse_topology(value: bytes) -> dict[str, RingMember]:
    """Return the members by their address. Raises ValueError for another format."""
    states = {address: dict(_list_fields(member)).get(_STATE, 0) for address, member in _list_members(value)}
    return {address: RingMember(MEMBER_STATES.get(state, UNKNOWN_STATE)) for address, state in states.items()}


def _list_members(value: bytes) -> list[tuple[str, bytes]]:
    entries = (entry for number, entry in _list_fields(value) if number == _MEMBERS and isinstance(entry, bytes))
    members = [(_get_bytes(entry, _MAP_KEY).decode(), _get_bytes(entry, _MAP_VALUE)) for entry in entries]
    # A message of another kind is valid protobuf too. Unlike an empty ring, it has entries or addresses.
    has_content = members or _ADDRESS.search(value)
    if has_content and not any(_ADDRESS.search(address.encode()) for address, _ in members):
        raise ValueError("it has no address of a worker in the known place")
    return members


def _get_bytes(message: bytes, number: int) -> bytes:
    field = dict(_list_fields(message)).get(number)
    return field if isinstance(field, bytes) else b""


def _list_fields(message: bytes) -> Iterator[tuple[int, int | bytes]]:
    at = 0
    while at < len(message):
        tag, at = _read_varint(message, at)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            value, at = _read_varint(message, at)
            yield number, value
            continue
        size, at = _read_varint(message, at) if wire_type == _BYTES else (_FIXED_SIZES.get(wire_type, -1), at)
        if not 0 <= size <= len(message) - at:
            raise ValueError(f"invalid field at byte {at}")
        yield number, message[at : at + size]
        at += size


def _read_varint(message: bytes, at: int) -> tuple[int, int]:
    """Return the number, and the position after it."""
    number = 0
    for index, byte in enumerate(message[at : at + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, at + index + 1
    raise ValueError(f"invalid number at byte {at}")
