"""The answer of `yrnode notify`."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class ReceiverJson(TypedDict):
    kind: Annotated[str, Doc("the chat provider")]
    state: Annotated[str, Doc("the cluster state in the last notification; empty before the first one")]
    accepted_at: Annotated[
        float | None, Doc("when the receiver last accepted a notification other than a test, as Unix time")
    ]
    tested_at: Annotated[
        float | None, Doc("when the receiver last accepted a test message from this daemon, as Unix time")
    ]
    error: Annotated[str, Doc("the delivery error of the test, or of the last notification if no test was sent")]


class NotifyJson(TypedDict):
    node: Annotated[str, Doc("this node")]
    senders: Annotated[list[str], Doc("the nodes that may send notifications")]
    active: Annotated[str, Doc("the active sender; empty if this node is not a sender")]
    silent: Annotated[list[str], Doc("the senders that are unreachable from this node")]
    test: Annotated[bool, Doc("a test message was sent from this node")]
    receivers: Annotated[dict[str, ReceiverJson], Doc("the receivers, keyed by name")]
