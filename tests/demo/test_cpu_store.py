"""The connector for CPUs behind the cache plug-in, in a process with stand-ins for vLLM and the datasystem."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import yrnode.demo
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.stores import CPU_STORE_MODULE
from yrnode.programs.vllm.spec.cache_breaker import build_plugin_files, read_state_files
from yrnode.programs.vllm.spec.rank_packages import write_package_files

MODULES = {
    "vllm/distributed/kv_transfer/kv_connector/v1/base.py": """
class KVConnectorMetadata: pass
class KVConnectorBase_V1:
    def __init__(self, vllm_config, role, kv_cache_config):
        self._kv_cache_config = kv_cache_config
    def bind_connector_metadata(self, metadata):
        self._get_connector_metadata = lambda: metadata
""",
    "yr/datasystem.py": """
values = {}
class WriteMode:
    NONE_L2_CACHE_EVICT = 0
class KVClient:
    def __init__(self, *args, req_timeout_ms): pass
    def init(self): pass
    def set(self, key, value, mode): values[key] = value
    def get(self, keys): return [values.get(key) for key in keys]
    def exist(self, keys): return [key in values for key in keys]
HeteroClient = KVClient
""",
}
ENGINE = """
import ctypes, json, sys
from types import SimpleNamespace as Of
import yrnode_cache.plugin
yrnode_cache.plugin.register()
from yrnode_cpu_store import CpuStoreConnector
from yr.datasystem import values

options = json.loads(sys.argv[1])
parallel = Of(nnodes_within_dp=1, distributed_executor_backend="uni", data_parallel_index=0, rank=0, world_size=1)
config = Of(
    parallel_config=parallel, kv_transfer_config=Of(kv_connector_extra_config={"backend": "yuanrong"}),
    device_config=Of(device_type=options.get("device", "cpu")), model_config=Of(model="m", dtype="float32"),
    cache_config=Of(block_size=4, cache_dtype="auto"),
)
cache = Of(kv_cache_groups=[0], num_blocks=8)
scheduler, worker = (CpuStoreConnector(config, Of(name=role), cache) for role in ("SCHEDULER", "WORKER"))
layers = {"a": ctypes.create_string_buffer(b"abcd....", 8), "b": ctypes.create_string_buffer(b"ABCD....", 8)}

def list_blocks(layer):
    addresses = range(ctypes.addressof(layer), ctypes.addressof(layer) + 8)
    return [Of(data_ptr=address.__int__, nbytes=1, is_contiguous=lambda: True) for address in addresses]

worker.register_kv_caches({name: list_blocks(layer) for name, layer in layers.items()})

def compute(name, block_ids, prompt_tokens, chunk, after_lookup=lambda: None):
    request = Of(request_id=name, num_prompt_tokens=prompt_tokens, block_hashes=[b"0", b"1", b"2", b"3"])
    scheduler._kv_cache_manager = Of(get_block_ids=lambda _: (block_ids,))
    hits, _ = scheduler.get_num_new_matched_tokens(request, 0)
    scheduler.update_state_after_alloc(request, None, hits)
    after_lookup()
    failed = set()
    for request.num_computed_tokens in range(hits, prompt_tokens, chunk):
        metadata = scheduler.build_connector_meta(Of(num_scheduled_tokens={name: chunk}))
        metadata.yrnode_steps = (1, 0)
        worker.bind_connector_metadata(metadata)
        worker.start_load_kv(None)
        try:
            if name == options.get("raises_in"):
                raise MemoryError
        except MemoryError:
            worker.wait_for_save()
        else:
            worker.wait_for_save()
        failed |= worker.get_block_ids_with_load_errors()
    return hits, sorted(failed)

compute("first", [0, 1, 2, 3], options["first"], 3)
evict = lambda: options.get("evicts") and values.popitem()
hits, failed = compute("second", [7, 6, 5, 4], options["second"], 100, evict)
print(json.dumps([hits, failed, len(values), *(layer.raw.decode() for layer in layers.values())]))
"""


@pytest.fixture
def run_engine(tmp_path):
    def run(**options):
        settings = {"enabled": True, "lookup_timeout_s": 60, "copy_timeout_s": 60, "batch_bytes": 100}
        store = Path(yrnode.demo.__path__[0], "cpu_store.py").read_text()
        files = build_plugin_files({**settings, "directory": str(tmp_path)})
        write_package_files(tmp_path, {**MODULES, **files, f"{CPU_STORE_MODULE}.py": store})
        argv = [sys.executable, "-S", "-c", ENGINE, json.dumps(options)]
        env = {"DS_WORKER_ADDR": "127.0.0.1:1"}
        return subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, timeout=scale(60), check=False)

    return run


@pytest.mark.parametrize(
    ("options", "hits", "failed", "stored", "layer"),
    [
        ({"first": 13, "second": 13}, 12, [], 3, "abcd.cba"),
        ({"first": 11, "second": 13}, 8, [], 3, "abcd..ba"),
        # The block of the last token is computed, although the cache has it.
        ({"first": 12, "second": 12}, 8, [], 3, "abcd..ba"),
        ({"first": 3, "second": 3}, 0, [], 0, "abcd...."),
        # Nothing that is computed on top of a failed load is saved.
        ({"first": 9, "second": 16, "evicts": True}, 8, [6, 7], 1, "abcd...a"),
        # Nor is a block whose forward pass has raised.
        ({"first": 9, "second": 16, "raises_in": "second"}, 8, [], 2, "abcd..ba"),
    ],
)
def test_whole_blocks_are_saved_and_loaded(run_engine, tmp_path, options, hits, failed, stored, layer):
    done = run_engine(**options)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [hits, failed, stored, layer, layer.upper()]
    report = read_state_files(tmp_path)
    assert (report.calls["load"].succeeded, report.calls["load"].missed) == (bool(hits and not failed), bool(failed))
    assert (report.defect, report.is_open) == ("", False)


def test_it_does_not_run_on_an_npu(run_engine):
    assert b"CpuStoreConnector is only for vLLM on a CPU" in run_engine(device="npu").stderr


def test_the_plugin_of_a_rank_does_not_contain_it():
    assert [name for name, text in build_plugin_files({}).items() if "class CpuStoreConnector" in text] == []
