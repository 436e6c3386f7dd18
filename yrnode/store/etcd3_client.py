"""The second client of etcd, over gRPC, for an external etcd whose JSON gateway is disabled.

Only the generated messages and stubs of the `etcd3` package are used: its own client blocks, knows one endpoint, and
ends its watches with the first outage. Requests and responses are converted from and to the gateway's JSON, which is
the JSON of these messages, so that both clients share everything else.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from yrnode.model.errors import UsageError
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.errors import ResponseTooLong, StoreRejected, StoreUnavailable
from yrnode.store.transport import (
    MAX_MESSAGE_BYTES,
    EtcdTransport,
    WatchStream,
    create_rejection,
    format_error,
    is_rejection,
)
from yrnode.store.wire import Json, Request, WatchRequest
from yrnode.util.threads import Lane

T = TypeVar("T")

SWITCHES = {
    # The package's messages are older than what protobuf accepts by default.
    "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python",
    # Otherwise gRPC starts threads in a forked child, and they abort it when it closes the inherited files.
    "GRPC_ENABLE_FORK_SUPPORT": "false",
    "GRPC_VERBOSITY": "NONE",
}
"""Environment variables that the import needs."""
_OPTIONS = (
    ("grpc.enable_http_proxy", 0),  # ignore the proxies of the environment
    ("grpc.use_local_subchannel_pool", 1),  # otherwise clients share the backoff of a connection
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.min_reconnect_backoff_ms", 2000),  # limits the time of one attempt to connect
    # Detects a connection whose other end has disappeared. etcd accepts one ping in 5 s.
    ("grpc.keepalive_time_ms", 6000),
    ("grpc.keepalive_timeout_ms", 3000),
)
_METHODS = {
    "kv/range": "KV.Range",
    "kv/put": "KV.Put",
    "kv/txn": "KV.Txn",
    "lease/grant": "Lease.LeaseGrant",
    "lease/revoke": "Lease.LeaseRevoke",
    "lease/keepalive": "Lease.LeaseKeepAlive",
    "maintenance/status": "Maintenance.Status",
    "maintenance/alarm": "Maintenance.Alarm",
    "auth/authenticate": "Auth.Authenticate",
    "watch": "Watch.Watch",
}
"""Service and method of gRPC for each path of the gateway."""
_STREAM = "lease/keepalive"
_QUOTA_FIELD = 12
"""The number of a field of etcd's status that the package does not know."""


class Etcd3Package(NamedTuple):
    """The modules and functions that are used of `etcd3` and its dependencies."""

    rpc: Any
    grpc: Any
    json: Any
    unknown_fields: Callable[[Any], Any]


def import_etcd3() -> Etcd3Package:
    """Import the package with SWITCHES set, and restore the environment. Raises UsageError if it cannot be
    imported."""
    previous = dict(os.environ)
    os.environ.update(SWITCHES)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            import grpc.aio
            from etcd3 import etcdrpc
            from google.protobuf import json_format
            from google.protobuf.unknown_fields import UnknownFieldSet
        # gRPC reads its variables only for the first channel. An unused channel does not connect.
        grpc.insecure_channel("unix:/dev/null").close()
    except (ImportError, TypeError) as e:
        reason = str(e).partition("\n")[0]
        problem = f"etcd.client: etcd3 cannot be imported here ({reason})"
        raise UsageError(f"{problem}; install yrnode[etcd3], or set it to gateway") from None
    finally:
        for name in SWITCHES.keys() - previous.keys():
            del os.environ[name]
        os.environ.update(previous)
    return Etcd3Package(etcdrpc, grpc, json_format, UnknownFieldSet)


class GrpcTransport(EtcdTransport):
    """One gRPC channel for each endpoint."""

    def __init__(
        self, endpoints: Sequence[str], timeout_s: float = 2.0, credentials: Credentials = NO_CREDENTIALS
    ) -> None:
        super().__init__(endpoints, timeout_s, credentials)
        self._package = import_etcd3()
        self._channels: dict[str, Any] = {}
        self._file_lane = Lane()

    async def close(self) -> None:
        self._closed = True
        for channel in self._channels.values():
            await channel.close()

    async def _send(self, endpoint: str, request: Request[T], token: str, connect_s: float | None) -> Json:
        method, message, metadata = await self._prepare(endpoint, request, token)
        with self.convert_errors(endpoint, request.path):
            if request.path != _STREAM:
                response = await method(message, metadata=metadata)
            else:
                call = method(metadata=metadata)
                await call.write(message)
                response = await call.read()
                call.cancel()
        return self.message_to_json(endpoint, request.path, response)

    async def _open(self, endpoint: str, request: WatchRequest, token: str) -> WatchStream:
        method, message, metadata = await self._prepare(endpoint, request, token)
        with self.convert_errors(endpoint, request.path):
            call = method(metadata=metadata)
            await call.write(message)
        return _GrpcWatch(self, endpoint, request, call)

    async def _prepare(self, endpoint: str, request: Request[T], token: str) -> tuple[Any, Any, tuple[Any, ...]]:
        """Return the method to call, its message and its metadata."""
        self.check_open(endpoint, request.path)
        service, method = _METHODS[request.path].split(".")
        rpc = self._package.rpc
        metadata = (("token", token),) if token else ()
        if endpoint not in self._channels:
            await self._open_channel(endpoint)
        call = getattr(getattr(rpc, f"{service}Stub")(self._channels[endpoint]), method)
        return call, self._package.json.ParseDict(request.body, getattr(rpc, f"{method}Request")()), metadata

    async def _open_channel(self, endpoint: str) -> None:
        url = urlsplit(endpoint)
        grpc = self._package.grpc
        own = self._credentials
        if url.scheme == "http":
            self._channels[endpoint] = grpc.aio.insecure_channel(url.netloc, _OPTIONS)
            return
        files = own.ca, own.key, own.cert
        try:
            ca, key, cert = await self._file_lane.run(lambda: [Path(f).read_bytes() if f else None for f in files])
        except OSError as error:
            message = format_error(endpoint, "connect", f"{error.filename}: {error.strerror}")
            raise StoreUnavailable(message, was_not_sent=True) from error
        # Meanwhile the transport may have been closed, or another request may have opened the channel.
        self.check_open(endpoint, "connect")
        if endpoint not in self._channels:
            credentials = grpc.ssl_channel_credentials(ca, key, cert)
            self._channels[endpoint] = grpc.aio.secure_channel(url.netloc, credentials, _OPTIONS)

    def message_to_json(self, endpoint: str, path: str, message: Any) -> Json:
        """Convert a message to the gateway's JSON. Raises StoreUnavailable at the end of a stream."""
        if message is self._package.grpc.aio.EOF:
            raise StoreUnavailable(format_error(endpoint, path, "the connection was closed"))
        found: dict[str, Any] = self._package.json.MessageToDict(message, preserving_proto_field_name=True)
        if isinstance(message, self._package.rpc.StatusResponse):
            unknown = {field.field_number: field.data for field in self._package.unknown_fields(message)}
            if _QUOTA_FIELD in unknown:
                found["dbSizeQuota"] = unknown[_QUOTA_FIELD]
        return found

    @contextlib.contextmanager
    def convert_errors(self, endpoint: str, path: str) -> Iterator[None]:
        """Raise the errors of gRPC as StoreErrors."""
        try:
            yield
        except asyncio.CancelledError:
            # gRPC cancels the open calls of a channel that is closed.
            self.check_open(endpoint, path)
            raise
        except self._package.grpc.RpcError as error:
            code = int(error.code().value[0])
            text = error.details() or error.code().name
            if is_rejection(code, text):
                # This client rejects a long response with the code that etcd uses for a long request.
                if "Received message larger than max" in text:
                    raise ResponseTooLong(format_error(endpoint, path, text), code=code) from error
                raise create_rejection(endpoint, path, code, text) from error
            was_not_sent = text.startswith("failed to connect to all addresses")
            message = format_error(endpoint, path, text)
            raise StoreUnavailable(message, code=code, was_not_sent=was_not_sent) from error


@dataclass
class _GrpcWatch(WatchStream):
    transport: GrpcTransport
    call: Any

    async def _receive(self) -> Json:
        try:
            with self.transport.convert_errors(self.endpoint, "watch"):
                message = await self.call.read()
        except StoreRejected as error:
            # The watch ends. If etcd rejects this client, it rejects the next request too.
            raise StoreUnavailable(str(error)) from error
        return self.transport.message_to_json(self.endpoint, "watch", message)

    def close(self) -> None:
        self.call.cancel()
