"""Find this node's daemon through the cluster file, and send requests over its control socket or TCP.

No proxy is used. Commands that run often must start quickly, so modules for validation are imported only when needed.
"""

import argparse
import contextlib
import hashlib
import http.client
import json
import math
import os
import shlex
import socket
import struct
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode import __version__
from yrnode.config.paths import CONTROL_SOCKET, find_file, find_run_dir
from yrnode.model.errors import CommandFailed, UsageError

if TYPE_CHECKING:
    from yrnode.config.cluster import Cluster
    from yrnode.interface.availability import AvailabilityJson

_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  (to connect to a server that listens on all)

MAX_RESPONSE_BYTES = 64 * 1024**2
"""The largest response that is read, and the largest event of a stream."""
STREAM_TIMEOUT_S = 45.0
"""How long a stream of events may be silent. The daemon sends a comment every 15 s."""
_SEARCH_TIMEOUT_S = 2.0
_VALID_FILE_TIMEOUT_S = 0.25
"""Short, because a command can parse the file itself in about this time."""


class DaemonUnreachable(CommandFailed):
    """The daemon does not respond."""


class DaemonTimeout(DaemonUnreachable):
    """The daemon accepted the connection, but did not respond in time."""


@dataclass(frozen=True)
class DaemonLocation:
    """Where a node's daemon listens, and where it keeps its files."""

    file: str
    """The cluster file."""
    cluster: str
    node: str
    run_dir: Path
    state_dir: Path
    log_dir: Path
    host: str = ""
    port: int = 0
    """The API port, or 0 if the TCP address is not known."""

    @property
    def socket(self) -> Path:
        return self.run_dir / CONTROL_SOCKET

    @property
    def name(self) -> str:
        return f"{self.cluster}/{self.node}"


def locate_daemon(args: argparse.Namespace, *, must_run: bool = True, warn: bool = True) -> DaemonLocation:
    """Find the daemon for `--config` and `--node`, even if the cluster file has errors.

    `warn` prints the first error. With `must_run`, a file with errors is accepted only if its daemon runs.
    """
    file = find_file(args.config)
    if location := locate_by_valid_file(file, args.node):
        return location
    from yrnode.config.layout import get_api_settings
    from yrnode.config.load import load_cluster
    from yrnode.config.local_node import identify_node
    from yrnode.util.threads import call_with_timeout

    try:
        cluster = load_cluster(file)
    except UsageError as e:
        location = _locate_without_file(file, args.node) or _locate_leniently(file, args.node)
        if location is None or (must_run and not location.socket.exists()):
            raise
        if warn:
            source = "using the running daemon" if must_run else "using its directories"
            print(f"{e.lines[0]}; {source}, see yrnode check", file=sys.stderr)
        return location
    try:
        node = identify_node(cluster, args.node)
    except UsageError:
        # The error may be in this node's name or address.
        if location := _locate_without_file(file, args.node):
            return location
        raise
    api = get_api_settings(cluster, node)
    location = locate_node(file, cluster, node)
    # The file may have other names and directories than the revision that the daemon runs.
    running = call_with_timeout(lambda: _find_running_daemon(file, args.node, location.socket), _SEARCH_TIMEOUT_S)
    return replace(running or location, host=api.host, port=api.port)


def locate_by_valid_file(file: str, node_name: str | None) -> DaemonLocation | None:
    """Find a daemon that has already validated the file as it is now, or return None.

    This saves the parser's time and its imports, which are most of a short command.
    """
    run_dir = find_run_dir(file, os.environ)
    if run_dir is None:
        return None
    with contextlib.suppress(OSError, CommandFailed, UsageError, KeyError):
        answer = _query_location(file, run_dir, _VALID_FILE_TIMEOUT_S)
        location = _match_location(answer, file, node_name, run_dir)
        valid = answer["valid_file"]
        if location and valid["digest"] == hash_cluster_file(file, Path(file).read_bytes()):
            return replace(location, host=valid["host"], port=valid["port"])
    return None


def hash_cluster_file(file: str, content: bytes) -> str:
    """Hash everything that decides whether a cluster file is valid. Its relative paths begin at its directory."""
    return hashlib.sha256(b"\0".join((__version__.encode(), os.fsencode(os.path.abspath(file)), content))).hexdigest()


def locate_quickly(args: argparse.Namespace) -> DaemonLocation | None:
    """Find the daemon without parsing the whole file, for `yrnode probe`. Return None if that is not possible."""
    file = find_file(args.config)
    run_dir = None if args.node or os.environ.get("YRNODE_NODE") else find_run_dir(args.config, os.environ)
    if run_dir is None or (os.path.exists(file) and not (run_dir / CONTROL_SOCKET).exists()):
        return None
    return _locate_socket(file, run_dir)


def has_run_here(file: str, node_name: str | None) -> bool:
    """Whether a daemon on this host was started with the file. Names and directories may be another cluster's too."""
    if _find_running_daemon(file, node_name):
        return True
    from yrnode.node.revisions.startup import find_local_config

    try:
        return find_local_config(file, node_name).saved.file == os.path.abspath(file)
    except (UsageError, OSError):
        return False


def _locate_without_file(file: str, node_name: str | None) -> DaemonLocation | None:
    """Find the daemon's location from the running daemon, or else from the revisions that the last one has saved."""
    if location := _find_running_daemon(file, node_name):
        return location
    from yrnode.node.revisions.startup import find_local_config

    try:
        local = find_local_config(file, node_name)
    except UsageError:
        return None
    return locate_node(file, local.cluster, local.renderer.node)


def locate_node(file: str, cluster: "Cluster", node: str) -> DaemonLocation:
    """Return the location that the values of a cluster file give. The file need not exist."""
    from yrnode.config.layout import get_node_directories

    own = get_node_directories(cluster, node)
    return DaemonLocation(file, cluster.cluster, node, own.run_dir, own.state_dir, own.log_dir)


def _locate_socket(file: str, run_dir: Path) -> DaemonLocation:
    """Return a location that is only good for reaching the control socket.

    Its names and other directories are unknown.
    """
    return DaemonLocation(file, cluster="", node="", run_dir=run_dir, state_dir=run_dir, log_dir=run_dir)


def _find_running_daemon(file: str, node_name: str | None, expected: Path | None = None) -> DaemonLocation | None:
    """Find the one daemon that was started with the file. If the `expected` socket exists, no other is tried."""
    found = []
    for path in [expected] if expected and os.path.exists(expected) else _list_control_sockets():
        with contextlib.suppress(OSError, CommandFailed, UsageError, KeyError):
            answer = _query_location(file, path.parent, _SEARCH_TIMEOUT_S)
            if location := _match_location(answer, file, node_name, path.parent):
                found.append(location)
    return found[0] if len(found) == 1 else None


def _query_location(file: str, run_dir: Path, timeout_s: float) -> Any:
    return DaemonClient(_locate_socket(file, run_dir), timeout_s).get_json("/location")


def _match_location(answer: Any, file: str, node_name: str | None, run_dir: Path) -> DaemonLocation | None:
    """Return the location that a daemon has reported, unless it was started with another file or for another node."""
    node_name = node_name or os.environ.get("YRNODE_NODE")
    if os.path.realpath(answer["file"]) != os.path.realpath(file) or node_name not in (None, answer["node"]):
        return None
    directories = run_dir, Path(answer["state_dir"]), Path(answer["log_dir"])
    return DaemonLocation(file, answer["cluster"], answer["node"], *directories)


def _list_control_sockets() -> Iterator[Path]:
    """Yield the control sockets on this host.

    Any user can create one, so only those of root and of this user count.
    """
    with contextlib.suppress(OSError):
        lines = os.fsdecode(Path("/proc/net/unix").read_bytes()).splitlines()
        for path in {Path(line.split(maxsplit=7)[-1]) for line in lines if line.endswith(f"/{CONTROL_SOCKET}")}:
            with contextlib.suppress(OSError):
                if {part.lstat().st_uid for part in (path, *path.parents)} <= {0, os.geteuid()}:
                    yield path


def _locate_leniently(file: str, node_name: str | None) -> DaemonLocation | None:
    """Read the daemon's location from a file with errors. Its TCP address is not used, since it is not validated."""
    from yrnode.config.cluster import Cluster
    from yrnode.config.load import parse_leniently

    data = parse_leniently(file)
    if not data:
        return None
    nodes = data["nodes"] if isinstance(data.get("nodes"), dict) else {}
    node = node_name or os.environ.get("YRNODE_NODE") or (str(next(iter(nodes))) if len(nodes) == 1 else "")
    values = {**data, **nodes[node]} if isinstance(nodes.get(node), dict) else data

    base = Path(file).absolute().parent

    def get_directory(key: str) -> Path:
        path = values.get(key)
        return base / path if isinstance(path, str) and path else Path(Cluster.model_fields[key].default)

    run_dir, state_dir, log_dir = map(get_directory, ("run_dir", "state_dir", "log_dir"))
    cluster = data.get("cluster")
    return DaemonLocation(file, cluster if isinstance(cluster, str) else "", node, run_dir, state_dir, log_dir)


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over the daemon's control socket."""

    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        # The timeout of a socket does not cover the search for its path.
        search = threading.Thread(target=os.path.exists, args=(self._path,), daemon=True)
        search.start()
        search.join(self.timeout)
        if search.is_alive():
            raise DaemonUnreachable(f"the mount of {self._path} does not respond; check its server or disk")
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class DaemonClient:
    """Sends HTTP requests to this node's daemon, each over a connection of its own.

    `timeout` limits each step of a request, in seconds.
    """

    def __init__(self, location: DaemonLocation, timeout: float = 5.0) -> None:
        self._location = location
        self._timeout = timeout

    def get(self, path: str) -> tuple[int, Any]:
        """Send a GET request, and return the HTTP status and the JSON. Raises CommandFailed without a response."""
        with self._request(path) as response:
            return response.status, _parse_json(response)

    def get_json(self, path: str) -> Any:
        """Return the JSON. Also raises UsageError if the daemon rejects the request."""
        return _check_status(*self.get(path))

    def post(self, path: str, body: dict[str, Any]) -> Any:
        """Request a change, which is possible over the control socket only."""
        from yrnode.model.identity import OPERATOR_HEADER
        from yrnode.util.operator_name import encode_operator

        headers = {"Content-Type": "application/json", OPERATOR_HEADER: encode_operator()}
        with self._open_control_socket() as connection:
            try:
                node = {"Yrnode-Node": self._location.name} if self._location.port else {}
                connection.request("POST", path, json.dumps(body), headers | node)
                response = connection.getresponse()
                return _check_status(response.status, _parse_json(response))
            except TimeoutError:
                outcome = "did not respond in time; it may still carry out the request: see yrnode events"
                raise CommandFailed(f"yrnode on {self._location.node} {outcome}") from None
            except (OSError, http.client.HTTPException) as e:
                outcome = f"connection to yrnode lost ({_describe_error(e)}); see yrnode events for the result"
                raise CommandFailed(outcome) from None

    def daemon_pid(self) -> int:
        """The pid of the process that listens on the control socket, as the kernel reports it."""
        with self._open_control_socket() as connection:
            credentials = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        return int(struct.unpack("3i", credentials)[0])

    def stream_events(self, path: str) -> Iterator[dict[str, Any] | None]:
        """Yield None once connected, then each server-sent event. Ends when the daemon closes the connection."""
        with self._request(path, is_stream=True) as response:
            if response.status != 200:
                _check_status(response.status, _parse_json(response))
            yield None
            while line := _check_size(response.readline(MAX_RESPONSE_BYTES + 1)):
                if line.startswith(b"data: "):
                    yield json.loads(line[6:])

    @contextmanager
    def _open_control_socket(self) -> Iterator[UnixConnection]:
        with contextlib.closing(UnixConnection(self._location.socket, self._timeout)) as connection:
            try:
                connection.connect()
            except PermissionError:
                socket_path = self._location.socket
                raise CommandFailed(f"{socket_path} is for root and the daemon's own user; use sudo") from None
            except OSError:
                raise self._explain_outage() from None
            yield connection

    @contextmanager
    def _request(self, path: str, *, is_stream: bool = False) -> Iterator[http.client.HTTPResponse]:
        name = f"yrnode on {self._location.node}"
        connection = self._connect()
        try:
            connection.request("GET", path, headers={"Accept": "text/event-stream"} if is_stream else {})
            response = connection.getresponse()
            self._check_node(response)
            if is_stream and connection.sock:
                connection.sock.settimeout(STREAM_TIMEOUT_S)
            yield response
        except TimeoutError:
            raise DaemonTimeout(f"{name} does not respond in time; see its log, or restart it") from None
        except (ConnectionError, http.client.HTTPException) as e:
            raise DaemonUnreachable(f"connection to {name} lost ({_describe_error(e)}); see its log") from None
        finally:
            connection.close()

    def _connect(self) -> http.client.HTTPConnection:
        location = self._location
        connections: list[http.client.HTTPConnection] = [UnixConnection(location.socket, self._timeout)]
        if location.port:
            host = _LOOPBACK.get(location.host, location.host)
            connections.append(http.client.HTTPConnection(host, location.port, timeout=self._timeout))
        blocked = None
        for connection in connections:
            try:
                connection.connect()
                return connection
            except DaemonUnreachable as e:
                blocked = e
            except OSError:
                connection.close()
        raise blocked or self._explain_outage()

    def _check_node(self, response: http.client.HTTPResponse) -> None:
        """Raise DaemonUnreachable if the response comes from another program, or from another node's daemon."""
        node = response.headers.get("Yrnode-Node")
        if node is None:
            address = f"{self._location.host}:{self._location.port}"
            raise DaemonUnreachable(f"a program other than yrnode listens on {address}; see api.listen")
        if self._location.port and node != self._location.name:
            advice = "check --config and --node"
            raise DaemonUnreachable(
                f"yrnode of {self._location.name} is not running: {node} responds instead; {advice}"
            )

    def _explain_outage(self) -> DaemonUnreachable:
        from yrnode.process.lock import LOCK_FILE, is_node_locked

        location = self._location
        with contextlib.suppress(OSError):
            if not location.socket.exists() and is_node_locked(location.state_dir):
                pid = (location.state_dir / LOCK_FILE).read_text(errors="replace").strip() or "unknown"
                return DaemonUnreachable(
                    f"yrnode runs on {location.node} (pid {pid}), but its control socket {location.socket} is gone; "
                    f"it creates a new one within seconds. If not, restart the daemon alone: kill -USR1 {pid}, then "
                    "yrnode run unless a service manager starts it"
                )
        return DaemonUnreachable(
            f"yrnode does not run on {location.node or 'this node'}: no response on {location.socket}; "
            "start it: systemctl start yrnode, or yrnode run "
            f"--config {shlex.quote(str(location.file))}"
        )


def _describe_error(error: Exception) -> str:
    return str(error) or type(error).__name__


def read_response(response: http.client.HTTPResponse) -> bytes:
    """Read the whole body.

    Raises HTTPException if it is incomplete or too long, as that of another program may be.
    """
    has_valid_length = response.length is not None and response.length <= MAX_RESPONSE_BYTES
    return _check_size(response.read() if has_valid_length else response.read(MAX_RESPONSE_BYTES + 1))


def _check_size(data: bytes) -> bytes:
    if len(data) > MAX_RESPONSE_BYTES:
        raise http.client.HTTPException(f"the response is longer than {MAX_RESPONSE_BYTES // 1024**2} MiB")
    return data


def _parse_json(response: http.client.HTTPResponse) -> Any:
    try:
        return json.loads(read_response(response))
    except ValueError:
        raise CommandFailed(
            "yrnode's response is not JSON; check that the command and the daemon have the same version"
        ) from None


def _check_status(status: int, data: Any) -> Any:
    if status == 200:
        return data
    error = str(data.get("error", data) if isinstance(data, dict) else data)
    if status == 400:
        raise UsageError(error)
    raise CommandFailed(error if status == 409 else f"rejected by yrnode: {error}")


def read_availability(client: DaemonClient, since: float, until: float | None = None) -> "AvailabilityJson":
    end = "" if until is None else f"&until={math.ceil(until)}"
    report: AvailabilityJson = client.get_json(f"/availability?since={math.floor(since)}{end}")
    return report
