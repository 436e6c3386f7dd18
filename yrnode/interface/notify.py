"""The answer of `yrnode notify`."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class ReceiverJson(TypedDict):
    kind: Annotated[str, Doc("the chat provider")]
    state: Annotated[str, Doc("the state of the headline in its last message; empty before the first")]
    accepted_at: Annotated[float | None, Doc("when it last accepted a message that was no test, as Unix time")]
    tested_at: Annotated[float | None, Doc("when it last accepted a test of this daemon, as Unix time")]
    error: Annotated[str, Doc("why the test has failed, or without a test the last message; else empty")]


class NotifyJson(TypedDict):
    node: Annotated[str, Doc("this node")]
    senders: Annotated[list[str], Doc("the nodes that may send")]
    active: Annotated[str, Doc("the one that sends now; empty if this node is not a sender")]
    silent: Annotated[list[str], Doc("the senders that this one does not reach")]
    test: Annotated[bool, Doc("a test message was sent from this node")]
    receivers: Annotated[dict[str, ReceiverJson], Doc("by name")]
