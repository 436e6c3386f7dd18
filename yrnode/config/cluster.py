"""The cluster file as a frozen model. The docstrings of its keys become docs/reference/cluster-file.md."""

import re
from itertools import islice
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from yrnode.config.datasystem import Datasystem, DatasystemOrBoolean
from yrnode.config.deploy import Deploy
from yrnode.config.etcd import DefaultTls, Etcd
from yrnode.config.fields import (
    Address,
    Argv,
    Env,
    EnvSources,
    FilePath,
    Model,
    Name,
    Port,
    PositiveDuration,
    Seq,
    Subnet,
    require,
)
from yrnode.config.group import Group
from yrnode.config.notify import MAX_SENDERS, Notify
from yrnode.config.paths import DEFAULT_RUN_DIR
from yrnode.config.router import Router
from yrnode.config.service import Service
from yrnode.model.limits import DAY_S
from yrnode.model.revision import Effect

CHECK_PATTERN = r"^[a-z]+\.[a-z0-9_-]+$"
"""The form of a check's name. The programs know which checks exist."""
_CheckName = Annotated[str, Field(pattern=CHECK_PATTERN)]
SSH_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9_.@:/-]*$"
NIC_PATTERN = r"^[^\s/:]{1,15}$"
_SshTarget = Annotated[
    str, require(re.compile(SSH_PATTERN).fullmatch, '"{}" is not an SSH destination; use one such as admin@npu1')
]
MaxDelay = Annotated[PositiveDuration, require(lambda s: s <= DAY_S, "must be 24h or less")]


def _check_listen(value: str) -> str:
    host, _, port = value.rpartition(":")
    if not host or "/" in value or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError(f'"{value}" is not an address and port; use one such as 127.0.0.1:8470')
    return value


class Api(Model):
    """The read-only HTTP interfaces."""

    listen: Annotated[str, AfterValidator(_check_listen)] = "127.0.0.1:8470"
    """Address and port of status, metrics and the web page."""
    peer_port: Port = 8471
    """Port on the node's address for `yrnode logs`, `collect --all` and `verify --all` of other nodes. It is open
    only to the certificates of the nodes, and closed on a single node without `etcd.tls`. A component with the
    default port keeps it."""

    @property
    def host(self) -> str:
        """The address, without brackets."""
        return self.listen.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        """The port."""
        return int(self.listen.rpartition(":")[2])


class Node(Model):
    """One machine."""

    address: Annotated[Address, Effect.CLUSTER_STOP]
    """Its IPv4 address, at which the other nodes reach it."""
    ssh: Annotated[_SshTarget | None, Effect.NOW] = None
    """Its name for `ssh`, such as `admin@npu1`, for `yrnode deploy` and commands from your machine. The address when
    left out."""
    nic: Annotated[str, Field(pattern=NIC_PATTERN)] | None = None
    """Its network interface. The interface that has the address when left out."""
    env: Env = Field(default={})
    """Environment variables of the ranks on this node."""
    api: Annotated[Api | None, Effect.DAEMON_RESTART] = None
    """`api` of this node only, if several nodes share one host."""
    state_dir: Annotated[FilePath | None, Effect.NEVER] = None
    """`state_dir` of this node only."""
    run_dir: Annotated[FilePath | None, Effect.NEVER] = None
    """`run_dir` of this node only."""
    log_dir: Annotated[FilePath | None, Effect.CLUSTER_STOP] = None
    """`log_dir` of this node only."""


class Programs(Model):
    """Programs: a name, a path, or a list of words. A name is searched beside yrnode's own interpreter, among the
    copies of `yrnode deploy`, and then in PATH."""

    vllm: Argv = ("vllm",)
    """`vllm`, without `serve`."""
    dscli: Argv = ("dscli",)
    """The command of the datasystem."""
    etcd: Argv = ("etcd",)
    """The etcd server. Of several programs named `etcd`, one that fits the member's data is chosen, and that of the
    extra `local` last."""
    python: Argv | None = None
    """The Python that runs the router's script. By default the Python of `vllm`, or `python3` if yrnode's own
    environment has the sample proxy's packages or the Python of `vllm` is not known."""
    vllm_router: Argv = ("vllm-router",)
    """vLLM's router."""
    keepalived: Argv = ("keepalived",)
    """For `router.address`. Also searched in /usr/sbin and /sbin."""
    nft: Argv = ("nft",)
    """The command of nftables, for the port filter and `router.address`. Also searched in /usr/sbin and /sbin."""


class Restarts(Model):
    """Restarts after failures. The first one is immediate. Then the delay is 1 s, and doubles with each failure."""

    max_delay: MaxDelay = Field(default="1m", validate_default=True)
    """The longest delay for all components but the ranks, and for a group that a problem of its host blocks."""
    group_max_delay: MaxDelay = Field(default="10m", validate_default=True)
    """The longest delay for a group of ranks. One that was ready waits for at most 10 s."""
    limit: Annotated[int, Field(ge=0)] | None = None
    """After this many consecutive restarts, the next failure leaves a component or group `failed` until an operator
    restarts it. No limit when left out."""
    only_exits: bool = False
    """Restart only after a process has exited or a machine is lost. Hangs, failed checks and late starts are
    reported, and wait for an operator. For the first days on new hardware."""
    read_ahead: bool | None = None
    """Read a model's weights into free memory while its group stops and starts. When left out: only from a local
    disk."""
    compile_dir: FilePath | None = None
    """Directory in which the ranks keep compiled graphs, kernels and bytecode for later starts. When left out:
    `compiled` in `state_dir`. A rank uses a new value from its next start on."""
    recovery_timeout: PositiveDuration = Field(default="90s", validate_default=True)
    """For a group with `enable-fault-tolerance`: how long a recovery inside its engines may take. Then it restarts.
    Should be less than vLLM's `engine_recovery_timeout_sec`."""


class Network(Model):
    """The network between the nodes."""

    timeout: Annotated[PositiveDuration, Effect.NOW] = Field(default="45s", validate_default=True)
    """A node that does not respond for this time counts as lost, and its groups stop. A shorter interruption restarts
    no rank, but with replicas it may restart the node's worker. Should be less than
    `datasystem.node_dead_timeout`."""
    check_addresses: Annotated[bool, Effect.NOW] = True
    """Look for other machines with this node's address, and for addresses of other nodes on this machine. Write false
    if nodes share a machine, or if the network answers ARP requests in their place."""
    trusted: Annotated[bool, Effect.NOW] = False
    """Set to true to state that every host and user in the network may run programs as root on all nodes. etcd then
    has no certificates unless `etcd.tls` names them, and yrnode does not warn of that. A change that adds or removes
    the certificates needs a stop of the cluster."""
    filter: Annotated[bool, Effect.CUSTOM] = True
    """Whether [the port filter](../explanation/security.md#the-port-filter) keeps other hosts from the inner ports of
    the ranks and the cache. It needs root and nftables. It takes effect with a rollout, and false removes it at once.
    When left out, a cluster from 0.7.0 or earlier has none until `yrnode apply --filter`."""
    allow: Annotated[Seq[Subnet], Effect.NOW] = ()
    """Further hosts that may use the inner ports, as addresses or subnets of IPv4 or IPv6, such as
    `[10.0.1.5, 10.0.2.0/24]`. The nodes, an external etcd and the master of a KV pool need no entry."""


class CheckSettings(Model):
    """Settings of one health check. Keys that are left out keep the default of the check."""

    period: PositiveDuration | None = None
    """Time from one probe to the next."""
    timeout: PositiveDuration | None = None
    """The longest time that one probe may take."""
    failures: Annotated[int, Field(ge=1)] | None = None
    """Number of consecutive failed probes after which the check has failed."""
    successes: Annotated[int, Field(ge=1)] | None = None
    """Number of consecutive successful probes after which the check has recovered."""
    stall_timeout: PositiveDuration | None = None
    """For rank.progress: how long an engine that uses CPU may make no progress. After a stall the limit grows, up
    to four times this value."""
    mode: Literal["act", "observe", "off"] = "act"
    """act: restart what has failed. observe: only report it. off: send no test requests, for the checks that send
    some. worker.ring always acts."""


class Spares(Model):
    """Nodes that run only yrnode, until one of them gets all roles of a lost node. `spares: [n5]` is short for
    `spares: {nodes: [n5]}`."""

    nodes: Seq[str] = ()
    """The spares, in the order in which they are used. They are listed under `nodes` too, and have no role."""
    automatic: bool = True
    """Replace a lost node without a command. With false, only `yrnode replace` uses a spare."""
    after: PositiveDuration = Field(default="10m", validate_default=True)
    """A node is replaced when it has not responded for this time, and at least for `network.timeout`. Should be
    longer than a reboot."""
    at_most_every: PositiveDuration = Field(default="1h", validate_default=True)
    """The shortest time between two automatic replacements."""


def _expand_list(value: object) -> object:
    return {"nodes": value} if isinstance(value, list) else value


SparesOrList = Annotated[Spares, BeforeValidator(_expand_list, json_schema_input_type=Spares | list[str])]


class Cluster(Model):
    """The whole file."""

    cluster: Annotated[Name, Effect.NEVER]
    """The name of the cluster. It is part of the keys in etcd."""
    nodes: dict[Name, Node] = Field(min_length=1)
    """The machines, by name."""
    deploy: Annotated[Deploy, Effect.NOW] = Deploy()
    """The image, the container's options and the programs that `yrnode deploy` gives the hosts."""
    bin: Programs = Programs()
    """Programs to run."""
    env_from: EnvSources = ()
    """Shell scripts whose exported variables go to ranks, routers and services. An entry `NAME: COMMAND` sets NAME to
    the output of the command, in which `python` is that of vLLM. Each node runs the entries in order when its daemon
    starts and for each new revision, not when a component restarts. `deploy` copies only the scripts whose names
    end in `.key.sh`, such as the one with the API key that `init` generates."""
    env: Env = Field(default={})
    """Environment variables of every rank. `"/a:${LD_LIBRARY_PATH}"` extends the value without any `env`."""
    etcd: Etcd = Etcd()
    """etcd."""
    datasystem: DatasystemOrBoolean = Datasystem()
    """The KV cache. `false` runs the groups without it."""
    groups: dict[Name, Group] = Field(min_length=1)
    """The groups of vLLM ranks, by name."""
    router: Router | None = None
    """The router. None when left out."""
    generate_api_key: Annotated[bool, Effect.NOW] = True
    """Whether a new cluster without any API key [gets one](../explanation/security.md#the-generated-key), unless it
    listens only on loopback. With false, every host can use the models until you set or add a key."""
    share_prefix_cache: Annotated[bool, Effect.NOW] = False
    """Whether all API keys use one prefix cache. A client can then confirm another's prompt. Otherwise, each named
    key and each key of a list has [its own](../explanation/security.md#a-prefix-cache-for-each-key)."""
    services: dict[Name, Service] = Field(default={})
    """Programs of your own that yrnode runs too, by name. A name has no dot."""
    spares: Annotated[SparesOrList, Effect.CUSTOM] = Spares()
    """Spare nodes, and when one replaces a lost node."""
    restarts: Annotated[Restarts, Effect.NOW] = Restarts()
    """Restarts after failures."""
    network: Network = Network()
    """Interruptions of the network, duplicate addresses, and the port filter."""
    checks: Annotated[dict[_CheckName, CheckSettings], Effect.NOW] = Field(default={})
    """Settings of health checks, by kind of component and name, such as rank.canary."""
    warn_only: Annotated[Seq[str], Effect.NOW] = ()
    """Checks of the host that give a warning in place of a blocker, by their names in `yrnode check`, such as
    `[NPUs, vLLM for serve]`. Checks that protect data or security cannot be named."""
    notify: Annotated[Notify | None, Effect.NOW] = None
    """Messages to chats and programs. None when left out."""
    api: Annotated[Api, Effect.DAEMON_RESTART] = Api()
    """The HTTP interface of yrnode."""
    state_dir: Annotated[FilePath, Effect.NEVER] = Path("/var/lib/yrnode")
    """Directory for state that must survive a reboot."""
    run_dir: Annotated[FilePath, Effect.NEVER] = DEFAULT_RUN_DIR
    """Directory for the control socket and for records of processes, which a reboot may delete."""
    log_dir: Annotated[FilePath, Effect.CLUSTER_STOP] = Path("/var/log/yrnode")
    """Directory for the output of the components."""

    _is_secured: bool = False
    _generated_key: str = ""

    @property
    def is_secured(self) -> bool:
        """Whether etcd has certificates and the worker has keys by default. The revision stores this."""
        return self._is_secured

    def with_security(self, is_secured: bool) -> "Cluster":
        cluster = self.model_copy()
        cluster._is_secured = is_secured
        return cluster

    @property
    def generated_key(self) -> str:
        """The API key of the ranks that have none, or an empty string. The revision stores it."""
        return self._generated_key

    def with_generated_key(self, key: str) -> "Cluster":
        cluster = self.model_copy()
        cluster._generated_key = key
        return cluster

    @property
    def env_scripts(self) -> tuple[Path, ...]:
        """The entries of `env_from` that are scripts."""
        return tuple(source for source in self.env_from if isinstance(source, Path))

    @property
    def has_one_node(self) -> bool:
        return len(self.nodes) == 1

    @property
    def has_own_certificates(self) -> bool:
        """Whether it is a single node with the default certificates, which serve only its own processes."""
        return self.has_one_node and isinstance(self.etcd.tls, DefaultTls)

    @property
    def active_nodes(self) -> tuple[str, ...]:
        """The nodes that are no spares."""
        spares = set(self.spares.nodes)
        return tuple(node for node in self.nodes if node not in spares)

    @property
    def senders(self) -> tuple[str, ...]:
        """The nodes that may send notifications."""
        return () if self.notify is None else self.notify.nodes or tuple(islice(self.nodes, MAX_SENDERS))
