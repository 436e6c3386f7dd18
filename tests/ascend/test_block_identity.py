"""The identity of blocks comes from the configuration that the real vLLM has built, however it was set."""

import json
import subprocess

import pytest

from tests.support.ascend import PROBE_SETTINGS, build_env, render
from tests.support.cluster_file import STORE, ClusterFile
from tests.support.waiting import scale
from yrnode.programs.vllm.spec.cache_breaker import build_plugin_files
from yrnode.programs.vllm.spec.rank_packages import write_package_files

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
MTP = {"method": "deepseek_mtp", "num_speculative_tokens": 1}
MORE_DRAFTS = {"speculative-config": MTP | {"num_speculative_tokens": 3}}
STAGE = {"kv_connector": {"ascend_store": {"extra": {"consumer_is_to_put": True}}, "mooncake": {}}}
TUNED = {
    "max-model-len": 8192,
    "max-num-seqs": 8,
    "max-num-batched-tokens": 512,
    "gpu-memory-utilization": 0.8,
    "dtype": "bfloat16",
    "block-size": 128,
    "enforce-eager": True,
    "no-async-scheduling": True,
    "no-enable-prefix-caching": True,
    "served-model-name": "other",
    "seed": 7,
    "enable-expert-parallel": True,
    "trust-remote-code": True,
    "additional-config": {"enable_cpu_binding": False},
}
EQUAL = {
    "replica": {},
    "tuned": {"args": TUNED, "env": {"VLLM_ASCEND_ENABLE_MLAPO": "0"}},
    "prefill": STAGE | {"role": "producer", "peer": "decode", "tensor_parallel": 4},
    "decode": STAGE | {"role": "consumer", "peer": "prefill", "args": MORE_DRAFTS},
}
HIDDEN = {
    "rope": (["--hf-overrides", '{"rope_theta": 5}'], {}),
    "algorithm": (["--prefix-caching-hash-a", "sha256_cbor"], {}),
    "state": (["--mamba-cache-dtype", "float32"], {}),
    "variable": ([], {"VLLM_ASCEND_OF_A_LATER_RELEASE": "1"}),
}
"""The flags and variables that a wrapper of `vllm` adds."""
LOAD_SUBDIRECTORY = """
from vllm.config import LoadConfig
from vllm.plugins import load_general_plugins
load_general_plugins()
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
from yrnode_cache.loaded_weights import read_loaded_directories
for subfolder in (None, "encoder"):
    DefaultModelLoader(LoadConfig())._prepare_weights("model", subfolder, None, True, None)
print([path.name for path, _ in read_loaded_directories(".")])
"""
HASH_ADAPTER = """
from pathlib import Path
from types import SimpleNamespace
from vllm.config import LoRAConfig
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils as hashes
from vllm.v1.request import Request
from yrnode_cache.adapter_keys import AdapterKeys
executor = SimpleNamespace(add_lora=lambda adapter: True)
AdapterKeys(LoRAConfig()).attach(executor, hashes)
hashes.init_none_hash(sha256)
adapter = LoRARequest("sql", 1, "adapter")
found = []
for weights in "112":
    Path("adapter/model.safetensors").write_text(weights)
    executor.add_lora(adapter)
    hasher = hashes.get_request_block_hasher(4, sha256)
    request = Request("r", [1] * 5, SamplingParams(), None, lora_request=adapter, block_hasher=hasher)
    found += request.block_hashes
print([each == found[0] for each in found])
"""


def create_file():
    keys = {**EQUAL, **{name: {} for name in HIDDEN}}
    nodes = {f"on-{name}": {"address": f"10.0.0.{at + 1}"} for at, name in enumerate(keys)}
    groups = {}
    for name, own in keys.items():
        args = {"speculative-config": MTP, **own.get("args", {})}
        groups[name] = {"ranks": {f"on-{name}": 1}, "model": "/model", "kv_connector": STORE, **own, "args": args}
    return ClusterFile(cluster="c", nodes=nodes, groups=groups)


def test_only_settings_that_change_the_blocks_separate_ranks(lab, tmp_path):
    (tmp_path / "cluster.yaml").write_text(str(create_file()))
    path = render(tmp_path / "cluster.yaml", tmp_path)
    nodes = json.loads(path.read_text())
    ranks = {each["name"]: each for node in nodes for each in node["components"]}
    for name, (flags, variables) in HIDDEN.items():
        ranks[f"rank/{name}/0"]["argv"] += flags
        ranks[f"rank/{name}/0"]["env"] |= variables
    path.write_text(json.dumps(nodes))
    results = {result["rank"].split("/")[1]: result for result in lab.probe([path])}
    assert {name: result["error"] for name, result in results.items()} == dict.fromkeys((*EQUAL, *HIDDEN))
    reference = results["replica"]["blocks"]
    for name in EQUAL:
        assert results[name]["blocks"] == reference, name
    for name in HIDDEN:
        assert results[name]["blocks"] != reference, name


def run_with_plugin(lab, directory, code, files):
    """Return the last line of the output."""
    write_package_files(directory, files | build_plugin_files(vars(PROBE_SETTINGS)))
    words = [lab.python, "-c", code]
    output = subprocess.check_output(words, cwd=directory, env=build_env(), text=True, timeout=scale(180))
    return output.splitlines()[-1]


def test_the_loader_reports_the_subdirectories_that_it_reads(lab, tmp_path):
    files = {f"model/{folder}/model.safetensors": "1" for folder in (".", "encoder", "checkpoint-7")}
    assert run_with_plugin(lab, tmp_path, LOAD_SUBDIRECTORY, files) == "['encoder']"


def test_another_adapter_under_the_same_name_gets_other_hashes(lab, tmp_path):
    assert (
        run_with_plugin(lab, tmp_path, HASH_ADAPTER, {"adapter/adapter_config.json": "{}"}) == "[True, True, False]"
    )
