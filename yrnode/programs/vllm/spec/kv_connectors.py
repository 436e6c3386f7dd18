"""The value of vLLM's `--kv-transfer-config`."""

from __future__ import annotations

from typing import Any

from yrnode.config.group import Group, Mooncake
from yrnode.config.layout import get_data_parallel_size


def build_transfer_config(group: Group, peer: Group | None, rank: int) -> dict[str, Any] | None:
    """Return the value for the server whose first global rank is `rank`, or None without a connector.

    `peer`: the group whose sizes Mooncake gets for the other role, or None if they do not matter.

    Two connectors are nested in a MultiConnector, which queries them in this order: first the blocks that prefill
    transfers, then the external cache.
    """
    mooncake = group.kv_connector.mooncake
    store = group.kv_connector.ascend_store
    connectors = []
    if mooncake is not None:
        connectors.append(_build_mooncake(group, peer or group, mooncake))
    if store is not None:
        extra = {"lookup_rpc_port": str(rank), "backend": store.backend, **store.extra}
        connectors.append(_build_connector("AscendStoreConnector", group, extra))
    if not connectors:
        return None
    multi = _build_connector("MultiConnector", group, {"connectors": connectors})
    config = multi if len(connectors) > 1 else connectors[0]
    if mooncake is not None and mooncake.engine_id is not None:
        config["engine_id"] = mooncake.engine_id
    return config | group.kv_connector.extra


def _build_connector(name: str, group: Group, extra: dict[str, Any]) -> dict[str, Any]:
    return {"kv_connector": name, "kv_role": f"kv_{group.role}", "kv_connector_extra_config": extra}


def _build_mooncake(group: Group, peer: Group, settings: Mooncake) -> dict[str, Any]:
    prefill, decode = (peer, group) if group.role == "consumer" else (group, peer)
    extra = {
        "use_ascend_direct": settings.use_ascend_direct,
        "prefill": {"dp_size": get_data_parallel_size(prefill), "tp_size": prefill.tensor_parallel},
        "decode": {"dp_size": get_data_parallel_size(decode), "tp_size": decode.tensor_parallel},
        **settings.extra,
    }
    config = _build_connector(settings.connector, group, extra)
    config["kv_port"] = str(settings.kv_port)
    if settings.module_path:
        config["kv_connector_module_path"] = settings.module_path
    return config
