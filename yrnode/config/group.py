"""The `groups` part of the cluster file. The ranks of a group start, stop and restart together."""

import re
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from pydantic import Field

from yrnode.config.fields import (
    Args,
    Devices,
    Env,
    EnvName,
    Model,
    ModelRef,
    Port,
    PositiveDuration,
    Seq,
    Text,
    User,
    is_first_reading,
    require,
)
from yrnode.model.revision import Effect

FAULT_TOLERANCE_FLAGS = ("enable-fault-tolerance", "fault-tolerance-config")
"""In vLLM, each of them alone enables fault tolerance."""
CONFIG_FLAG = "config"
"""It names a file with further flags."""
FIRST_MOONCAKE = "MooncakeConnectorV1"


class Mooncake(Model):
    """Mooncake transfers KV blocks from prefill to decode ranks."""

    connector: Text = FIRST_MOONCAKE
    """The connector's name in vllm-ascend. The guides of 0.35 use `MooncakeConnectorV2`."""
    kv_port: Port = 30000
    """First port of the transfer. Each NPU uses this port plus its number in the group. With another connector than
    V1, a port for each rank follows those of all NPUs. Mooncake itself takes random ports from 20000 to 27999 on a
    machine with 8 NPUs, and to 35999 with 16: there, use 36000 or more."""
    engine_id: Text | None = None
    """`engine_id` of the connector. It is not needed: vllm-ascend appends a new random part at each start of a
    rank."""
    use_ascend_direct: bool = True
    """Transfer between NPUs without using host memory."""
    module_path: str | None = None
    """`kv_connector_module_path`, only for a connector of your own. vllm-ascend registers its connector by name."""
    extra: dict[str, Any] = Field(default={})
    """More keys of `kv_connector_extra_config`."""


class AscendStore(Model):
    """AscendStore stores KV blocks in the datasystem."""

    backend: str = "yuanrong"
    """The storage backend."""
    extra: dict[str, Any] = Field(default={})
    """More keys of `kv_connector_extra_config`."""
    client: dict[str, Any] = Field(default={})
    """More keys of the file that `YR_CONFIG_PATH` names, such as `request_timeout_ms`."""


class KvConnector(Model):
    """KV connectors of vLLM: one, both, or none."""

    mooncake: Mooncake | None = None
    """Transfer from prefill to decode ranks."""
    ascend_store: AscendStore | None = None
    """The external KV cache."""
    extra: dict[str, Any] = Field(default={})
    """More keys at the top of vLLM's `--kv-transfer-config`, such as `kv_load_failure_policy: fail`."""


class GroupNode(Model):
    """Settings for one node of a group."""

    args: Args = Field(default={})
    """Flags of `vllm serve` on this node. `false` removes a flag of the group, or switches it off."""
    env: Env = Field(default={})
    """Environment variables on this node."""


class RankSettings(Model):
    """Settings for one rank of a group."""

    args: Args = Field(default={})
    """Flags of `vllm serve` for this rank. They replace those of the group and of the node."""
    env: Env = Field(default={})
    """Environment variables of this rank."""
    port: Port | None = None
    """Its HTTP port. When left out, it follows from the group's `port`."""


_RankNumber = Annotated[
    str, require(re.compile(r"0|[1-9][0-9]{0,8}").fullmatch, '"{}" is not a rank number; use one such as 0 or 1')
]


@dataclass(frozen=True)
class RevisionKeys:
    """What a revision knows of a group's API keys, whose sources may have changed since it was applied."""

    digest: str | None = None
    is_replaced: bool = False
    """They are not the group's first ones, so they count as a setting."""
    kept: tuple[str, ...] | None = field(default=None, repr=False)
    """The keys themselves, where they take the place of what the sources give."""


class Group(Model):
    """A data-parallel group of `vllm serve`."""

    ranks: dict[str, Annotated[int, Field(ge=0)]]
    """Number of data-parallel ranks on each node, in rank order."""
    model: ModelRef
    """Directory of the model (absolute, or `./` relative to this file), or its name."""
    tensor_parallel: int = Field(default=1, ge=1)
    """Number of NPUs of one rank. Pipeline and prefill context parallelism multiply it."""
    nodes_per_rank: int = Field(default=1, ge=1)
    """Number of nodes that share the NPUs of one rank. Each of them has 1 in `ranks`, and the first one of a rank
    runs its engine."""
    devices: dict[str, Devices] = Field(default={})
    """Logical NPU IDs on each node, in rank order. 0, 1, … when left out. Each server gets its own in ascending
    order."""
    mode: Literal["external", "headless", "hybrid"] = "external"
    """external: one server for each rank. headless: one server for each node, and the first one distributes the
    requests. hybrid: one server for each node, which distributes requests to its own ranks."""
    role: Literal["both", "producer", "consumer"] = "both"
    """producer: a prefill group, which writes KV blocks. consumer: a decode group, which reads them. both: reads and
    writes."""
    peer: str | None = None
    """The other group of a pair for prefill and decode. Not needed in `router.prefill` and `router.decode`."""
    port: Port = 6600
    """Port of the first rank on each node. The next rank has the next port."""
    rpc_port: Port | None = None
    """Port for data-parallel RPC. When left out, yrnode chooses a free port for each generation."""
    args: Args = Field(default={})
    """Flags of `vllm serve`. true: a flag without a value. false: no flag, or `--no-…` if vLLM has it on by
    default. A mapping becomes JSON, a list many words."""
    env: Env = Field(default={})
    """Environment variables of these ranks."""
    unset: Seq[EnvName] = ()
    """Environment variables that are removed from these ranks."""
    user: User | None = None
    """The user that these ranks run as. It must be in the groups of the NPU driver, such as HwHiAiUser. When left
    out: the user that runs yrnode."""
    kv_connector: KvConnector = KvConnector()
    """KV connectors."""
    start_timeout: PositiveDuration = Field(default="30m", validate_default=True)
    """How long the group may take to become ready. If unset, the ranks' `VLLM_ENGINE_READY_TIMEOUT_S` applies when it
    exceeds the default. A start that makes progress continues, up to 8 times this value. One that only computes ends,
    and gets twice as long next time."""
    standby: bool = False
    """Keep a process with vLLM already imported for the next start of each rank. Each needs up to 1 GB of memory."""
    restart_with: Annotated[Seq[str], Effect.NOW] = ()
    """Groups that restart together with this one, and this one with them."""
    nodes: dict[str, GroupNode] = Field(default={})
    """Settings for single nodes."""
    per_rank: dict[_RankNumber, RankSettings] = Field(default={})
    """Settings for single ranks, by their number in the group, from 0. A server with several ranks has the number of
    its first one."""

    _overrides_config_file: bool = False
    _hash_seed: int = 0
    _keys: RevisionKeys = RevisionKeys()

    @property
    def hash_seed(self) -> int:
        """The default `PYTHONHASHSEED` of its ranks. The revision stores it beside the text."""
        return self._hash_seed

    def with_hash_seed(self, seed: int) -> "Group":
        group = self.model_copy()
        group._hash_seed = seed
        return group

    @property
    def keys(self) -> RevisionKeys:
        return self._keys

    def with_keys(self, keys: RevisionKeys) -> "Group":
        group = self.model_copy()
        group._keys = keys
        return group

    @property
    def overrides_config_file(self) -> bool:
        """Whether it has vLLM's `--config` and gets all default flags nevertheless, as in the first reading."""
        return self._overrides_config_file

    def list_settings(self) -> "list[Group | GroupNode | RankSettings]":
        """Return the mappings with `args` and `env`."""
        return [self, *self.nodes.values(), *self.per_rank.values()]

    @property
    def has_config_file(self) -> bool:
        return any(part.args.get(CONFIG_FLAG) for part in self.list_settings())

    def model_post_init(self, context: Any, /) -> None:
        self._overrides_config_file = is_first_reading(context) and self.has_config_file
