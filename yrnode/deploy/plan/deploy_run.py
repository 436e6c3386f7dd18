"""The options and results that the phases of one deployment share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from yrnode.model.traffic_check import TrafficCheckOptions

if TYPE_CHECKING:
    from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
    from yrnode.deploy.hosts.node import DeployedNode
    from yrnode.deploy.plan.plan import Plan
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class CheckOptions:
    """The options of the read-only phases."""

    is_trial: bool = False
    """Whether the operator's old deployment still runs, so that busy ports and NPUs are expected."""
    is_quick: bool = False
    allows_differences: bool = False


@dataclass
class DeployRun:
    """The state of a deployment while its confirmed plan is carried out. Each phase gets it."""

    hosts: ConnectedHosts
    plan: Plan
    timeout_s: float
    confirm: Callable[[str], None] | None
    """Asks a question, and raises CommandFailed if the answer is no. None with --yes."""
    warnings: list[str] = field(default_factory=list)
    """The warnings that the phases have printed, for the JSON result."""
    failures: list[str] = field(default_factory=list)
    """The errors that stop no phase. The command prints them after its result, and exits with 1."""
    is_switch: bool = False
    """Whether --switch was given: the operator's old deployment serves until the files are installed."""
    traffic: TrafficCheckOptions = field(default_factory=TrafficCheckOptions)
    status: StatusJson = field(init=False)
    """The status of the serving cluster. The phase `wait_until_serving` sets it."""
    max_model_len: dict[str, int] = field(default_factory=dict)

    @property
    def members(self) -> list[DeployedNode]:
        return self.hosts.select(self.plan.members)
