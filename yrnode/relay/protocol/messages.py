"""What the daemon and a relay send each other. A relay outlives upgrades, so keys may only be added.

The daemon connects to the socket of each process, writes a `RelayClusterState` as one line of JSON, and reads a
`RelayReport`. At the progress socket, it reads one line with the list of the `ProgressCounters`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypedDict

from yrnode.relay.protocol.latencies import LatencyReport
from yrnode.relay.protocol.sample import RecordSample

NO_ROUTER = "router_unavailable"
"""The code of the error for a request that does not wait."""
ANY_MODEL = "*"
"""Stands among the models of a group that may serve names which the cluster file does not have."""
NODE_HEADER = "x-yrnode-secret"
"""The header in which a daemon sends its credential to the relay of another node."""
NO_KEY = ""
"""In a list of API keys, it stands for every client."""
DEFAULT_CAPACITY = 128
"""The lowest of vLLM's defaults for `max-num-seqs`."""
MAX_MESSAGE_BYTES = 1 << 20
MAX_REPORT_BYTES = 16 << 20
"""A daemon of 0.5.0 reads only 64 kB."""
RelayLimit = Literal["processes", "max_bytes", "max_waiting"]
"""The keys of `router.relay` that limit how much load a relay takes."""
RemovalCause = Literal[
    "unknown",  # the logs of the ranks are still being compared
    "raised",  # an engine has raised an exception
    "hung",  # the group runs, but does not deliver
    "lost",  # a machine does not answer
    "other",  # such as a kill or a planned stop
]


@dataclass(frozen=True)
class RelaySettings:
    """The argument of the command. The limits are those of `router.relay`, for all processes together."""

    host: str
    port: int
    router_url: str
    run_dir: str
    processes: int
    sends_tickets: bool
    max_wait: float
    max_waiting: int
    max_bytes: int
    max_body: int
    max_resuming: int
    hold_headers: float
    refuse_for: float
    awaits_rules: bool = False
    """No request passes before the daemon has sent the `AccessRules`."""
    has_tls: bool = False
    """No connection is accepted before the daemon has sent the certificate."""

    def list_sockets(self) -> list[str]:
        return [f"{self.run_dir}/{number}.sock" for number in range(self.processes)]

    @property
    def progress_socket(self) -> str:
        """The socket of the first process. Its path is as short as the others, because the length is limited."""
        return f"{self.run_dir}/p.sock"

    def divide(self, limit: int) -> int:
        """Return the share of one process."""
        return max(1, limit // self.processes)


class GroupKeys(TypedDict):
    """The API keys of a group that answers requests."""

    models: list[str]
    """The names that it serves. Groups with the same names are replicas."""
    keys: list[str]
    """The keys that its ranks accept."""
    next_keys: list[str]
    """The keys that they will accept after a rollout."""
    generation: str
    """A text that changes when its ranks restart. It is empty if `keys` are only a guess."""


class AccessRules(TypedDict):
    """Which requests may pass the relay."""

    is_guarded: bool
    groups: dict[str, GroupKeys]
    prefill_groups: dict[str, GroupKeys]
    """The keys that the relay sends to prefill. They admit no client. A daemon of 0.4.0 does not send this."""
    has_outdated_router: bool
    """The router sends a key of its own, which a group no longer accepts."""
    health_path: str
    further_paths: list[str]
    node_secrets: list[str]
    """The credentials of the daemons. Empty while this one has not read etcd."""
    node_addresses: list[str]
    """The addresses from which an API key counts as a node's credential. Empty once all nodes have a credential."""
    test_sources: list[str]
    """The addresses of the nodes, from which `yrnode verify` sends tests. A daemon of 0.5.0 does not send this."""
    gateways: list[str]
    """The networks whose `X-Forwarded-For` counts. A daemon of 0.5.0 does not send this."""


class CorsRules(TypedDict):
    """The flags with which a rank admits the pages of other origins. In a list, `*` stands for every value."""

    origins: list[str]
    methods: list[str]
    headers: list[str]
    allows_credentials: bool


class RemovalDetails(TypedDict, total=False):
    """A daemon of 0.5.0 does not send these."""

    restarts_for_hang: bool
    """Its cause is not `hung`, because the restart closes the group's connections."""


class RemovedBackend(RemovalDetails):
    """A group has ceased to serve. Without a group, the router has."""

    group: str
    cause: RemovalCause
    incident: str


class BackendProperties(TypedDict, total=False):
    """A daemon of 0.4.0 does not send these."""

    capacity: int
    """The sum of `max-num-seqs` over the engines behind the URL."""
    has_external_cache: bool
    """It can load a prompt that another rank has computed."""
    rank: str
    """The name of the component. A daemon of 0.5.0 does not send this."""
    max_load: int
    """The relay keeps requests while all their ranks have this load. Absent where the fair queue does not apply."""


class RelayBackend(BackendProperties):
    url: str
    group: str


class GroupVersion(TypedDict):
    """What the ranks of a group run."""

    revision: str
    generation: int


class AccessLogSettings(TypedDict):
    directory: str
    max_bytes: int
    """For all its files together. 0 turns the log off."""


class RelayRoutes(TypedDict, total=False):
    """The part of the state by which the relay admits and routes requests. A daemon of 0.3.0 does not send it."""

    backends: list[RelayBackend]
    """The ranks of replicas that may get new requests. Absent while a new daemon cannot know them."""
    stage_backends: list[RelayBackend]
    """The same for prefill and decode with `kind: relay`. A relay of 0.4.0 must not take them for replicas."""
    prefill_groups: dict[str, list[str]]
    """With `kind: relay`, the groups that may compute the prompts of each decode group."""
    models: dict[str, list[str]]
    """The names that requests may have, for each group that gives answers, also while it does not serve."""
    router_kind: str
    router_timeout_s: float
    """The router ends each request after this time. It is 0 if no such limit is known."""
    has_stages: bool
    """The requests of a model pass prefill or an encoder. Only with `kind: relay` may other models lack that."""
    has_custom_router: bool
    """The router is the operator's program, or validates API keys itself."""
    cors_rules: list[CorsRules]
    """Those of all ranks that give answers. Empty if any are unknown. A daemon of 0.5.0 does not send this."""
    certificate: str
    """The private key and the certificate chain as PEM. Empty while the daemon has not read usable files."""
    has_drain: bool
    """Ranks that leave now may still finish their requests. A daemon of 0.5.0 does not send this."""
    access_log: AccessLogSettings
    """A daemon of 0.5.0 does not send this."""
    access: AccessRules | None
    """None while the daemon cannot know the API keys."""
    versions: dict[str, GroupVersion]
    """By group. A daemon of 0.5.0 does not send this, and would not accept a report with `samples`."""
    avoided: list[str]
    """The groups and ranks to which the relay prefers others. A daemon of 0.5.0 sends neither this nor the next."""
    watched: list[str]
    """The groups under trial or suspicion, whose rejections are always compared."""


class RelayClusterState(RelayRoutes):
    departures: dict[str, RemovedBackend]
    """The removed backends. One is new if the previous state did not have its key."""
    groups: list[str]
    """The groups in the router. Empty unless it can answer."""
    is_complete: bool
    """Every request should get an answer."""
    has_fault: bool
    """The router or a group in it has a fault. A daemon of 0.3.0 does not send this."""
    faulty_groups: list[str]
    """Those of `groups` whose model has that fault. A daemon of 0.5.0 does not send this."""
    has_prefill: bool
    """The router has prefill and decode groups. A daemon of 0.4.0 sends neither this nor the next key."""
    lacking_stage: list[str]
    """The groups of each model whose prefill or decode is known to be down."""
    has_substitute: bool
    """The router of another node serves."""
    refused: list[str]
    """The fingerprints of the deadly requests of all relays."""


class BlockedRequest(TypedDict):
    fingerprint: str
    request_id: str
    client: str
    incident: str


class DroppedLines(TypedDict):
    """How many requests a process has left out of the access log since its start, by cause."""

    flood: int
    disk: int
    error: str
    """Why the disk has last not taken a line."""


class RunningReport(TypedDict):
    """The requests that have not ended. Each report replaces the previous one, so no request counts twice."""

    groups: list[str]
    """Those that have a request. The name is empty while a request waits, or if a router has chosen its rank."""
    compared: list[RecordSample]
    """The records so far of the requests that a working rank has failed, and that have a further attempt."""


class RelayReport(TypedDict):
    counts: dict[str, int]
    """See `RelayCounts`."""
    errors: int
    """The errors that clients have got since its start. A relay of 0.4.0 does not send this."""
    dropped_lines: DroppedLines
    """A relay of 0.5.0 does not send this."""
    convictions: list[BlockedRequest]
    is_overloaded: bool
    """Requests wait because the ranks are full. A relay of 0.3.0 does not send this."""
    has_certificate: bool
    reached_limits: list[RelayLimit]
    """A relay of 0.4.0 sends neither this nor the next three keys, which `RelayUsage` describes."""
    buffered_bytes: int
    cpu_s: float
    refusals: dict[str, int]
    busiest_clients: dict[str, int]
    """Their open requests, while the fair queue keeps any. A relay of 0.5.0 does not send this."""
    samples: list[RecordSample]
    """The requests that have ended since the last report. A relay of 0.5.0 does not send this."""
    running: RunningReport
    """A relay of 0.5.0 does not send this."""
    latencies: LatencyReport | None
    """Those since its start. It is None for a daemon of 0.5.0, and a relay of 0.5.0 does not send it."""
