"""The `services` part of the cluster file."""

import re
from ipaddress import IPv4Address
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field

from yrnode.config.fields import Argv, Env, Model, PositiveDuration, Seq, User, ValueKind, require
from yrnode.model.revision import Effect

ADDRESS_PLACEHOLDER = "<address>"
HEAD_PLACEHOLDER = "<head_address>"
_CHECK = re.compile(r"(?P<scheme>tcp|https?)://(?P<host>[^:/]+):(?P<port>[0-9]{1,5})(?P<path>/[!-~]*)?")


def _validate_check(url: str) -> str:
    match = _CHECK.fullmatch(url)
    if match is None or (match["scheme"] == "tcp" and match["path"]):
        raise ValueError("invalid check; use tcp://<address>:PORT or http://<address>:PORT/PATH")
    if not 1 <= int(match["port"]) <= 65535:
        raise ValueError(f"{match['port']} is out of range; use a port from 1 to 65535")
    try:
        if match["host"] != ADDRESS_PLACEHOLDER:
            IPv4Address(match["host"])
    except ValueError:
        raise ValueError(f'"{match["host"]}" is not an IPv4 address; use <address> or 127.0.0.1') from None
    return url


class Service(Model):
    """A program of your own. `<address>` in `argv`, `env` and `check` stands for the address of its node."""

    argv: Annotated[Argv, ValueKind.EXPANDED_COMMAND]
    """A name, a path, or a list of words. No shell reads them. The program must stay in the foreground."""
    nodes: Annotated[Seq[str], require(bool, "it is empty; add at least one")]
    """The nodes that run it, one process each."""
    env: Env = Field(default={})
    """Its environment variables, in addition to those of `env_from`."""
    user: User | None = None
    """The user that it runs as. When left out: that of the group in `part_of`, or the user that runs yrnode."""
    check: Annotated[str, AfterValidator(_validate_check)] | None = None
    """`tcp://<address>:PORT` must accept a connection, `http://<address>:PORT/PATH` must respond with status 200.
    When left out, the service is ready as long as its process runs."""
    needed_by: Annotated[Seq[str], Effect.CUSTOM] = ()
    """The groups that start only when it is ready on all its nodes."""
    part_of: Annotated[str | None, Effect.CUSTOM] = None
    """The group with which it starts, stops and restarts, as Ray's daemons must. It gets the variables and the NPUs
    that the group has on its node. `<head_address>` stands for the address of the group's first node."""
    start_timeout: PositiveDuration = Field(default="60s", validate_default=True)
    """How long it may take to become ready. The limit grows like that of a group."""

    @property
    def port(self) -> int | None:
        """The port of its check."""
        return urlsplit(self.check).port if self.check else None
