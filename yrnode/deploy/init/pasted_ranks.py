"""Fold the servers that a launcher or a loop starts into the settings of one group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.deploy.init.pasted_variables import format_variables, is_helper_variable
from yrnode.importer.flags import parse_number
from yrnode.importer.kv_connectors import list_connectors, parse_json_mapping
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.vllm import DEVICES, parse_devices
from yrnode.importer.vllm_flags import parse_serve_flags
from yrnode.model.errors import UsageError

RANK_FLAG = "data-parallel-rank"
_DEVICE_FLAG = "device-ids"
_IMPORT_ADVICE = "a group of init has equal ranks, so use yrnode import"
_RANK_FLAGS = {"port", RANK_FLAG, "node-rank", _DEVICE_FLAG}


@dataclass(frozen=True)
class FoldedRanks:
    """The servers of a block, as one group."""

    process: StartedProcess
    """The first server, with the variables that all of them share."""
    own_env: Sequence[Mapping[str, str]]
    """The further variables of each server. Empty if there are none."""
    per_host: int
    """The number of ranks that a launcher or a loop starts on one host, or else 0."""
    devices: Sequence[int]
    """The NPUs of one host. Empty if yrnode assigns them."""
    notes: Sequence[str]


def fold_ranks(servers: Sequence[StartedProcess], flags: Sequence[Mapping[str, object]]) -> FoldedRanks:
    """Fold the servers into the settings of one group.

    `flags`: those of each server. Raises UsageError if the servers are not the ranks of one group.
    """
    launch = servers[0].launch
    count = launch.rank_count if launch else len(servers)
    has_rank = RANK_FLAG in flags[0]
    if count > 1 and not (has_rank and (launch or len({own.get(RANK_FLAG) for own in flags}) == count)):
        problem = f"the block starts vllm serve {count} times, without a different --{RANK_FLAG} for each"
        raise UsageError(f"{problem}; keep one command, or use yrnode import")
    size = parse_number(flags[0].get("data-parallel-size"))
    if size and count > size:
        raise UsageError(f"the block starts {count} ranks, but its data-parallel size is {size}; correct one of them")
    notes = _compare_flags(flags)
    process, own_env, variable_notes = _split_variables(servers)
    devices = [device for at in range(count) for device in _list_devices(servers[at].env, flags[at])]
    if count > 1 and len(set(devices)) < len(devices):
        notes.append("the ranks have the same NPUs in the block, so yrnode assigns each its own")
        devices = []
    per_host = count if has_rank and (launch or count > 1) else 0
    return FoldedRanks(process, own_env, per_host, tuple(devices), [*notes, *variable_notes])


def _list_devices(env: Mapping[str, str], flags: Mapping[str, object]) -> tuple[int, ...]:
    """List the NPUs of one server. As in vLLM, --device-ids selects among the visible ones. Raises UsageError."""
    visible = parse_devices(env)
    if DEVICES in env and not visible:
        raise UsageError(f"{DEVICES}: must be a list of NPU IDs, such as 0,1")
    selected = parse_devices({DEVICES: str(flags.get(_DEVICE_FLAG))})
    if selected and visible and max(selected) < len(visible):
        return tuple(visible[at] for at in selected)
    return visible or selected


def _compare_flags(servers: Sequence[Mapping[str, object]]) -> list[str]:
    """Return notes if the servers differ in the ports of their connectors. Raises UsageError for other settings."""
    first, *others = servers
    names = {name for flags in others for name in {*first, *flags} if flags.get(name) != first.get(name)}
    differing = names - _RANK_FLAGS
    notes = []
    if KV_TRANSFER_KEY in differing:
        configs = [_clear_placement(flags.get(KV_TRANSFER_KEY)) for flags in servers]
        if configs.count(configs[0]) == len(configs):
            differing.remove(KV_TRANSFER_KEY)
            effect = "all get those of the first, to which each adds its rank"
            notes.append(f"the ranks differ in the ports or IDs of --{KV_TRANSFER_KEY}; {effect}")
    if differing:
        shown = ", ".join(f"--{name}" for name in sorted(differing))
        raise UsageError(f"the ranks differ in {shown}; {_IMPORT_ADVICE}")
    return notes


def _clear_placement(text: object) -> object:
    config = parse_json_mapping(str(text))
    for connector in (config, *list_connectors(config)) if config else ():
        connector.pop("engine_id", None)
        connector.pop("kv_port", None)
        if isinstance(extra := connector.get("kv_connector_extra_config"), dict):
            extra.pop("lookup_rpc_port", None)
    return config or text


def _split_variables(servers: Sequence[StartedProcess]) -> tuple[StartedProcess, list[dict[str, str]], list[str]]:
    """Return the first server with the variables that all share, the further ones of each server, and notes."""
    first = servers[0]
    if any(set(server.unset) != set(first.unset) for server in servers):
        raise UsageError(f"the ranks unset different variables; {_IMPORT_ADVICE}")
    names = dict.fromkeys(name for server in servers for name in server.env if name != DEVICES)
    differing = [name for name in names if any(server.env.get(name) != first.env.get(name) for server in servers)]
    helpers = [name for name in differing if all(_places_rank(server, name) for server in servers)]
    kept = [name for name in differing if name not in helpers]
    own = [format_variables(each, {name: each.env[name] for name in kept if name in each.env})[0] for each in servers]
    notes = []
    if helpers:
        notes.append(f"ignored because they only serve the block to place each rank: {', '.join(helpers)}")
    if kept:
        repetition = "" if first.launch else ", and further hosts repeat the values of the first"
        notes.append(f"the ranks differ in {', '.join(kept)}{repetition}; review per_rank in the file")
    common = {name: value for name, value in first.env.items() if name not in (*differing, DEVICES)}
    return replace(first, env=common), own if kept else [], notes


def _places_rank(server: StartedProcess, name: str) -> bool:
    """Whether the variable only carries the port, the number or the NPUs of the rank into its command."""
    flags = parse_serve_flags(server, ImportNotes())
    values = [server.env.get(DEVICES), *map(flags.get, _RANK_FLAGS)]
    return name in server.env and is_helper_variable(server, name) and server.env[name] in values
