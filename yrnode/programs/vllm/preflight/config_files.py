"""Compare the file of vLLM's `--config` with the cluster file, which alone places ranks and ports on all nodes.

A difference is only a warning, because such a file may serve.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from yrnode.config import layout
from yrnode.config.arguments import get_rank_settings, merge_rank_args, parse_flags
from yrnode.config.group import CONFIG_FLAG, FAULT_TOLERANCE_FLAGS, Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout_flags import GROUP_KEYS
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.spec.config_file import OPTIONAL_FLAGS, list_written_flags, read_file_args
from yrnode.programs.vllm.spec.rank_spec import derive_arguments

NAME = "config file of vLLM"
_SHARED_FLAGS = (*layout.PARALLEL_FLAGS, *FAULT_TOLERANCE_FLAGS, "host", "uds", "root-path", "ssl-certfile")
"""Flags that other nodes need too."""
_API_FLAGS = ("port", "host", "uds", "root-path", "ssl-certfile")
"""A headless server ignores them."""
_DEFAULTS = {
    **dict.fromkeys((*layout.PARALLEL_FLAGS, "data-parallel-size", "data-parallel-size-local", "nnodes"), "1"),
    **dict.fromkeys(("data-parallel-rank", "data-parallel-start-rank", "node-rank"), "0"),
}


def check_config_files(context: PreflightContext) -> list[Finding]:
    host = context.host
    found: list[Finding] = []
    for server in layout.list_node_servers(host.cluster, host.node):
        group = host.cluster.groups[server.group]
        args = merge_rank_args(group, host.node, server.first_rank)
        if not (path := args.get(CONFIG_FLAG)) or group.overrides_config_file:
            continue
        key = f"groups.{server.group}"
        try:
            file_args = read_file_args(str(path))
        except OSError as e:
            message = f"{key}.args.config: cannot read {path}: {e.strerror or e}"
            # With any other error, the rank itself may be able to read it.
            create = Finding.start_blocker if isinstance(e, FileNotFoundError) else Finding.warning
            found.append(create(NAME, message, "", "use the absolute path of a file on this node"))
        except UsageError as e:
            found.append(Finding.warning(NAME, f"its values are not checked: {e}", "", f"move them to {key}.args"))
        else:
            if get_rank_settings(group, server.first_rank).port:
                args["port"] = server.port
            conflicts = list_conflicts(key, group, file_args, args, derive_arguments(host, server, group))
            found += (Finding.warning(NAME, f"{path} has {text}", "", advice) for text, advice in conflicts)
    return list(dict.fromkeys(found))


def list_conflicts(
    key: str, group: Group, file_args: Mapping[str, Any], args: Mapping[str, Any], derived: Mapping[str, Any]
) -> Iterator[tuple[str, str]]:
    """List what the cluster file lacks, each with advice."""
    written = list_written_flags(group) | {flag for flag, value in args.items() if value is not False}
    for flag, value in file_args.items():
        assumed = derived.get(flag, _DEFAULTS.get(flag))
        is_needed = flag in GROUP_KEYS or flag in _SHARED_FLAGS or (flag in derived and flag not in OPTIONAL_FLAGS)
        is_unused = ("headless" in derived and flag in _API_FLAGS) or (assumed is None and flag.endswith("rpc-port"))
        if is_needed and not is_unused and flag not in written and value != assumed:
            own = GROUP_KEYS.get(flag)
            setting = f"{flag}: {value}" if isinstance(value, str) else flag
            advice = f"correct {key}.{own}" if own else f"set it in {key}.args too"
            effect = "the cluster file overrides" if flag in derived else "the cluster file is missing"
            yield f"{setting}, which {effect}", f"{advice}, or remove it from that file"
    transfer = parse_flags(file_args).get(KV_TRANSFER_KEY)
    is_decode = isinstance(transfer, dict) and transfer.get("kv_role") == "kv_consumer"
    if is_decode and group.role != "consumer" and not args.get(KV_TRANSFER_KEY):
        yield "the role kv_consumer, and a test prompt may crash such a rank", f"set role: consumer in {key}"
