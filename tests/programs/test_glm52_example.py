"""The example for GLM-5.2 has the settings of its guide. Comments name where it differs."""

import json

import pytest

from tests.programs.conftest import by_name, flags
from tests.support.pages import ROOT
from yrnode.config.load import load_cluster
from yrnode.config.vllm_arguments import parse_command_line
from yrnode.programs.specs import create_host

EXAMPLE = ROOT / "config" / "glm52-w4a8c8-a2-pd-8node.yaml"
FLAGS = """--host 0.0.0.0 --port 6600 --data-parallel-size 4 --data-parallel-rpc-port 10521 --tensor-parallel-size 8
    --served-model-name glm-5 --seed 1024 --quantization ascend --max-model-len 1024000 --max-num-seqs 8
    --prefill-context-parallel-size 1 --decode-context-parallel-size 8 --cp-kv-cache-interleave-size 128
    --enable-expert-parallel --enable-prefix-caching --async-scheduling --trust-remote-code --enable-auto-tool-choice
    --tool-call-parser glm47 --reasoning-parser glm45 --safetensors-load-strategy prefetch
    --speculative-config.method deepseek_mtp --speculative-config.enforce_eager true --profiler-config.profiler torch
    --profiler-config.torch_profiler_dir profiles --profiler-config.torch_profiler_with_stack false"""
ADDED_FLAGS = "--shutdown-timeout 10 --enable-server-load-tracking --enable-mfu-metrics"
GROUP_FLAGS = {
    "prefill": """--data-parallel-address 10.0.0.1 --max-num-batched-tokens 8192 --gpu-memory-utilization 0.9
        --speculative-config.num_speculative_tokens 1 --enable-chunked-prefill --enforce-eager""",
    "decode": """--data-parallel-address 10.0.0.5 --max-num-batched-tokens 128 --gpu-memory-utilization 0.95
        --speculative-config.num_speculative_tokens 3 --compilation-config.cudagraph_mode FULL_DECODE_ONLY""",
}
# The guide has 298 in the place of 288.
CAPTURE_SIZES = [4, *range(8, 64, 8), *range(64, 385, 32)]
# The guide also names the libraries of another Python, and a file that only Mooncake's store reads.
VARIABLES = """VLLM_RPC_TIMEOUT=3600000 VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS=30000 HCCL_EXEC_TIMEOUT=204
    HCCL_CONNECT_TIMEOUT=120 HCCL_OP_EXPANSION_MODE=AIV OMP_PROC_BIND=false OMP_NUM_THREADS=10 PYTHONHASHSEED=0
    PYTORCH_NPU_ALLOC_CONF=expandable_segments:True HCCL_INTRA_ROCE_ENABLE=1 TASK_QUEUE_ENABLE=1 VLLM_USE_V1=1
    VLLM_ASCEND_ENABLE_MLAPO=1 LD_LIBRARY_PATH=/usr/local/lib:/image ASCEND_RT_VISIBLE_DEVICES=0,1,2,3,4,5,6,7"""
GROUP_VARIABLES = {
    "prefill": "HCCL_BUFFSIZE=256 ASCEND_AGGREGATE_ENABLE=1 ASCEND_TRANSPORT_PRINT=1 VLLM_ASCEND_ENABLE_FLASHCOMM1=1",
    "decode": "HCCL_BUFFSIZE=2560 ACL_OP_INIT_MODE=1",
}
# As datasystem 0.10 names them. It lacks the guide's rpc_thread_num and enable_worker_worker_batch_get.
WORKER_FLAGS = """--interleave 0-7 --shared_memory_size_mb 409600 --enable_huge_tlb true --arena_per_tenant 1
    --node_timeout_s 300 --node_dead_timeout_s 600 --ascend_device_ids 0,1,2,3,4,5,6,7 --enable_fallocate false
    --shared_memory_populate true --oc_thread_num 64
    --sc_regular_socket_num 0 --sc_stream_socket_num 0"""


def build_transfer_config(is_prefill, rank):
    def build(name, extra, **keys):
        role = "kv_producer" if is_prefill else "kv_consumer"
        return {"kv_connector": name, "kv_role": role, "kv_connector_extra_config": extra, **keys}

    size = {"dp_size": 4, "tp_size": 8}
    # yrnode writes out the default of use_ascend_direct, and numbers lookup_rpc_port.
    mooncake = {"prefill": size, "decode": size, "use_ascend_direct": False}
    store = {"backend": "yuanrong", "lookup_rpc_port": str(rank)} | ({} if is_prefill else {"load_async": True})
    port = "30000" if is_prefill else "30100"
    parts = [build("MooncakeConnectorV1", mooncake, kv_port=port), build("AscendStoreConnector", store)]
    # The guide has recompute, which can give wrong responses.
    return build("MultiConnector", {"connectors": parts}, kv_load_failure_policy="fail")


def build_flags(group, rank):
    is_prefill = group == "prefill"
    expected = parse_command_line(f"{FLAGS} {ADDED_FLAGS} {GROUP_FLAGS[group]} --data-parallel-rank {rank}".split())
    expected["kv-transfer-config"] = build_transfer_config(is_prefill, rank)
    expected["additional-config"] = {
        **dict.fromkeys(("enable_flashcomm1", "enable_dsa_cp"), is_prefill),
        **dict.fromkeys(("fuse_muls_add", "multistream_overlap_shared_expert", "enable_cpu_binding"), True),
        **dict.fromkeys(("enable_sparse_sfa_c8", "enable_sparse_li_c8"), True),
        "recompute_scheduler_enable": not is_prefill,
        "enable_mc2_hierarchy_comm": False,
        "ascend_compilation_config": {"enable_npugraph_ex": True, "enable_static_kernel": False},
    }
    if not is_prefill:
        expected["compilation-config"]["cudagraph_capture_sizes"] = CAPTURE_SIZES
    return expected


@pytest.mark.parametrize("rank", range(4))
@pytest.mark.parametrize("group", GROUP_FLAGS)
def test_each_node_has_the_settings_of_the_guide(group, rank):
    host = create_host(load_cluster(EXAMPLE), f"{group[0]}{rank}", {"LD_LIBRARY_PATH": "/image"}, scripts=())
    specs = by_name(host)
    spec = specs[f"rank/{group}/{rank}"]
    assert parse_command_line(spec.argv) == build_flags(group, rank)

    variables = {f"{name}={value}" for name, value in spec.env.items()}
    assert set(VARIABLES.split()) <= variables
    assert variables & set(" ".join(GROUP_VARIABLES.values()).split()) == set(GROUP_VARIABLES[group].split())

    # The guide's other keys have their defaults.
    client = {"enable_remote_h2d": True, "remote_h2d_transport_backend": "P2P_TRANSFER"}
    assert list(map(json.loads, spec.files.values())) == [{"worker_addr": f"{host.address}:18481", **client}]
    assert flags(WORKER_FLAGS.split()).items() <= flags(specs["worker"].argv).items()
