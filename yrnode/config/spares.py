"""The `spares` part of the cluster file."""

from typing import Annotated

from pydantic import BeforeValidator, Field

from yrnode.config.fields import Model, PositiveDuration, Seq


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
