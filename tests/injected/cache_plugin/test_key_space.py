"""Which ranks get the same first hash, in processes with a small stand-in for vLLM's engine."""

import itertools
import json
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.programs.conftest import CALLER, by_name
from tests.support.cluster_file import STORE, ClusterFile
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.key_space import ENGINE_MODULE, EXECUTOR_MODULE, HASH_MODULE
from yrnode.injected.cache_plugin.settings import SETTINGS_FILE
from yrnode.programs.base.spec.environment import PASSED_NAMES_VARIABLE
from yrnode.programs.vllm.spec.cache_breaker import has_own_keys, prepare_cache_plugin
from yrnode.programs.vllm.spec.rank_packages import write_package_files

MODULES = {
    EXECUTOR_MODULE: """
class Executor:
    def __init__(self, vllm_config):
        exec(vllm_config.loading)
""",
    HASH_MODULE: """
def init_none_hash(hash_fn):
    global NONE_HASH
    NONE_HASH = hash_fn("seed")
""",
    ENGINE_MODULE: f"""
from {HASH_MODULE} import init_none_hash
def start(executor_class, config):
    executor_class(config)
    init_none_hash(repr)
""",
}
ENGINE = f"""
import importlib.metadata, sys
from types import SimpleNamespace as Of
import {ENGINE_MODULE} as core, {HASH_MODULE} as hashes
for entry in importlib.metadata.entry_points(group="vllm.general_plugins"):
    entry.load()()
from {EXECUTOR_MODULE} import Executor
hf = Of()
model = Of(model="model", hf_config_path=None, hf_config=hf, hf_text_config=hf, hf_overrides={{}}, dtype="bfloat16")
model.quantization, model.max_model_len = None, 4096
config = Of(model_config=model, cache_config=Of(cache_dtype="auto"), additional_config={{}}, speculative_config=None)
model.use_mla, model.is_hybrid, config.parallel_config = True, False, Of(tensor_parallel_size=1)
config.loading = ""
exec(sys.argv[1])
core.start(Executor, config)
print(hashes.NONE_HASH)
"""
VLLM_OWN_HASH = "'seed'"
GROUP = {"model": "/models/sft/final", "kv_connector": STORE}
FILE = ClusterFile(
    cluster="c",
    nodes={"n0": {"address": "10.0.0.1"}, "n1": {"address": "10.0.0.2"}},
    groups={"a": {"ranks": {"n0": 1}, **GROUP}, "b": {"ranks": {"n1": 1}, **GROUP}},
)
WRITES = {"ascend_store": {"extra": {"consumer_is_to_put": True}}, "mooncake": {}}
STAGES = {
    "groups.a.role": "producer",
    "groups.a.kv_connector.mooncake": {},
    "groups.b.role": "consumer",
    "groups.b.kv_connector": WRITES,
    "groups.b.tensor_parallel": 4,
    "groups.a.args.speculative-config": {"method": "mtp", "num_speculative_tokens": 1},
    "groups.a.args.additional-config": {"enable_dsa_cp": True},
    "groups.b.args.speculative-config": {"method": "mtp", "num_speculative_tokens": 3},
    "groups.a.peer": "b",
    "groups.b.peer": "a",
}


MORE_WORKERS = "config.parallel_config.tensor_parallel_size = 4"
PIPELINE = {"groups.a.args.pipeline-parallel-size": 2}


def write_file(path, text="other"):
    return f"open({path!r}, 'w').write({text!r})"


@pytest.fixture
def start_engine(create_host, tmp_path):
    """Return the first hash, and whether the daemon misses the rank's own keys. Each start has new files."""
    numbers = itertools.count()

    def start(code="", changes=None):
        directory = tmp_path / str(next(numbers))
        spec = by_name(create_host(str(FILE.changed(changes or {})), "n0"))["rank/a/0"]
        settings = {**spec.cache_plugin, "directory": str(directory)}
        spec = replace(spec, working_dir=directory, env={"PYTHONPATH": str(directory)}, cache_plugin=settings)
        files = {name.replace(".", "/") + ".py": text for name, text in MODULES.items()}
        weights = {f"{name}/model.safetensors": "1" for name in ("model", "draft", "adapter")}
        write_package_files(directory, files | weights)
        words = [sys.executable, "-S", "-c", ENGINE, code]
        output = subprocess.check_output(words, env=prepare_cache_plugin(spec), cwd=directory, timeout=scale(60))
        return output.decode().strip(), not has_own_keys(spec)

    return start


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        ("", {"datasystem.breaker.enabled": False}),
        ("model.max_model_len = 8192", {"groups.a.args.max-model-len": 8192}),
        ("config.additional_config = {'enable_kv_nz': False, 'enable_cpu_binding': True}", {}),
        ("config.speculative_config = Of(draft_model_config=model)", {}),
        (MORE_WORKERS, {}),
        (f"config.speculative_config = Of(draft_model_config=model)\n{MORE_WORKERS}", {}),
        ("config.loading = 'vllm_config.model_config.dtype = None'", {}),
    ],
)
def test_equal_engines_share_their_keys(start_engine, code, changes):
    first_hash, is_missed = start_engine()
    assert (first_hash != VLLM_OWN_HASH, is_missed) == (True, False)
    assert start_engine(code, changes) == (first_hash, False)


DRAFT = "config.speculative_config = Of(draft_model_config=Of(model='draft', use_mla=False))"
LONG_ROPE = "hf.rope_parameters = {'rope_type': 'longrope'}"


@pytest.mark.parametrize(
    ("common", "cause", "changes"),
    [
        ("", write_file("model/model.safetensors"), {}),
        ("", write_file("model/config.json"), {}),
        ("model.hf_config_path = 'draft'", write_file("draft/config.json"), {}),
        (DRAFT, write_file("draft/model.safetensors"), {}),
        ("", write_file("adapter/model.safetensors"), {"groups.a.args.lora-modules": ["sql=adapter"]}),
        ("", "model.hf_overrides = {'rope_theta': 1}", {}),
        ("", "model.dtype = 'float16'", {}),
        ("", "model.quantization = 'ascend'", {}),
        ("", "config.cache_config.cache_dtype = 'int8'", {}),
        ("", "config.additional_config = {'enable_kv_nz': True}", {}),
        ("model.model = 'org/name'", "hf._commit_hash = 'abc'", {}),
        ("model.use_mla = False", MORE_WORKERS, {}),
        ("model.is_hybrid = True", MORE_WORKERS, {}),
        (DRAFT, MORE_WORKERS, {}),
        (LONG_ROPE, "model.max_model_len = 8192", {}),
        ("", "importlib.metadata.version = lambda name: '0.99'", {}),
    ],
)
def test_what_only_the_engine_sees_separates_its_keys(start_engine, common, cause, changes):
    assert start_engine(common, changes)[0] != start_engine(f"{common}\n{cause}", changes)[0]


def test_the_settings_of_the_cluster_file_separate_the_keys(start_engine):
    assert start_engine()[0] != start_engine(changes={"groups.a.model": "/models/dpo/final"})[0]


@pytest.mark.parametrize("has_workers", [True, False])
def test_the_file_of_vllm_counts_as_it_is_at_the_start(create_host, tmp_path, has_workers):
    path = tmp_path / "vllm.yaml"
    store = {"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": {"backend": "yuanrong"}}
    path.write_text(json.dumps({"kv-transfer-config": store}))
    changes = {f"groups.{name}.kv_connector": {} for name in "ab"} | {"groups.a.args.config": str(path)}
    file = FILE.changed(changes if has_workers else changes | {"datasystem": False})
    spec = replace(by_name(create_host(str(file), "n0"))["rank/a/0"], working_dir=tmp_path)

    def read_digests(flags):
        path.write_text(json.dumps({"kv-transfer-config": store, **flags}))
        prepare_cache_plugin(spec)
        settings = json.loads(next(tmp_path.rglob(SETTINGS_FILE)).read_text())
        return settings["block_digest"], settings["file_digest"]

    assert all(read_digests({}))
    assert read_digests({}) == read_digests({"max-num-seqs": 8}) != read_digests({"mamba-cache-dtype": "float32"})


def test_an_engine_whose_weights_change_while_it_loads_them_shares_with_none(start_engine):
    change = write_file("model/model.safetensors")
    codes = ("", change, f"config.loading = {change!r}", f"config.loading = {change!r}")
    assert len({start_engine(code)[0] for code in codes}) == len(codes)


@pytest.mark.parametrize("failing_reads", [[True, False], [False, True], [True, True]])
def test_an_engine_that_cannot_sample_its_weights_shares_with_none(start_engine, failing_reads):
    code = f"""
plugin = next(module for name, module in sys.modules.items() if name.endswith(".key_space"))
def hash_model(path, real=plugin.hash_model, fails=iter({failing_reads})):
    if next(fails):
        raise OSError("stale file handle")
    return real(path)
plugin.hash_model = hash_model
"""
    assert len({VLLM_OWN_HASH, *(start_engine(each)[0] for each in ("", code, code))}) == 4


@pytest.mark.parametrize(
    "code",
    ["del model.dtype", "core.start = lambda e, c: (e(c), hashes.init_none_hash(repr))\ndel core.init_none_hash"],
)
def test_an_unknown_vllm_starts_with_its_own_keys_and_the_daemon_sees_that(start_engine, code):
    assert start_engine(code) == (VLLM_OWN_HASH, True)


@pytest.fixture
def list_digests(create_host):
    def find(changes, caller_of_b=None):
        text = str(FILE.changed(changes))
        hosts = (create_host(text, "n0"), create_host(text, "n1", CALLER | (caller_of_b or {})))
        ranks = (spec for host in hosts for spec in by_name(host).values() if spec.kind == "rank")
        return [rank.cache_plugin["block_digest"] for rank in ranks]

    return find


@pytest.mark.parametrize(
    ("changes", "are_equal"),
    [
        ({}, True),
        ({"groups.b.args": {"max-num-seqs": 8, "served-model-name": "x", "dtype": "auto"}}, True),
        ({"groups.b.model": "/models/sft/final/"}, True),
        ({"groups.b.kv_connector.ascend_store.extra.load_async": True}, True),
        ({"groups.b.model": "/models/dpo/final"}, False),
        ({"groups.b.args.hf-overrides": {"rope_theta": 1}}, False),
        ({"groups.b.args.flag-of-a-later-release": 1}, False),
        ({"groups.b.tensor_parallel": 2}, False),
        ({"groups.b.env.VLLM_MLA_DISABLE": "1"}, False),
        ({"groups.b.nodes.n1.args.kv-cache-dtype": "int8"}, False),
        ({"groups.b.args": {"dtype": "bfloat16", "model-loader-extra-config": {"num_threads": 16}}}, True),
        (STAGES, True),
        (STAGES | {"groups.b.args.attention-config": {"indexer_kv_dtype": "int8"}}, False),
        (STAGES | {"groups.b.args.decode-context-parallel-size": 2}, False),
        (STAGES | {"groups.b.env.VLLM_MLA_DISABLE": "1"}, False),
        (STAGES | PIPELINE, False),
        (STAGES | PIPELINE | {"groups.b.kv_connector.ascend_store.extra.prefill_pp_size": 2}, True),
        (STAGES | {"groups.b.args.kv-cache-dtype": "int8"}, False),
        (STAGES | {"groups.a.args.hf-overrides": {"rope_theta": 1}}, False),
        (STAGES | {"groups.b.model": "/models/dpo/final"}, False),
    ],
)
def test_which_ranks_have_the_same_settings(list_digests, changes, are_equal):
    first, second = list_digests(changes)
    assert first
    assert (first == second) is are_equal


def test_the_ranks_of_one_group_may_differ(list_digests):
    changes = {"groups.a.ranks.n1": 1, "groups.b.port": 7300, "groups.b.devices.n1": [5]}
    first, second, _ = list_digests(changes)
    assert first == second
    first, second, _ = list_digests(changes | {"groups.a.nodes.n1.args.kv-cache-dtype": "int8"})
    assert first != second


@pytest.mark.parametrize(("variable", "are_equal"), [("VLLM_MLA_DISABLE", False), ("VLLM_LOGGING_LEVEL", True)])
def test_the_variables_of_an_image_count(list_digests, variable, are_equal):
    first, second = list_digests({}, {variable: "1", PASSED_NAMES_VARIABLE: variable})
    assert (first == second) is are_equal


def test_a_decode_rank_that_does_not_use_its_store_keeps_the_keys_of_vllm(list_digests):
    assert [bool(each) for each in list_digests(STAGES | {"groups.b.kv_connector": STORE | {"mooncake": {}}})] == [
        True,
        False,
    ]
