"""What yrnode does otherwise than a script, on purpose. docs/reference/import.md shows both tables.

rank_changes.py has the differences that a comparison with the imported file cannot find.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import translate
from functools import cached_property
from pathlib import Path

from yrnode.config.npu_copy import REMOTE_H2D
from yrnode.config.router import Router
from yrnode.importer.addresses import is_loopback
from yrnode.importer.model import coordinator
from yrnode.importer.model.partial_values import UNKNOWN_END, UNKNOWN_START, is_known
from yrnode.importer.model.started_process import is_python
from yrnode.importer.proof.command_line import join_values
from yrnode.importer.proof.compared_process import COMMAND, ETCD, PROGRAM, SERVER_LISTS, VLLM, WORKER, ComparedProcess
from yrnode.importer.proof.differences import SettingDifference
from yrnode.importer.proof.vllm_settings import ALL_ADDRESSES, DEVICES
from yrnode.injected.middleware.key_gate import LIST_VARIABLE
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.programs.datasystem import dscli_hook
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS

ADDED_PROCESSES = {
    ETCD: "yrnode's nodes agree through etcd. Three or more nodes get three members",
    WORKER: "if a script uses the datasystem, each node runs a worker",
    RELAY: "it takes the port of a known proxy or router, which alone fails some requests",
}
_ALL = (VLLM, COMMAND, ETCD, WORKER)
_INTERFACES = ("HCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")
_OWN_ADDRESSES = ("HCCL_IF_IP", "VLLM_HOST_IP", "DS_WORKER_ADDR")
_OWN_RESOURCES = (*_INTERFACES, "HCCL_IF_BASE_PORT", "VLLM_RPC_BASE_PATH", "YR_CONFIG_PATH", REMOTE_H2D)
_DERIVED_VARIABLES = (*_OWN_ADDRESSES, *_OWN_RESOURCES, DEVICES, "PYTHONHASHSEED")
ANY_VARIABLE = "[A-Za-z]*"
_UNKNOWN_PART = re.compile(f"{UNKNOWN_START}[^{UNKNOWN_END}]*{UNKNOWN_END}")
_AMBIGUOUS_END = re.compile(rf"{UNKNOWN_END}[\w.{UNKNOWN_START}-]")
"""An unknown part without a separator after it, which could make a search take very long."""
_PORT = re.compile(r":(\d+)")
_HOST = re.compile(r"(?<![\w.-])([\w.-]+):\d")


@dataclass(frozen=True)
class ScriptFacts:
    """The facts about all scripts together that decide whether a difference is intended."""

    sourced: frozenset[str]
    """The names of the settings for the sourced scripts."""
    rank_variables: frozenset[str]
    uses_datasystem: bool
    relay_port: int | None
    """The port of the relay that the cluster file puts in front of their proxy."""

    @classmethod
    def collect(cls, scripts: Sequence[ComparedProcess], router: Router | None = None) -> "ScriptFacts":
        servers = [script for script in scripts if script.kind == VLLM]
        rank_variables = frozenset(name for server in servers for name in server.started.env)
        has_client = any("yuanrong" in word.lower() for server in servers for word in server.started.argv[1:])
        return cls(
            frozenset(name for script in scripts for name in script.settings if name.startswith("source ")),
            rank_variables,
            has_client or "DS_WORKER_ADDR" in rank_variables or any(script.kind == WORKER for script in scripts),
            router.port if router and router.relay else None,
        )


@dataclass(frozen=True)
class IntendedDifference:
    kinds: tuple[str, ...]
    names: tuple[str, ...]
    """The names of the settings. `*` stands for any text."""
    applies: Callable[[SettingDifference, ScriptFacts], bool]
    reason: str

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        return re.compile("|".join(map(translate, self.names)))


def find_intention(difference: SettingDifference, facts: ScriptFacts) -> IntendedDifference | None:
    rows = (row for row in INTENDED if difference.script.kind in row.kinds and row.pattern.match(difference.name))
    return next((row for row in rows if row.applies(difference, facts)), None)


def _is_changed(difference: SettingDifference, _: ScriptFacts) -> bool:
    return True


def _is_added(difference: SettingDifference, _: ScriptFacts) -> bool:
    return difference.old is None


def _follows_from_relay(difference: SettingDifference, facts: ScriptFacts) -> bool:
    """Whether the proxy differs only because a relay is in front of it.

    Clients must find the relay where they have found the proxy.
    """
    if facts.relay_port is None or difference.rendered.started.text != ROUTER:
        return False
    if difference.name == "--port":
        return difference.old == str(facts.relay_port)
    if difference.name == "--host":
        return not is_loopback(difference.old or "") or is_loopback(difference.address)
    return True


def _is_added_as(*values: str) -> Callable[[SettingDifference, ScriptFacts], bool]:
    return lambda difference, _: difference.old is None and difference.new in values


def _is_own_address(difference: SettingDifference, _: ScriptFacts) -> bool:
    return difference.old is None and (difference.new or "").partition(":")[0] == difference.address


def _is_filled_in(difference: SettingDifference, _: ScriptFacts) -> bool:
    """Whether the unknown parts have become addresses or names, and the known ones are kept."""
    if difference.old is None or is_known(difference.old) or _AMBIGUOUS_END.search(difference.old):
        return False
    pattern = rf"(?:[\w.-]+|{NIC_PLACEHOLDER})".join(map(re.escape, _UNKNOWN_PART.split(difference.old)))
    return bool(re.fullmatch(pattern, difference.new or ""))


def _is_same_program(difference: SettingDifference, _: ScriptFacts) -> bool:
    old = difference.old or ""
    new = difference.new or ""
    if is_python(old) and is_python(new):
        return "/" not in old
    directory, name = os.path.split(old)
    searched = ("", os.path.dirname(sys.executable), *difference.script.started.env.get("PATH", "").split(":"))
    name = "vllm" if difference.script.kind == VLLM else name
    return any(new == os.path.join(place, name) for place in ([directory] if directory else searched))


def _has_program_directory(difference: SettingDifference, _: ScriptFacts) -> bool:
    directory = os.path.dirname(difference.rendered.settings[PROGRAM])
    old = set((difference.old or "").split(":")) - {""}
    added = set((difference.new or "").split(":")) - old
    return old <= set((difference.new or "").split(":")) and all(p == directory or not is_known(p) for p in added)


def _keeps_hosts(difference: SettingDifference, _: ScriptFacts) -> bool:
    old = {host.strip() for host in (difference.old or "").split(",")} - {""}
    return difference.new == "*" or old <= set((difference.new or "").split(","))


def _is_beside_cluster_file(difference: SettingDifference, _: ScriptFacts) -> bool:
    old = difference.old or ""
    return old.endswith(".py") and os.path.normpath(difference.new or "") == os.path.normpath(Path.cwd() / old)


def _keeps_ports(difference: SettingDifference, _: ScriptFacts) -> bool:
    return set(_PORT.findall(difference.old or "")) <= set(_PORT.findall(difference.new or ""))


def _keeps_members(difference: SettingDifference, facts: ScriptFacts) -> bool:
    old = set(_HOST.findall(difference.old or "")) - {"127.0.0.1", "localhost", ALL_ADDRESSES}
    new = {difference.address if host == "127.0.0.1" else host for host in _HOST.findall(difference.new or "")}
    return old <= new and _keeps_ports(difference, facts)


def _is_moved_key(difference: SettingDifference, _: ScriptFacts) -> bool:
    old, new = difference.script.settings, difference.rendered.settings
    moved = join_values(json.loads(new[LIST_VARIABLE])) if LIST_VARIABLE in new else None
    # The flag, also in the file of --config, overrides the variable.
    return (moved or new.get("--api-key", new.get("VLLM_API_KEY"))) == old.get("--api-key", old.get("VLLM_API_KEY"))


def _are_moved_worker_keys(difference: SettingDifference, _: ScriptFacts) -> bool:
    old, new = difference.script.settings, difference.rendered.settings
    return all(old.get(flag) == new.get(variable) for flag, variable in dscli_hook.VARIABLES.items())


def _is_not_its_variable(difference: SettingDifference, facts: ScriptFacts) -> bool:
    started = difference.script.started
    name = difference.name
    is_own_setting = difference.script.kind == ETCD and name.startswith("ETCD_")
    is_for_others = name in started.used_variables or (name in facts.rank_variables and not is_own_setting)
    return name in facts.sourced or name in started.unset or (name in started.env and is_for_others)


def _splits_no_rank(difference: SettingDifference, _: ScriptFacts) -> bool:
    sizes = [difference.script.settings[name] for name in ("--nnodes", "--data-parallel-size")]
    are_ranks_whole = all(re.fullmatch("[0-9]{1,6}", size) for size in sizes) and 1 < int(sizes[0]) <= int(sizes[1])
    return are_ranks_whole and difference.rendered.settings["--nnodes"] == "1"


def _has_open_ray_devices(difference: SettingDifference, _: ScriptFacts) -> bool:
    script = difference.script
    return script.settings.get("--distributed-executor-backend") == "ray" and DEVICES not in script.started.env


def _is_rank_variable_of_ray(difference: SettingDifference, facts: ScriptFacts) -> bool:
    is_of_rank = difference.name in facts.rank_variables or difference.name in _DERIVED_VARIABLES
    return difference.script.title == "ray" and difference.old is None and is_of_rank


INTENDED = (
    IntendedDifference(
        _ALL,
        (PROGRAM,),
        _is_same_program,
        "a program without a path is searched beside yrnode and in its PATH. A proxy or service may get vLLM's "
        "Python, and `python -m vllm.entrypoints…` becomes `vllm serve`. With `standby`, a waiting Python runs it",
    ),
    IntendedDifference(_ALL, ("PATH",), _has_program_directory, "begins with the directory of the program"),
    IntendedDifference(_ALL, ("no_proxy", "NO_PROXY"), _keeps_hosts, "all nodes are added"),
    IntendedDifference(
        _ALL,
        ("SPT_NOENV", "HOME", "USER", "LOGNAME", "ETCD_UNSUPPORTED_ARCH"),
        _is_added,
        "added, so that yrnode recognizes its processes, and they run with their user and on ARM",
    ),
    IntendedDifference(
        _ALL,
        (
            *(*_OWN_ADDRESSES, *_INTERFACES, "--host", "--data-parallel-address"),
            *("--master-addr", "--worker_address", *SERVER_LISTS),
        ),
        _is_filled_in,
        "a placeholder becomes the address or interface that the cluster file has for the node",
    ),
    IntendedDifference(
        (VLLM, COMMAND),
        ("source *",),
        lambda d, facts: d.old is None and (d.name in facts.sourced or d.name.split(maxsplit=1)[1] in CANN_SCRIPTS),
        "each gets all scripts of `env_from`, with CANN's, which the guides source in `.bashrc`",
    ),
    IntendedDifference(
        (VLLM, COMMAND),
        ("ETCD_*", "ETCDCTL_*", "YRNODE_*"),
        lambda d, _: d.new is None,
        "omitted because these names are reserved",
    ),
    IntendedDifference(
        (VLLM,),
        ("--shutdown-timeout", "--enable-server-load-tracking", "--enable-mfu-metrics"),
        _is_added_as("10", "true"),
        "added for a graceful shutdown, and for the checks",
    ),
    IntendedDifference(
        (VLLM,),
        ("--data-parallel-address", "--data-parallel-rpc-port", "--master-port"),
        _is_added,
        "added: the address of rank 0, and a port that no other group uses",
    ),
    IntendedDifference(
        (VLLM,),
        ("--nnodes", "--node-rank", "--master-addr", "--master-port"),
        _splits_no_rank,
        "if no rank spans nodes, the flags of data parallelism that vLLM would derive from them take their place",
    ),
    IntendedDifference(
        (VLLM,),
        ("--profiler-config.torch_profiler_dir", "VLLM_TORCH_PROFILER_DIR"),
        lambda d, _: d.old == d.new,
        "with a relative path, profiles are written below the rank's directory in `state_dir`",
    ),
    IntendedDifference((VLLM,), _OWN_ADDRESSES, _is_own_address, "added: the address of the node"),
    IntendedDifference(
        (VLLM,),
        _OWN_RESOURCES,
        _is_added,
        "added: the node's interface, ports and files of the rank's own, and the settings of its worker",
    ),
    IntendedDifference(
        (VLLM,),
        ("PROMETHEUS_MULTIPROC_DIR",),
        _is_added,
        "added for several API servers, because vLLM's own directory would remain after a kill",
    ),
    IntendedDifference(
        (VLLM,), ("PYTHONHASHSEED",), _is_added_as("0"), "added, so that all ranks compute the same keys for blocks"
    ),
    IntendedDifference(
        (VLLM,),
        ("DATASYSTEM_CLIENT_LOG_DIR",),
        lambda d, _: d.old is None or d.old.startswith("~"),
        "a directory of the rank's own, if the script has none, or has a `~` in quotes",
    ),
    IntendedDifference(
        (VLLM,),
        ("--api-key", "VLLM_API_KEY", LIST_VARIABLE),
        _is_moved_key,
        "the keys move to these variables, which others cannot read",
    ),
    IntendedDifference(
        (WORKER,),
        (*dscli_hook.VARIABLES, *dscli_hook.VARIABLES.values()),
        _are_moved_worker_keys,
        "the keys move to the variables, which others cannot read",
    ),
    IntendedDifference(
        (VLLM,),
        ("--kv-transfer-config*.lookup_rpc_port",),
        lambda d, _: d.new is not None,
        "the number of the rank, because the ranks of a node need different ones",
    ),
    IntendedDifference(
        (VLLM,),
        ("--kv-transfer-config*.use_ascend_direct",),
        _is_added_as("false"),
        "its default is written out",
    ),
    IntendedDifference(
        (VLLM,),
        ("--kv-transfer-config*.kv_connector_module_path",),
        lambda d, _: (d.old, d.new) == ("vllm_ascend.distributed.mooncake_connector", None),
        "Mooncake's is omitted: vllm-ascend no longer has that module, and vLLM 0.23 and later fail on it",
    ),
    IntendedDifference(
        (VLLM,),
        (DEVICES,),
        _has_open_ray_devices,
        "with Ray, if the script names none: the rank's share on each node",
    ),
    IntendedDifference(
        (COMMAND,),
        (ANY_VARIABLE,),
        _is_rank_variable_of_ray,
        "Ray's daemons get the variables and NPUs of their rank",
    ),
    IntendedDifference(
        (COMMAND,),
        ("--block",),
        lambda d, _: d.old is None and d.script.title == "ray",
        "added to `ray start`, because a service must stay in the foreground",
    ),
    IntendedDifference(
        (COMMAND,),
        ("--host",),
        lambda d, _: d.new == d.address and d.old == ("localhost" if d.new == "127.0.0.1" else ALL_ADDRESSES),
        "a proxy that listens on all addresses listens on that of its node",
    ),
    IntendedDifference(
        (COMMAND,),
        ("--host", "--port", "--max-retries", "--disable-retries", "--disable-circuit-breaker"),
        _follows_from_relay,
        "a proxy behind the relay listens on loopback or on another port, and leaves all retries to the relay",
    ),
    IntendedDifference(
        (COMMAND,),
        ("--waiting-retry-interval", "OPENAI_API_KEY"),
        lambda d, _: d.old is None and (d.name == "OPENAI_API_KEY" or "layerwise" not in d.script.title),
        "added, so that the sample proxy uses a restarted rank within a second, and has the key of its servers",
    ),
    IntendedDifference(
        (COMMAND,), ("argument 1",), _is_beside_cluster_file, "a proxy's relative path begins at the cluster file"
    ),
    IntendedDifference(
        (COMMAND,),
        ("--enable-igw",),
        _is_added,
        "vllm-router gets its servers through its API, not as flags, and needs this for several roles or models",
    ),
    IntendedDifference(
        (ETCD,),
        ("--*-urls",),
        _keeps_ports,
        "the same ports, but only on the node's address, or on loopback for a single node. With TLS on several nodes",
    ),
    IntendedDifference(
        (ETCD,),
        ("--name", "--initial-cluster-token", "--initial-cluster-state", "--logger", "--log-outputs"),
        _is_changed,
        "yrnode names the members, and reads their log",
    ),
    IntendedDifference(
        (ETCD,),
        (
            *("--data-dir", "--auto-compaction-*", "--quota-backend-bytes", "--host-whitelist", "--cors"),
            *("--*-file", "--*client-cert-auth"),
        ),
        _is_added,
        "added: a directory in `state_dir`, limits of its size, and protection",
    ),
    IntendedDifference(
        (ETCD, WORKER), ("--initial-cluster", "--etcd_address"), _keeps_members, "all members of etcd"
    ),
    IntendedDifference((WORKER,), coordinator.FLAGS, _is_changed, coordinator.REPLACED),
    IntendedDifference(
        (WORKER,),
        ("--etcd_address",),
        lambda d, _: d.new is None and "--coordinator_address" in d.rendered.settings,
        "omitted for datasystem 0.10, whose workers meet at the coordinators",
    ),
    IntendedDifference(
        (WORKER,),
        (
            "-d",
            "--*_check_path",
            "--log_dir",
            "--rocksdb_store_dir",
            "--unix_domain_socket_dir",
            "--monitor_config_file",
        ),
        _is_changed,
        "its files are in `state_dir` and `run_dir`",
    ),
    IntendedDifference(
        (WORKER,),
        (
            *("-t", "--shared_memory_size_mb", "--node_*timeout_s", "--max_log_*", "--arena_per_tenant"),
            *("--enable_etcd_auth", "--etcd_ca", "--etcd_cert", "--etcd_key", "--etcd_target_name_override"),
        ),
        _is_added,
        "added: the defaults of `datasystem`, a limit of its log, and etcd's certificates",
    ),
    IntendedDifference(
        (ETCD, WORKER),
        (ANY_VARIABLE,),
        _is_not_its_variable,
        "they get no sourced scripts, and no variables that are set for the script itself or for vLLM",
    ),
)
