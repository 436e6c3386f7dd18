"""What yrnode needs from the API of a router."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

import aiohttp

from yrnode.model.json_text import decode_body
from yrnode.model.redaction import shorten_text
from yrnode.model.routing import Backend
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.relay.protocol.messages import NO_ROUTER, NODE_HEADER


class RouterError(Exception):
    """The router rejected a request, or did not answer in time. One line."""


class RouterUnreachable(RouterError):
    """No process listens on the router's port, so it sends no requests to its backends."""


class RouterBusy(RouterError):
    """The router takes the backend again only when that has no requests, or after a restart."""


class RouterClient(Protocol):
    """A client for the API that manages a router's backends.

    Every method ends within `timeout_s`. RouterError if the request failed, or may have failed.
    """

    async def list_backends(self, timeout_s: float) -> frozenset[str]:
        """Return the URLs of all backends, including those that are being removed."""

    async def add_backend(self, backend: Backend, timeout_s: float) -> None:
        """Add the backend, or keep it if the router has it already. It may be listed only later."""

    async def remove_backend(self, backend: Backend, timeout_s: float) -> None:
        """Send no new requests to the backend. It may be listed until the router has no requests at all."""


def build_headers(key: str = "", secret: str = "") -> dict[str, str]:
    """Build the headers that authenticate a request.

    `key`: the API key, for the router. `secret`: the credential of this node, for a relay.
    """
    headers = {"Authorization": key and f"Bearer {key}", NODE_HEADER: secret}
    return {name: value for name, value in headers.items() if value}


async def request_router(http: aiohttp.ClientSession, method: str, url: str, timeout_s: float, **options: Any) -> Any:
    """Return the JSON, or else the text, of a response with status 200. RouterError for everything else."""
    timeout = aiohttp.ClientTimeout(total=timeout_s)
    try:
        status, body = await send_request(http, method, url, allow_redirects=False, timeout=timeout, **options)
    except asyncio.TimeoutError:
        raise RouterError(f"{url}: no response within {timeout_s:g} s") from None
    except aiohttp.ClientError as e:
        refused = isinstance(getattr(e, "os_error", None), ConnectionRefusedError)
        raise (RouterUnreachable if refused else RouterError)(f"{url}: {describe_request_error(e)}") from None
    if status != 200:
        text = " ".join(body.decode("utf-8", "replace").split())
        raise (RouterUnreachable if NO_ROUTER in text else RouterError)(
            f"{url}: HTTP {status} {shorten_text(text, 160)}".rstrip()
        )
    return decode_body(body)
