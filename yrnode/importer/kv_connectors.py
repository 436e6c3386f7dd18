"""Convert `--kv-transfer-config` to `kv_connector` of the cluster file. For example

    {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both",
     "kv_connector_extra_config": {"backend": "yuanrong", "lookup_rpc_port": "0"}}

becomes `kv_connector: {ascend_store: {backend: yuanrong}}`. What `kv_connector` cannot express stays a flag.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from yrnode.importer.flags import parse_number

MAX_DEPTH = 20
_COMMON_KEYS = {"kv_connector", "kv_role", "kv_connector_extra_config", "engine_id"}
_MOONCAKE_KEYS = {"kv_port", "kv_connector_module_path"}
_STORE = "AscendStoreConnector"
_MOONCAKE = "MooncakeConnectorV1"
_REMOVED_MODULE_PATH = "vllm_ascend.distributed.mooncake_connector"
"""Later releases of vllm-ascend than 0.18 do not have it."""
_MOONCAKE_NAMES = (_MOONCAKE, "MooncakeConnectorV2", "MooncakePullConnector")
"""The connectors that `kv_connector.mooncake` can express. Any other stays a flag, unchanged."""
_ROLES = {"kv_both": "both", "kv_producer": "producer", "kv_consumer": "consumer"}


@dataclass
class ConnectorSettings:
    role: str
    """The role: both, producer or consumer."""
    keys: dict[str, Any] = field(default_factory=dict)
    """The value of `kv_connector`."""
    lookup_port: str = ""
    """The value of `lookup_rpc_port`, which yrnode sets itself."""
    sizes: tuple[Any, Any] = (None, None)
    """Mooncake's sizes of the prefill and the decode group, which yrnode derives from the groups."""


def parse_json_mapping(text: str) -> dict[str, Any] | None:
    """Parse a JSON object. Return None for other text, and for an object that a cluster file cannot contain."""
    try:
        found = json.loads(text, object_pairs_hook=_build_mapping)
        json.dumps(found, allow_nan=False)
        return found if isinstance(found, dict) and _get_depth(found) <= MAX_DEPTH else None
    except (ValueError, RecursionError):
        return None


def _build_mapping(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    # "<<" merges mappings in YAML.
    if len(found) < len(pairs) or "" in found or "<<" in found:
        raise ValueError("duplicate or unsupported key")
    return found


def _get_depth(value: Any) -> int:
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return 1 + max(map(_get_depth, items), default=0)


def find_role(flags: Mapping[str, object]) -> str:
    """Find the role of a server, also in a configuration with unknown parts."""
    text = str(flags.get("kv-transfer-config", ""))
    if config := parse_json_mapping(text):
        return _get_kv_role(config) or "both"
    found = re.search(r'"kv_role"\s*:\s*"(\w+)"', text)
    return _ROLES.get(found[1] if found else str(flags.get("kv-transfer-config.kv_role")), "both")


def list_connectors(config: dict[str, Any]) -> list[dict[str, Any]]:
    """List the connector itself, or those inside a MultiConnector."""
    extra = config.get("kv_connector_extra_config")
    parts = extra.get("connectors") if isinstance(extra, dict) else None
    if not isinstance(parts, list):
        return [config]
    return [connector for part in parts if isinstance(part, dict) for connector in list_connectors(part)]


def pop_removed_module(config: dict[str, Any]) -> str:
    """Remove a `kv_connector_module_path` that does not exist any more, and return it."""
    found = ""
    for connector in list_connectors(config):
        is_mooncake = connector.get("kv_connector") == _MOONCAKE
        if is_mooncake and connector.get("kv_connector_module_path") == _REMOVED_MODULE_PATH:
            found = connector.pop("kv_connector_module_path")
    return found


def _get_kv_role(config: dict[str, Any]) -> str | None:
    return _ROLES.get(str(config.get("kv_role")))


def convert_connectors(config: dict[str, Any]) -> ConnectorSettings | None:
    """Convert a configuration. Return None if the keys of the cluster file cannot express all of it."""
    known = {key: value for key, value in config.items() if key in _COMMON_KEYS | _MOONCAKE_KEYS}
    further = {key: value for key, value in config.items() if key not in known}
    settings = _convert_known_keys(known)
    if settings and further:
        settings.keys["extra"] = further
    return settings


def _convert_known_keys(config: dict[str, Any]) -> ConnectorSettings | None:
    role = _get_kv_role(config)
    connectors = [config]
    if config.get("kv_connector") == "MultiConnector":
        extra = config.get("kv_connector_extra_config")
        if config.keys() - _COMMON_KEYS or not isinstance(extra, dict) or extra.keys() != {"connectors"}:
            return None
        connectors = extra["connectors"]
    if role is None or not isinstance(connectors, list):
        return None
    if not all(isinstance(connector, dict) and _get_kv_role(connector) == role for connector in connectors):
        return None
    written = [connector.get("kv_connector") for connector in connectors]
    names = [_MOONCAKE if name in _MOONCAKE_NAMES else name for name in written]
    if names not in ([_STORE], [_MOONCAKE], [_MOONCAKE, _STORE]) or ("engine_id" in config and names == [_STORE]):
        return None
    settings = ConnectorSettings(role)
    for name, connector in zip(names, connectors, strict=True):
        extra = connector.get("kv_connector_extra_config", {})
        allowed = _COMMON_KEYS if connector is config else _COMMON_KEYS - {"engine_id"}
        if name == _MOONCAKE:
            allowed = allowed | _MOONCAKE_KEYS
        if not isinstance(extra, dict) or connector.keys() - allowed:
            return None
        extra = dict(extra)
        if name == _STORE:
            settings.lookup_port = str(extra.pop("lookup_rpc_port", ""))
            key = "ascend_store"
            values = {"backend": extra.pop("backend", None)}
            if not isinstance(values["backend"], str):
                return None
        else:
            port = str(connector.get("kv_port", ""))
            module = connector.get("kv_connector_module_path") or ""
            if parse_number(port) is None or not isinstance(module, str):
                return None
            key = "mooncake"
            values = {} if written[0] == _MOONCAKE else {"connector": written[0]}
            values["kv_port"] = int(port)
            if "engine_id" in config:
                values["engine_id"] = str(config["engine_id"])
            if extra.pop("use_ascend_direct", False) is not True:
                values["use_ascend_direct"] = False
            if module:
                values["module_path"] = module
            settings.sizes = extra.pop("prefill", None), extra.pop("decode", None)
        settings.keys[key] = {**values, **({"extra": extra} if extra else {})}
    return settings
