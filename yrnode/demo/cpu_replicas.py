"""The demo's cluster with a real model: two replicas of vLLM on the CPU, which share the cache, behind the relay."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from yrnode.config.connector_kinds import CPU_STORE
from yrnode.config.kv_connectors import FAILURE_POLICY, KV_TRANSFER_KEY
from yrnode.config.layout import get_server_url, list_group_servers
from yrnode.config.load import load_cluster
from yrnode.demo import host_needs
from yrnode.demo.client import MODEL_NAME
from yrnode.demo.cpu_vllm import TESTED_RELEASE, CpuVllm, find_cpu_vllm
from yrnode.demo.hub_model import download_model
from yrnode.demo.stack import (
    DemoStack,
    describe_missing_datasystem,
    find_own_dscli,
    format_installation,
    parse_extra_flags,
    require_etcd,
)
from yrnode.injected.cache_plugin.bridge import SDK_DISTRIBUTION
from yrnode.injected.cache_plugin.stores import CPU_STORE_MODULE
from yrnode.model.errors import UsageError
from yrnode.model.units import MB, format_size

GROUPS = ("blue", "green")
_MAX_THREADS = 8
"""The most CPU threads of each replica. More do not make so small a model faster."""
_TEMPORARY_BYTES = 512 * MB
"""The space that the demo's directory needs, because etcd and the cache worker allocate their files in advance."""
_ARGS = {
    "served-model-name": MODEL_NAME,
    # With 16 bits, the text would depend on how a prompt is split, and some virtual CPUs fail on bfloat16.
    "dtype": "float32",
    "enforce-eager": True,
    "max-model-len": "auto",
    "max-num-seqs": 8,
    "max-num-batched-tokens": 2048,
    "kv-cache-memory-bytes": host_needs.KV_CACHE_BYTES,
    "enable-prompt-tokens-details": True,
}
_FIXED_FLAGS = (
    *("served-model-name", "api-key", "host", "port", "uds"),
    *("tensor-parallel-size", "pipeline-parallel-size", "data-parallel-size", KV_TRANSFER_KEY),
)
_ENV = {
    # These two save a compilation and a process.
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    # Otherwise both replicas would bind their threads to the same cores.
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    # Python then keeps its bytecode beside vLLM, and not in the demo's directory. That halves the next start.
    "PYTHONPYCACHEPREFIX": "",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
}


def create_model_stack(name: str, extra: Sequence[str] = ()) -> DemoStack:
    """Check this machine, download the model with this name, and return a stack that is not started yet.

    `extra`: further flags for vLLM.
    """
    flags = parse_replica_flags(extra)
    require_model_host()
    vllm = find_cpu_vllm()
    sdk = _find_sdk(vllm)
    model = download_model(name, vllm)
    stack = DemoStack()
    try:
        packages = stack.dir / "python"
        _write_packages(packages, sdk)
        with stack.edit_file() as data:
            _use_replicas(data, vllm, model, flags, packages)
    except BaseException:
        stack.remove()
        raise
    if vllm.version.partition("+")[0] != TESTED_RELEASE:
        stack.notes.append(f"vLLM {vllm.version} is not tested with this demo; if it fails, use {TESTED_RELEASE}")
    return stack


def parse_replica_flags(words: Sequence[str]) -> dict[str, Any]:
    """Parse the user's flags for vLLM. Raises UsageError for those with which the demo cannot work."""
    flags = parse_extra_flags(words)
    if fixed := next((name for name in flags if name in _FIXED_FLAGS), None):
        raise UsageError(f"--{fixed}: with --hub-model, the demo depends on its own value; remove this flag")
    return flags


def require_model_host(weights_bytes: int = 0) -> None:
    """Raise UsageError if this machine lacks something that does not come with vLLM or the model."""
    host_needs.require_cpu()
    host_needs.require_memory(weights_bytes)
    temporary = Path(tempfile.gettempdir())
    host_needs.require_disk(temporary, _TEMPORARY_BYTES, "the cluster", "set TMPDIR to a directory on another disk")
    require_etcd()
    if not find_own_dscli():
        raise UsageError(f"demo: the replicas need the KV cache, but {describe_missing_datasystem()}")


def list_rank_urls(stack: DemoStack) -> dict[str, str]:
    """Return the URL of each rank, by its name."""
    cluster = load_cluster(stack.config)
    servers = (server for name, group in cluster.groups.items() for server in list_group_servers(name, group))
    return {server.name: get_server_url(cluster, server) for server in servers}


def _find_sdk(vllm: CpuVllm) -> Path | None:
    """Return yrnode's own client of the datasystem if the ranks can import it, or None if they have another one."""
    spec = importlib.util.find_spec("yr")
    own_version = f"{sys.version_info.major}.{sys.version_info.minor}"
    if spec and spec.submodule_search_locations and vllm.python_version == own_version:
        return Path(next(iter(spec.submodule_search_locations)))
    own_sdk = next(
        (each.version for each in importlib.metadata.distributions(name=SDK_DISTRIBUTION)), vllm.sdk_version
    )
    # The worker is that of yrnode's environment, and a client of another release may only time out.
    if vllm.sdk_version and vllm.sdk_version == own_sdk:
        return None
    command = format_installation(SDK_DISTRIBUTION, vllm.python)
    client = (
        f"datasystem {vllm.sdk_version} instead of {own_sdk}" if vllm.sdk_version else "no client of the datasystem"
    )
    problem = f"{vllm.program} has Python {vllm.python_version}, and {client}"
    raise UsageError(f"demo: {problem}; install vLLM with Python {own_version}, or run: {command}")


def _write_packages(directory: Path, sdk: Path | None) -> None:
    """Create the directory from which the ranks import the connector and the datasystem's client."""
    directory.mkdir()
    shutil.copy(Path(__file__).with_name("cpu_store.py"), directory / f"{CPU_STORE_MODULE}.py")
    if sdk is not None:
        (directory / sdk.name).symlink_to(sdk)


def _use_replicas(data: Any, vllm: CpuVllm, model: Path, flags: Mapping[str, Any], packages: Path) -> None:
    """Replace the group of the fake vLLM. The replicas get the ports of its ranks, and the relay the next one."""
    first_port = data["groups"]["serve"]["port"]
    threads = min(max(len(os.sched_getaffinity(0)) // len(GROUPS), 1), _MAX_THREADS)
    data["bin"]["vllm"] = vllm.program
    data["datasystem"]["shared_memory"] = format_size(host_needs.EXTERNAL_CACHE_BYTES)
    data["groups"] = {
        name: {
            "ranks": {"n0": 1},
            "devices": {"n0": [number]},
            "port": first_port + number,
            "model": str(model),
            "args": {**_ARGS, KV_TRANSFER_KEY: _build_connector(), **flags},
            "env": {**_ENV, "OMP_NUM_THREADS": str(threads), "PYTHONPATH": str(packages)},
        }
        for number, name in enumerate(GROUPS)
    }
    data["router"] = {"node": "n0", "port": first_port + len(GROUPS), "kind": "relay", "groups": list(GROUPS)}


def _build_connector() -> dict[str, Any]:
    return {
        "kv_connector": CPU_STORE,
        "kv_connector_module_path": CPU_STORE_MODULE,
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"backend": "yuanrong"},
        FAILURE_POLICY: "fail",
    }
