"""List and cancel the open requests of this node's relay, through the socket of each of its processes."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from yrnode.model.errors import CommandFailed
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.request_summary import LoggedRequest
from yrnode.relay.protocol.instances import list_instance_sockets
from yrnode.relay.protocol.messages import OPEN_REQUESTS_PREFIX

TIMEOUT_S = 3.0
_RESPONSE = TypeAdapter(dict[str, LoggedRequest])


def find_open_requests(
    run_dir: Path, matches: Callable[[LoggedRequest], bool], *, cancel: bool
) -> list[LoggedRequest]:
    """Return the open requests that match. With `cancel`, end them. Raises CommandFailed."""
    found: list[LoggedRequest] = []
    try:
        # All are read first, so that a process that does not respond prevents every cancellation.
        by_socket = {path: _exchange(path, cancel=()) for path in _list_sockets(run_dir)}
        for path, requests in by_socket.items():
            selected = {handle: request for handle, request in requests.items() if matches(request)}
            found += (_exchange(path, cancel=list(selected)) if cancel and selected else selected).values()
    except PermissionError:
        raise CommandFailed("permission denied; use sudo") from None
    except OSError as e:
        raise CommandFailed(f"its relay does not respond ({e.strerror or e}); see yrnode status") from None
    except ValidationError:
        raise CommandFailed("the response of its relay is invalid; restart the router") from None
    return found


def _list_sockets(run_dir: Path) -> Iterator[Path]:
    for name in (ROUTER, RELAY):
        for sockets in list_instance_sockets(run_dir / name).values():
            yield from sockets


def _exchange(path: Path, cancel: Sequence[str]) -> dict[str, LoggedRequest]:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        try:
            connection.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            # The process has ended.
            return {}
        connection.sendall(OPEN_REQUESTS_PREFIX + json.dumps(cancel).encode() + b"\n")
        with connection.makefile("rb") as response:
            return _RESPONSE.validate_json(response.read())
