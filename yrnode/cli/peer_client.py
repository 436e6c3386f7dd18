"""Requests to the peer API of other nodes (`api/peer_routes.py`). Both sides show a certificate of `etcd.tls`."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

from yrnode.cli.client import read_response
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_access import SECURE_COMMAND
from yrnode.config.ports import find_peer_port
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import sanitize_text
from yrnode.store.credentials import Credentials

CONNECT_TIMEOUT_S = 10.0
SILENCE_TIMEOUT_S = 30.0
"""How long a stream from another node may be silent. It has an empty line every 5 s."""
MAX_LINE_BYTES = 512 * 1024**2
"""The longest line of a stream. It has to hold the longest log of `collect`, escaped for JSON."""
_BLOCK_BYTES = 256 * 1024


class PeerError(CommandFailed):
    """A node has not delivered what was requested."""

    def __init__(self, node: str, reason: str) -> None:
        self.reason = sanitize_text(reason)
        super().__init__(f"node {node}: {self.reason}")


class PeerRejection(PeerError):
    """The request names something that the node does not have."""


class PeerClient:
    """Sends requests to the daemons of other nodes. Raises UsageError without usable certificates.

    `command` and `alternative` are for that error's message.
    """

    def __init__(self, cluster: Cluster, command: str, alternative: str) -> None:
        tls = cluster.etcd.tls
        if tls is None or tls.cert is None:
            cure = (
                "name them in etcd.tls"
                if cluster.etcd.external or cluster.network.trusted
                else f"see {SECURE_COMMAND}"
            )
            raise UsageError(f"{command}: other nodes are reached only with certificates: {cure}; or {alternative}")
        try:
            self._context = Credentials(tls.ca, tls.cert, tls.key).load_context()
        except PermissionError:
            raise CommandFailed(f"{command}: other nodes are reached only with the key {tls.key}; use sudo") from None
        except OSError as e:
            raise UsageError(f"{command}: etcd.tls cannot be used: {e.strerror or e}; see yrnode check") from None
        self._cluster = cluster

    def post(self, node: str, path: str, timeout_s: float, **query: str | int) -> Any:
        """Return the JSON of the response."""
        with self._request(node, "POST", f"{path}?{urlencode(query)}", timeout_s) as response:
            return json.loads(read_response(response))

    def get(self, node: str, url: str, timeout_s: float = CONNECT_TIMEOUT_S) -> Any:
        """Return the JSON of the response."""
        with self._request(node, "GET", url, timeout_s) as response:
            return json.loads(read_response(response))

    def stream(self, node: str, path: str, method: str = "GET", /, **query: str | int) -> Iterator[dict[str, Any]]:
        """Yield the JSON objects that a command prints on the node."""
        url = f"{path}?{urlencode(query, errors='replace')}"
        with self._request(node, method, url, SILENCE_TIMEOUT_S) as response:
            for entry in map(json.loads, filter(None, _read_lines(response))):
                if "error" in entry:
                    raise PeerError(node, entry["error"])
                yield entry

    @contextlib.contextmanager
    def _request(self, node: str, method: str, url: str, timeout_s: float) -> Iterator[http.client.HTTPResponse]:
        host = self._cluster.nodes[node].address
        port = find_peer_port(self._cluster, node)
        if port is None:
            raise PeerError(node, "a component there uses the default api.peer_port; use a different port")
        connection = http.client.HTTPSConnection(host, port, timeout=CONNECT_TIMEOUT_S, context=self._context)
        with contextlib.closing(connection):
            try:
                connection.connect()
            except OSError as e:
                raise PeerError(node, _explain_connect_error(e, f"{host}:{port}")) from None
            try:
                connection.sock.settimeout(timeout_s)
                connection.request(method, url)
                with connection.getresponse() as response:
                    self._check_response(node, response)
                    yield response
            except TimeoutError:
                raise PeerError(node, f"no response for {timeout_s:g} s; see yrnode status {node}") from None
            except (OSError, http.client.HTTPException, ValueError) as e:
                causes = "its yrnode exited, or rejects this node's certificate"
                raise PeerError(node, f"connection lost ({_describe_error(e)}): {causes}") from None

    def _check_response(self, node: str, response: http.client.HTTPResponse) -> None:
        # One certificate may be valid for all nodes.
        name = response.headers.get("Yrnode-Node")
        if name != f"{self._cluster.cluster}/{node}":
            responder = f"the yrnode of {name}" if name else "a program other than yrnode"
            raise PeerError(node, f"{responder} responds on its api.peer_port; check the node's address and port")
        if response.status == 404:
            raise PeerError(node, "its yrnode is too old for this request; run the command there")
        if response.status != 200:
            error = str(json.loads(read_response(response)).get("error"))
            raise (PeerRejection if response.status == 400 else PeerError)(node, error)


def _read_lines(response: http.client.HTTPResponse) -> Iterator[bytes]:
    """Yield the response's lines. Unlike its `readline`, this raises an error if the connection ends too early."""
    line = bytearray()
    while data := response.read1(_BLOCK_BYTES):
        *ends, rest = data.split(b"\n")
        for end in ends:
            yield bytes(line + end)
            line.clear()
        line += rest
        if len(line) > MAX_LINE_BYTES:
            raise http.client.HTTPException("a line is too long")


def _explain_connect_error(error: OSError, address: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the certificate of {address} is not valid for it ({error.verify_message}); run yrnode check there"
    if isinstance(error, ssl.SSLError | ConnectionResetError):
        return f"no TLS with {address} ({_describe_error(error)}): another program may use api.peer_port"
    if isinstance(error, ConnectionRefusedError):
        return f"{address} refuses the connection: its yrnode does not run"
    return f"no response from {address} ({_describe_error(error)}): it is down, or a firewall blocks the port"


def _describe_error(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "timed out"
    return str(getattr(error, "reason", None) or getattr(error, "strerror", None) or type(error).__name__)
