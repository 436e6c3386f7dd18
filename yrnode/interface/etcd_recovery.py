"""The recovery from the loss of etcd's machines."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class EtcdRecoveryJson(TypedDict):
    node: Annotated[str, Doc("the node that runs the new etcd")]
    revision: Annotated[int, Doc("the revision that has this node as `etcd.nodes`")]
    lost_nodes: Annotated[
        list[str], Doc("the etcd members that are fenced; empty if this node only switches to the new etcd")
    ]
    effects: Annotated[list[str], Doc("descriptions of the recovery's effects")]
    next_steps: Annotated[list[str], Doc("the operator's next steps")]
    done: Annotated[bool, Doc("this node uses the new etcd; false after a dry run")]
