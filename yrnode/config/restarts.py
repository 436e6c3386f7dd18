"""The `restarts` and `network` parts of the cluster file."""

from typing import Annotated

from pydantic import Field

from yrnode.config.declarations import AddedIn
from yrnode.config.fields import FilePath, Model, PositiveDuration, require
from yrnode.model.limits import DAY_S
from yrnode.model.versions import SECOND_VERSION

MaxDelay = Annotated[PositiveDuration, require(lambda s: s <= DAY_S, "it is longer than a day; write 24h or less")]


class Restarts(Model):
    """Restarts after failures. The first one is immediate. Then the delay is 1 s, and doubles with each failure."""

    max_delay: MaxDelay = Field(default="1m", validate_default=True)
    """The longest delay for etcd, the worker, a service and the router."""
    group_max_delay: MaxDelay = Field(default="10m", validate_default=True)
    """The longest delay for a group of ranks. One that was ready waits for at most 10 s."""
    limit: Annotated[int, Field(ge=0)] | None = None
    """After this many consecutive restarts, the next failure leaves a component or group `failed` until an operator
    restarts it. No limit when left out."""
    read_ahead: bool = True
    """Read the weights of a local model into free memory while its group stops and starts."""
    compile_dir: FilePath | None = None
    """Directory in which the ranks keep compiled graphs, kernels and bytecode for later starts. When left out:
    `compiled` in `state_dir`. A rank uses a new value from its next start on."""
    recovery_timeout: PositiveDuration = Field(default="90s", validate_default=True)
    """For a group with `enable-fault-tolerance`: how long a recovery inside its engines may take. Then it restarts.
    Should be less than vLLM's `engine_recovery_timeout_sec`."""


class Network(Model):
    """The network between the nodes."""

    timeout: PositiveDuration = Field(default="45s", validate_default=True)
    """A node that does not answer for this time counts as lost, and its groups stop. A shorter interruption restarts
    nothing. Should be less than `datasystem.node_dead_timeout`."""
    check_addresses: bool = True
    """Look for other machines with this node's address, and for addresses of other nodes on this machine. Write false
    if nodes share a machine, or if the network answers ARP requests in their place."""
    trusted: Annotated[bool, AddedIn(SECOND_VERSION)] = False
    """Write true to state that every host and user in the network may run programs as root on all nodes. It ends the
    warnings about an etcd without `tls`, and protects nothing."""
