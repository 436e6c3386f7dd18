"""vLLM's checks of the host. The slow ones are imported when they run."""

from __future__ import annotations

from yrnode.config.layout import list_node_servers
from yrnode.programs.base.preflight import directories, network, programs
from yrnode.programs.base.preflight.finding import Checks, Executable, Finding, PreflightContext, Stage
from yrnode.programs.base.preflight.parallel import QUICK_TIMEOUT_S, run_concurrently
from yrnode.programs.base.spec.host import Host
from yrnode.programs.vllm.preflight import (
    api_keys,
    ascend_versions,
    config_files,
    fast_recovery,
    frontend,
    known_faults,
    kv_settings,
    model_files,
    npus,
    pool_files,
    rank_devices,
    rank_memory,
    rank_network,
    rank_servers,
)
from yrnode.programs.vllm.preflight.rank_setup import ASCEND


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
                rank_network.HCCL: rank_network.check_hccl_ports,
                rank_network.MOONCAKE: rank_network.check_mooncake_ports,
                rank_devices.NAME: rank_devices.check_rank_devices,
                api_keys.NAME: api_keys.check_api_keys,
                config_files.NAME: config_files.check_config_files,
                rank_servers.ADDRESS: rank_servers.check_listen_addresses,
                rank_servers.METRICS: rank_servers.check_metrics,
                frontend.NAME: frontend.check_rust_frontend,
                "network": rank_network.check_network_variables,
                network.TIMEOUT: rank_network.check_stall_timeout,
                kv_settings.CLIENT: kv_settings.check_cache_clients,
                pool_files.NAME: pool_files.check_pool_files,
                pool_files.ACCESS: pool_files.check_pool_access,
                "hash seed": kv_settings.check_hash_seed,
                "copying": kv_settings.check_npu_copy,
                "models": model_files.check_model_files,
                "CANN and driver": ascend_versions.check_ascend_versions,
                ascend_versions.CANN_ENVIRONMENT: ascend_versions.check_cann_environment,
            }
        case Stage.LAUNCH:
            from yrnode.programs.vllm.preflight import untested_connectors, yuanrong_backend

            return {
                "vllm-ascend": yuanrong_backend.check_backend_before_start,
                known_faults.NAME: known_faults.check_known_faults,
                untested_connectors.NAME: untested_connectors.check_connectors,
            }
        case Stage.REVISION:
            from yrnode.programs.vllm.preflight import handoff_hook

            return {"NPUs": npus.check_npus, handoff_hook.NAME: handoff_hook.check_handoff_hook}
        case Stage.RESTART:
            return {
                programs.NAME: lambda context: programs.check_programs(list_executables(context.host)),
                "models": model_files.check_model_access,
                "model files": model_files.check_model_files,
            }
        case Stage.FULL:
            return {
                "NPU links": npus.check_npu_links,
                npus.ADDRESSES: npus.check_npu_addresses,
                fast_recovery.COMPILED_FILES: fast_recovery.check_compiled_files,
                fast_recovery.FAULT_TOLERANCE: fast_recovery.check_fault_tolerance,
            }
        case Stage.WATCH:
            return {
                "models": model_files.check_model_files,
                "NPUs": npus.check_npus,
                "NPU links": npus.check_npu_links,
                known_faults.NAME: known_faults.check_known_faults,
                api_keys.NAME: api_keys.check_api_keys,
            }
        case Stage.QUERY:
            from yrnode.programs.vllm.preflight import (
                device_plugin,
                python_packages,
                untested_connectors,
                yuanrong_backend,
            )

            return {
                "packages": python_packages.check_python_packages,
                ASCEND: yuanrong_backend.check_yuanrong_backend,
                device_plugin.NAME: device_plugin.check_device_plugin,
                known_faults.NAME: known_faults.check_known_faults,
                untested_connectors.NAME: untested_connectors.check_connectors,
            }


def _check_model_access(context: PreflightContext) -> list[Finding]:
    """Check that the model can be read.

    The daemon must start and adopt its components even if the mount of a model does not answer.
    """
    return run_concurrently([("models", model_files.check_model_access)], context, QUICK_TIMEOUT_S)


def collect_facts(context: PreflightContext) -> dict[str, str]:
    from yrnode.programs.vllm.preflight import facts

    return facts.collect_facts(context)
