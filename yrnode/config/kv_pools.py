"""The programs and files of the KV pools Mooncake and memcache. They run as ordinary services."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from yrnode.config.connector_kinds import Connector
from yrnode.config.layout import LOOPBACK
from yrnode.config.service import ADDRESS_PLACEHOLDER
from yrnode.model.json_text import parse_object

MOONCAKE = "mooncake"
MEMCACHE = "memcache"
CLIENT_VARIABLES = {MOONCAKE: "MOONCAKE_CONFIG_PATH", MEMCACHE: "MMC_LOCAL_CONFIG_PATH"}
"""By pool, the variable that names the file of a rank or of a provider of memory."""
MASTER_VARIABLE = "MOONCAKE_MASTER"
"""The address of Mooncake's master for a rank. It overrides the one in the rank's file."""
SEGMENT_VARIABLE = "MOONCAKE_GLOBAL_SEGMENT_SIZE"
"""The memory that a rank gives to Mooncake's pool. It overrides the size in the rank's file."""
META_VARIABLE = "MMC_META_CONFIG_PATH"
"""It names the file of memcache's master, the MetaService."""
FILE_VARIABLES = (*CLIENT_VARIABLES.values(), META_VARIABLE)
_STORE_CONNECTORS = ("AscendStoreConnector", "MooncakeConnectorStoreV1")
_WRAPPERS = ("env", "nice", "numactl", "taskset")
_META_CALL = re.compile(r"MetaService(\(\))?\.main")
_PROVIDER_CODE = re.compile(r"DistributedObjectStore\(\)|(memcache|standalone)[^/]*\.py$")
_MEMCACHE_SETTING = re.compile(r"(?m)^[ \t]*ock\.mmc\.([\w.]+)[ \t]*=[ \t]*([^\s#]+)")
_ENDPOINT = re.compile(r"(?:(?:tcp|http)://)?([\w.-]+):([0-9]{1,5})/?", re.ASCII)


@dataclass(frozen=True)
class Endpoint:
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        return self.host == "localhost" or self.host.startswith("127.")

    def format_url(self, scheme: str, path: str = "") -> str:
        """Return the `check` of a service that listens here."""
        return f"{scheme}://{LOOPBACK if self.is_loopback else ADDRESS_PLACEHOLDER}:{self.port}{path}"


@dataclass(frozen=True)
class PoolFile:
    """The settings in a pool's file that yrnode uses."""

    master: Endpoint | None = None
    http: Endpoint | None = None
    """The HTTP endpoint of the MetaService."""
    lends_memory: bool = True


@dataclass(frozen=True)
class Master:
    """Where a pool's master listens. An endpoint is None if it is not known."""

    pool: str
    rpc: Endpoint | None
    http: Endpoint | None

    @property
    def health_url(self) -> str:
        return self.http.format_url("http", "/health") if self.http else ""


def list_used_pools(connectors: Iterable[Connector]) -> list[str]:
    stores = (connector for connector in connectors if connector.name in _STORE_CONNECTORS)
    backends = {str(store.extra.get("backend", MOONCAKE)).lower() for store in stores}
    return [pool for pool in CLIENT_VARIABLES if pool in backends]


def list_pool_files(tables: Iterable[Mapping[str, str]]) -> list[str]:
    """List the files that these tables of variables name."""
    return list(dict.fromkeys(env[name] for env in tables for name in FILE_VARIABLES if name in env))


def find_master_pool(argv: Sequence[str]) -> str:
    """Return the pool whose master the command starts, or an empty string."""
    programs = _list_programs(argv)
    if "mooncake_master" in programs:
        return MOONCAKE
    return MEMCACHE if "mmc_meta_service" in programs or _runs_python_code(argv, _META_CALL) else ""


def find_provider_pool(argv: Sequence[str]) -> str:
    """Return the pool to which the command lends the memory of its host, or an empty string."""
    if "mooncake_client" in _list_programs(argv):
        return MOONCAKE
    return MEMCACHE if _runs_python_code(argv, _PROVIDER_CODE) else ""


def _list_programs(argv: Sequence[str]) -> list[str]:
    """List the words that may be the program. A command such as `pkill mooncake_master` only names one."""
    names = [os.path.basename(word) for word in argv]
    return names if names[0] in _WRAPPERS else names[:1]


def _runs_python_code(argv: Sequence[str], code: re.Pattern[str]) -> bool:
    return any("python" in name.lower() for name in _list_programs(argv)) and any(map(code.search, argv[1:]))


def parse_pool_file(text: str) -> PoolFile:
    """Parse Mooncake's JSON, or one of memcache's files."""
    if not text.lstrip().startswith("{"):
        settings = dict(_MEMCACHE_SETTING.findall(text))
        return PoolFile(
            master=parse_endpoint(settings.get("meta_service_url", f"{LOOPBACK}:5000")),
            http=parse_endpoint(settings.get("meta_service.metrics_url", f"{LOOPBACK}:8000")),
            lends_memory=not all(
                is_zero_size(settings.get(f"local_service.{kind}.size", default))
                for kind, default in (("dram", "1GB"), ("hbm", "0"))
            ),
        )
    keys = parse_object(text)
    master = parse_endpoint(str(keys.get("master_server_address")))
    return PoolFile(master, lends_memory=not is_zero_size(str(keys.get("global_segment_size"))))


def is_zero_size(size: str) -> bool:
    return bool(re.fullmatch(r"0+ ?[A-Za-z]{0,2}", size))


def parse_endpoint(text: str) -> Endpoint | None:
    found = _ENDPOINT.fullmatch(text)
    return Endpoint(found[1], int(found[2])) if found and 0 < int(found[2]) < 1 << 16 else None


def describe_master(argv: Sequence[str], env: Mapping[str, str], files: Mapping[str, PoolFile]) -> Master | None:
    """Return None if the command starts no master. `files`: by path, those that could be read."""
    pool = find_master_pool(argv)
    if pool == MOONCAKE:
        return _describe_mooncake_master(argv)
    if pool == MEMCACHE:
        file = files.get(env.get(META_VARIABLE, ""), PoolFile())
        return Master(MEMCACHE, file.master, file.http)
    return None


def _describe_mooncake_master(argv: Sequence[str]) -> Master:
    flags = parse_mooncake_flags(argv)
    # Its own file may have other ports.
    defaults = {} if "config_path" in flags else {"port": "50051", "metrics_port": "9003"}
    flags = defaults | flags

    def locate(host_flag: str, port: str) -> Endpoint | None:
        host = flags.get(host_flag, "")
        return parse_endpoint(f"{host if re.fullmatch('[a-z0-9.]+', host) else '0.0.0.0'}:{port}")  # noqa: S104

    rpc = locate("rpc_address", flags.get("rpc_port", "").lstrip("0") or flags.get("port", ""))
    # Earlier releases serve HTTP only while they report metrics.
    has_http = flags.get("enable_metric_reporting") not in ("false", "0")
    return Master(MOONCAKE, rpc, locate("metrics_host", flags.get("metrics_port", "")) if has_http else None)


def parse_mooncake_flags(argv: Sequence[str]) -> dict[str, str]:
    """Return the values by name. A flag has one dash or two, and dashes or underscores in its name."""
    flags = {}
    for word, following in itertools.pairwise((*argv, "")):
        if word.startswith("-"):
            name, equals, value = word.lstrip("-").partition("=")
            flags[name.replace("-", "_")] = value if equals else following
    return flags
