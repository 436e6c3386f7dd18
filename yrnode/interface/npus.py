"""The NPUs of the cluster."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc


class NpuJson(TypedDict):
    number: Annotated[int, Doc("the logical number, as in a group's `devices`")]
    name: Annotated[str, Doc("the model of the chip")]
    health: Annotated[str, Doc("as `npu-smi` prints it, such as `OK`, `Warning`, `Alarm` or `Critical`")]
    used_bytes: Annotated[int, Doc("the device memory in use")]
    total_bytes: Annotated[int, Doc("the size of the device memory")]


class NodeNpusJson(TypedDict):
    age_s: Annotated[float, Doc("the time since `npu-smi` ran")]
    devices: Annotated[list[NpuJson], Doc("the NPUs that it listed; empty if it failed")]


class NpusJson(TypedDict):
    nodes: Annotated[dict[str, NodeNpusJson], Doc("the nodes that have ranks and `npu-smi`, keyed by name")]
    missing_nodes: Annotated[dict[str, str], Doc("why a node could not be read, keyed by node")]
