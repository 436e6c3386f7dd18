"""vLLM's checks of the host. The slow ones are imported when they run."""

from __future__ import annotations

from yrnode.config.layout import list_node_servers
from yrnode.programs.base.preflight import directories, network
from yrnode.programs.base.preflight.finding import Checks, Executable, Finding, PreflightContext, Stage
from yrnode.programs.base.preflight.parallel import QUICK_TIMEOUT_S, run_concurrently
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.preflight import (
    ascend_versions,
    compiled_files,
    config_files,
    fault_tolerance,
    hash_seed,
    model_files,
    npu_copy,
    npus,
    rank_devices,
    rank_memory,
    rank_network,
    rank_servers,
    transfer_ports,
    unknown_connectors,
)


def list_executables(host: Host) -> list[Executable]:
    has_ranks = bool(list_node_servers(host.cluster, host.node))
    return [Executable("bin.vllm", host.cluster.bin.vllm, host.engine_env)] if has_ranks else []


def list_checks(stage: Stage) -> Checks:
    match stage:
        case Stage.START:
            return {directories.NAME: rank_servers.check_socket_dirs, "models": _check_model_access}
        case Stage.QUICK:
            return {
                rank_memory.SHM: rank_memory.check_queue_memory,
                rank_memory.STANDBY: rank_memory.check_standbys,
                transfer_ports.HCCL: transfer_ports.check_hccl_ports,
                transfer_ports.MOONCAKE: transfer_ports.check_mooncake_ports,
                rank_devices.NAME: rank_devices.check_rank_devices,
                config_files.NAME: config_files.check_config_files,
                rank_servers.ADDRESS: rank_servers.check_listen_addresses,
                rank_servers.METRICS: rank_servers.check_metrics,
                "network": rank_network.check_network_variables,
                network.TIMEOUT: rank_network.check_stall_timeout,
                unknown_connectors.NAME: unknown_connectors.check_connectors,
                "hash seed": hash_seed.check_hash_seed,
                "copying": npu_copy.check_npu_copy,
                "models": model_files.check_model_files,
                "CANN and driver": ascend_versions.check_ascend_versions,
                ascend_versions.CANN_ENVIRONMENT: ascend_versions.check_cann_environment,
            }
        case Stage.LAUNCH:
            from yrnode.programs.vllm.preflight import yuanrong_backend

            return {"vllm-ascend": yuanrong_backend.check_backend_before_start}
        case Stage.REVISION:
            return {"NPUs": npus.check_npus}
        case Stage.FULL:
            return {
                "NPU links": npus.check_npu_links,
                compiled_files.NAME: compiled_files.check_compiled_files,
                fault_tolerance.NAME: fault_tolerance.check_fault_tolerance,
            }
        case Stage.QUERY:
            from yrnode.programs.vllm.preflight import python_packages, yuanrong_backend

            return {
                "packages": python_packages.check_python_packages,
                yuanrong_backend.ASCEND: yuanrong_backend.check_yuanrong_backend,
            }


def _check_model_access(context: PreflightContext) -> list[Finding]:
    """The daemon must start and adopt its components even if the mount of a model does not answer."""
    return run_concurrently([("models", model_files.check_model_access)], context, QUICK_TIMEOUT_S)


def collect_facts(context: PreflightContext) -> dict[str, str]:
    from yrnode.programs.vllm.preflight import facts

    return facts.collect_facts(context)
