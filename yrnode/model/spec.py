"""What a component is: what to run, how to check it, and how to stop it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, TypeVar, cast

from yrnode.model.check_result import CheckName
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.memory import MemoryRequirement

P = TypeVar("P")

RPC_PORT_PLACEHOLDER = "<rpc_port>"
"""Replaced in a command line by the port that is chosen for each generation."""

NIC_PLACEHOLDER = "<nic>"
"""Replaced in an environment by the node's network interface. If no interface has the node's address, the variable is
left out."""


@dataclass(frozen=True)
class CheckLimits:
    """The settings that make a check stricter or looser. A time is 0 if the check does not have it."""

    timeout_s: float
    answer_s: float
    stall_timeout_s: float
    failure_threshold: int
    triggers_restart: bool


@dataclass(frozen=True)
class CheckSpec:
    """The values of one check of a component. Its program has the check itself, under the same name."""

    name: str
    _: KW_ONLY
    period_s: float
    timeout_s: float
    failure_threshold: int = 3
    """Consecutive failures after which it has failed."""
    success_threshold: int = 1
    gate: bool = False
    """It must pass before the component is ready, and runs every `gate_period_s` until then."""
    gate_period_s: float = 0.2
    runs_when_ready: bool = True
    triggers_restart: bool = True
    """False if it only reports."""
    confirmed_by: tuple[str, ...] = ()
    """Its failure is a hang only if one of these checks fails too."""
    confirming_failures: int = 1
    """The consecutive failures with which it confirms another check."""
    hang_measurement: str | None = None
    """With `confirmed_by`: a failure without this measurement is not the component's fault."""
    is_signal: bool = False
    """It restarts nothing alone: it confirms another check, or a decision reads it by its `CheckName`."""
    host_only: bool = False
    """It reads only from this host, so a timeout means a busy host, and the result is unknown."""
    depends_on: tuple[str, ...] = ()
    """Checks of the component that must pass before this one runs."""
    off_reason: str | None = None
    """Why it must send no test request. It then passes without a test."""
    params: Mapping[str, object] = field(default_factory=dict)
    """One of the types in `check_params.py`."""
    postponed: CheckLimits | None = None
    """Stricter limits of the current revision, which the check has not passed yet."""

    @property
    def needs_corroboration(self) -> bool:
        """Whether it triggers a restart only together with another check."""
        return self.is_signal or bool(self.confirmed_by)

    def get_params(self, _: type[P]) -> P:
        """Return them as this type, so that mypy checks their keys."""
        return cast(P, self.params)


@dataclass(frozen=True)
class WeightSource:
    """Where the weights of a model are.

    `path`: a local directory or file. `load_format`: vLLM's flag, which selects files of the directory.
    """

    path: str
    load_format: str
    needs_local_disk: bool = False
    """They are not read ahead from shared storage, where every node would read whole files from one server."""


@dataclass(frozen=True)
class Account:
    """The user that a component runs as. `groups`: IDs of all its groups. `uid` is negative if the user does not
    exist."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


@dataclass(frozen=True)
class RequiredPort:
    """A port that must be free before the start."""

    host: str
    port: int
    purpose: str


@dataclass(frozen=True)
class ComponentSpec:
    """One component of this node.

    What it belongs to: `group`, which restarts as a whole (ranks), or `cache_group`, whose members also restart alone
    (workers and coordinators). `restarts_groups`: its restart also restarts the serving groups of this node.
    `replicas`: how many nodes run it for each other (etcd).

    Its process: `uses_launcher`: `argv` starts the real process in another session and exits with 0 when that runs
    (dscli). `account`: None for yrnode's own user. `clients`: user IDs of other processes that connect to its sockets
    in `created_dirs`. `private_key`: a file of root that its user may read. `url`: its API.

    Its files: `working_dir` belongs to yrnode. `files` are written before the start, `stale_paths` are removed before
    a start and after a stop. `data_dir` is kept (etcd).
    """

    name: str
    kind: str
    tier: Tier
    argv: tuple[str, ...]
    env: Mapping[str, str]
    working_dir: Path
    log_file: Path
    group: str | None = None
    rank: int | None = None
    cache_group: str | None = None
    restarts_groups: bool = False
    unset_env: tuple[str, ...] = ()
    uses_launcher: bool = False
    uses_external_cache: bool = False
    not_tested: str = ""
    """For the operator: a part of it that yrnode does not know, and that its checks may therefore not cover."""
    starts_without: tuple[Tier, ...] = ()
    """The lower tiers that it does not wait for."""
    keeps_state_in_etcd: bool = False
    """It cannot start unless etcd accepts writes, and it is not to blame for a failure during an outage of etcd."""
    may_leave_working_dir: bool = False
    """Its process may change its directory, so that is no sign by which it can be adopted."""
    needs_many_files: bool = False
    """It starts with the hard limit of open files as its soft limit."""
    standby: bool = False
    start_timeout_s: float = 60.0
    start_timeout_key: str = ""
    """The key of the start timeout in the cluster file, if it has one."""
    stop_grace_s: float = 10.0
    checks: tuple[CheckSpec, ...] = ()
    required_ports: tuple[RequiredPort, ...] = ()
    created_dirs: tuple[Path, ...] = ()
    stale_paths: tuple[Path, ...] = ()
    api_socket: Path | None = None
    """Where a rank listens instead of a port. The user has chosen the path, so only a socket is removed there."""
    files: Mapping[Path, str] = field(default_factory=dict)
    data_dir: Path | None = None
    required_memory: MemoryRequirement | None = None
    replicas: int = 1
    device_shares: Mapping[int, float] = field(default_factory=dict)
    """By NPU: the share of its memory that must be free for the start."""
    weights: WeightSource | None = None
    """What is read ahead for a rank."""
    compile_dir: Path | None = None
    url: str = ""
    account: Account | None = None
    has_inner_ports: bool = False
    """Its revision has the port filter, and only the cluster may connect to it."""
    filter_group: int | None = None
    """The group ID by which the filter recognizes its processes. None if yrnode cannot give it one."""
    clients: tuple[int, ...] = ()
    private_key: Path | None = None
    access_log_dir: Path | None = None
    """It belongs to the component's user. The component also starts without it."""
    program_length: int = 1
    """For a rank, the worker, etcd and a router: how many words of `argv` are those of `bin`."""
    program_choices: tuple[str, ...] = ()
    """For etcd, if it is searched by its name: the programs among which each start chooses."""
    stack_dir: Path | None = None
    """The directory for a rank's stack dumps. None if the cluster file has its own setting for them."""
    resumption: Mapping[str, str] = field(default_factory=dict)
    """For a rank behind a relay: the settings of the middleware inside vLLM."""
    hands_off: bool = False
    """It is a prefill or decode rank behind `kind: relay`, and cannot serve without that part."""
    cache_plugin: Mapping[str, Any] = field(default_factory=dict)
    """For a rank: the settings of the plug-in that guards its use of an external cache."""
    expects_breaker: bool = False
    """It is a rank whose command names an external cache, and gets a circuit breaker for it at its start."""
    needs_cluster_keys: bool = False
    """It is a cache worker that accepts only the access keys that the cluster has generated."""
    uses_coordinator: bool = False
    """It is a cache worker whose datasystem has its ring at a coordinator, and not in etcd."""
    is_dormant: bool = False
    """It is a coordinator on a node that the cluster file does not choose, but that the cache's record may name."""
    release: str = ""
    """For a worker or coordinator: the release of the datasystem, if it is known."""
    is_relay: bool = False
    """It runs the relay: in front of the router, or as the router itself."""
    instances_dir: Path | None = None
    """For a relay: where each instance has the directory with its sockets. Its instances may overlap."""
    is_gateway: bool = False
    """It runs vllm-router, which yrnode has given `--enable-igw`."""
    key_gate: str = field(default="", repr=False)
    """For a sample proxy that requires an API key: the settings of `programs/router/proxy_gate.py`."""

    def starts_after(self, other: ComponentSpec) -> bool:
        """Whether the tiers order the two.

        Services are outside of that order: `needed_by` lists what waits. Nothing needs the coordinator of its own
        node, because the others can stand in for it.
        """
        is_ordered = Tier.SERVICE not in (self.tier, other.tier) and other.tier is not Tier.COORDINATOR
        return is_ordered and other.tier.order < self.tier.order

    def has_part(self, other: ComponentSpec) -> bool:
        """Whether this is a rank, and the other one a service that is a part of its group."""
        return self.tier is Tier.ENGINE and other.tier is Tier.SERVICE and other.group == self.group

    @property
    def needs_etcd(self) -> bool:
        return self.tier is not Tier.ETCD and Tier.ETCD not in self.starts_without

    @property
    def rollout_target(self) -> str:
        """What changes its revision as a whole."""
        return ROUTER if self.tier is Tier.RELAY else self.group or self.cache_group or self.name

    @property
    def program(self) -> tuple[str, ...]:
        return self.argv[: self.program_length]

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments after the program. For a rank, these are `serve`, the model and the flags."""
        return self.argv[self.program_length :]

    def get_params(self, check: CheckName, kind: type[P]) -> P:
        """Return the parameters of a check, which are empty if the component does not have it."""
        return next((spec.get_params(kind) for spec in self.checks if spec.name == check), cast(P, {}))

    @property
    def gates(self) -> tuple[CheckSpec, ...]:
        return tuple(check for check in self.checks if check.gate)
