"""`router.relay` in the cluster file."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from yrnode.config.fields import FilePath, Model, Port, PositiveDuration, Size, require
from yrnode.model.revision import Effect

ADD_RELAY = "give the command a different port of 127.0.0.1, and set that as router.relay.router_port"
"""How `kind: command` gets a relay."""
_Count = Annotated[int, Field(ge=1, le=1_000_000)]
_Bytes = Annotated[Size, require(bool, "it is 0; use a larger size")]


class RelayTls(Model):
    """PEM files on each node of a router. Only yrnode's user has to read them, and renewed ones need no restart."""

    cert: FilePath
    """The certificate for the name or address that clients use, followed by those of intermediate CAs."""
    key: FilePath
    """Its private key, without a passphrase."""


class Relay(Model):
    """The process in front of each router that lets requests wait, and streams continue."""

    max_wait: PositiveDuration = Field(default="20m", validate_default=True)
    """How long a request waits for a rank, and a stream for its next event."""
    max_waiting: _Count = 1024
    """How many requests may wait for each model. A stream that has begun always may."""
    max_bytes: _Bytes = Field(default="1GB", validate_default=True)
    """For the bodies of all requests that wait or run. Of several models, each may fill three quarters of what the
    others leave."""
    max_body: _Bytes = Field(default="64MB", validate_default=True)
    """For the body of one request."""
    max_resuming: _Count = 32
    """How many broken requests compute their prompts again at the same time."""
    hold_headers: PositiveDuration = Field(default="5s", validate_default=True)
    """After this time a stream without an event gets status 200, and a comment each second."""
    refuse_for: PositiveDuration = Field(default="1h", validate_default=True)
    """How long a poison request is refused."""
    processes: Annotated[int, Field(ge=1, le=32)] | None = None
    """They share the limits equally. When left out: one for every 16 cores, and at most 4."""
    router_port: Port | None = None
    """The port of the router behind it, which `kind: command` needs. When left out: `router.port` on loopback, or
    the next port that the file does not use, for layerwise-proxy and with `args.host`."""
    fair_queue: Annotated[bool, Effect.NOW] = True
    """While all ranks are full, keep further requests, and begin with the client that has the fewest running."""
    tls: RelayTls | None = None
    """With it, `router.port` serves HTTPS instead of HTTP."""


def parse_switch(value: object) -> object:
    if not isinstance(value, bool | dict | Relay | None):
        raise ValueError("use true, false, or a mapping with its settings")
    return {} if value is True else None if value is False else value
