"""Which ranks get the same first hash, in processes with a small stand-in for vLLM's engine."""

import itertools
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.programs.conftest import by_name
from tests.support.cluster_file import STORE, ClusterFile
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.key_space import ENGINE_MODULE, EPOCH_FILE, EXECUTOR_MODULE, HASH_MODULE
from yrnode.injected.cache_plugin.loaded_weights import LOADER_MODULE
from yrnode.programs.vllm.spec.cache_breaker import has_own_keys, prepare_cache_plugin
from yrnode.programs.vllm.spec.rank_packages import write_package_files

MODULES = {
    EXECUTOR_MODULE: """
class Executor:
    def __init__(self, vllm_config):
        exec(vllm_config.loading, vars(__import__("__main__")))
    def add_lora(self, lora_request):
        exec(lora_request.loading)
""",
    LOADER_MODULE: """
import glob
class DefaultModelLoader:
    def _prepare_weights(self, model_name_or_path, subfolder):
        return model_name_or_path, glob.glob(f"{model_name_or_path}/{subfolder}/*.safetensors"), True
""",
    HASH_MODULE: """
def init_none_hash(hash_fn):
    global NONE_HASH
    NONE_HASH = hash_fn("seed")
def _gen_lora_extra_hash_keys(request):
    return [request.lora_request.lora_name] if request.lora_request else []
""",
    ENGINE_MODULE: f"""
from {HASH_MODULE} import init_none_hash
def start(executor_class, config):
    executor = executor_class(config)
    init_none_hash(repr)
    return executor
""",
}
ENGINE = f"""
import dataclasses, importlib.metadata, os, sys
from types import SimpleNamespace as Object
import {ENGINE_MODULE} as core, {HASH_MODULE} as hashes
for entry in importlib.metadata.entry_points(group="vllm.general_plugins"):
    entry.load()()
from {EXECUTOR_MODULE} import Executor
from {LOADER_MODULE} import DefaultModelLoader
def Of(**fields):
    return dataclasses.make_dataclass("Config", fields)(**fields)
hf = Object()
model = Of(model="model", hf_config_path=None, hf_config=hf, hf_text_config=hf, hf_overrides={{}}, max_model_len=4096)
model.use_mla, model.is_hybrid = True, False
store = {{"backend": "mooncake"}}
config = Of(
    model_config=model,
    cache_config=Of(cache_dtype="auto", gpu_memory_utilization=0.9),
    parallel_config=Of(tensor_parallel_size=1, pipeline_parallel_size=1, data_parallel_rank=0),
    scheduler_config=Of(disable_hybrid_kv_cache_manager=None),
    kv_transfer_config=Of(kv_connector="AscendStoreConnector", kv_role="kv_both", kv_connector_extra_config=store),
    additional_config={{}},
    speculative_config=None,
    lora_config=None,
    instance_id=os.getpid(),
)
config.loading = serving = ""
exec(sys.argv[1])
executor = core.start(Executor, config)
print(hashes.NONE_HASH)
exec(serving)
"""
EPOCH = "a/1\n"
VLLM_OWN_HASH = "'seed'"
GROUP = {"model": "/models/sft/final", "kv_connector": STORE}
FILE = ClusterFile(
    cluster="c",
    nodes={"n0": {"address": "10.0.0.1"}, "n1": {"address": "10.0.0.2"}},
    groups={"a": {"ranks": {"n0": 1}, **GROUP}, "b": {"ranks": {"n1": 1}, **GROUP}},
)
MORE_WORKERS = "config.parallel_config.tensor_parallel_size = 4"
PIPELINE = "config.parallel_config.pipeline_parallel_size = 2"
DECODE = "config.kv_transfer_config.kv_role = 'kv_consumer'"
MTP = "config.speculative_config = Of(draft_model_config=model, num_speculative_tokens=1)"
MORE_TOKENS = "config.speculative_config.num_speculative_tokens = 3"
DRAFT = "config.speculative_config = Of(draft_model_config=Of(model='draft', use_mla=False))"
LONG_ROPE = "hf.rope_parameters = {'rope_type': 'longrope'}"
LOADS_ENCODER = "DefaultModelLoader()._prepare_weights('model', 'encoder')"
ENCODER = f"config.loading = {LOADS_ENCODER!r}"
NESTED = """
inner = [{"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": store}, {"kv_connector": "Other"}]
config.kv_transfer_config.kv_connector = "MultiConnector"
config.kv_transfer_config.kv_connector_extra_config = {"connectors": inner}
"""
_BASE_RESULTS = {}


def write_file(path, text="other"):
    return f"open({path!r}, 'w').write({text!r})"


@pytest.fixture(scope="module")
def working_dir(tmp_path_factory):
    """The engines share it, so that only the first one compiles the plug-in and the stand-in for vLLM."""
    directory = tmp_path_factory.mktemp("rank")
    write_package_files(directory, {name.replace(".", "/") + ".py": text for name, text in MODULES.items()})
    return directory


@pytest.fixture
def start_engine(create_host, working_dir, tmp_path):
    """Return the first hash, and whether the daemon misses the rank's own keys. Each start has new weights."""
    numbers = itertools.count()
    rank = by_name(create_host(str(FILE), "n0"))["rank/a/0"]

    def start(code=""):
        directory = tmp_path / str(next(numbers))
        settings = {**rank.cache_plugin, "directory": str(directory)}
        spec = replace(rank, working_dir=working_dir, env={"PYTHONPATH": str(working_dir)}, cache_plugin=settings)
        weights = {f"{name}/model.safetensors": "1" for name in ("model", "model/encoder", "draft", "adapter")}
        write_package_files(directory, weights)
        words = [sys.executable, "-S", "-c", ENGINE, code]
        output = subprocess.check_output(words, env=prepare_cache_plugin(spec), cwd=directory, timeout=scale(60))
        return output.decode().strip(), not has_own_keys(spec)

    return start


@pytest.fixture
def start_base_engine(start_engine):
    """The same for an engine with which several tests compare theirs. A second start must give the same result."""

    def start(code):
        if code not in _BASE_RESULTS:
            result = start_engine(code)
            assert start_engine(code) == result
            _BASE_RESULTS[code] = result
        return _BASE_RESULTS[code]

    return start


def test_a_running_engine_follows_the_epoch_and_a_new_one_begins_with_it(start_engine):
    serving = f"""
import time
first = hashes.NONE_HASH
{write_file(EPOCH_FILE, EPOCH)}
for _ in range({round(scale(600))}):
    if hashes.NONE_HASH == first:
        time.sleep(0.05)
print(hashes.NONE_HASH)
"""
    before, after = start_engine(f"serving = {serving!r}")[0].splitlines()
    assert before != after
    assert start_engine(write_file(EPOCH_FILE, EPOCH))[0] == after
    assert start_engine(write_file(EPOCH_FILE, "\n"))[0] == before
    assert start_engine(write_file(EPOCH_FILE, EPOCH[:2]))[0] == before


def test_an_engine_without_a_store_keeps_the_keys_of_vllm(start_engine):
    for code in ("config.kv_transfer_config = None", "config.kv_transfer_config.kv_connector = 'NixlConnector'"):
        assert start_engine(code) == (VLLM_OWN_HASH, True)


@pytest.mark.parametrize(
    ("common", "difference"),
    [
        ("", ""),
        ("", "model.max_model_len = 8192"),
        ("", "model.model = 'model/'"),
        ("", "config.cache_config.gpu_memory_utilization = 0.5; config.parallel_config.data_parallel_rank = 3"),
        ("", "config.additional_config = {'enable_cpu_binding': True, 'enable_dsa_cp': True}"),
        ("", "os.environ.update(VLLM_LOGGING_LEVEL='DEBUG', VLLM_ASCEND_ENABLE_MLAPO='1')"),
        ("os.environ['VLLM_PLUGINS'] = 'ascend'", "os.environ['VLLM_PLUGINS'] += ',yrnode_cache'"),
        ("", "store.update(load_async=True, lookup_rpc_port='7')"),
        ("", NESTED),
        ("", MORE_WORKERS),
        (MTP, f"{MORE_WORKERS}; {MORE_TOKENS}; {DECODE}"),
        (PIPELINE, f"{DECODE}; store['prefill_pp_size'] = 2; config.parallel_config.pipeline_parallel_size = 1"),
        ("model.hf_overrides = lambda config: config", ""),
        ("", "config.loading = 'model.hf_overrides = None'"),
        ("", "config.lora_config = Of(max_loras=2)"),
        ("", write_file("model/encoder/model.safetensors")),
        (ENCODER, ""),
    ],
)
def test_equal_engines_share_their_keys(start_base_engine, start_engine, common, difference):
    first_hash, is_missed = start_base_engine(common)
    assert (first_hash != VLLM_OWN_HASH, is_missed) == (True, False)
    assert start_engine(f"{common}\n{difference}") == (first_hash, False)


@pytest.mark.parametrize(
    ("common", "cause"),
    [
        ("", write_file("model/model.safetensors")),
        ("", write_file("model/config.json")),
        (ENCODER, write_file("model/encoder/model.safetensors")),
        (ENCODER, write_file("model/encoder/config.json")),
        ("model.hf_config_path = 'draft'", write_file("draft/config.json")),
        (DRAFT, write_file("draft/model.safetensors")),
        ("", "model.model = 'draft'"),
        ("", "model.hf_overrides = {'rope_theta': 1}"),
        ("", "config.cache_config.cache_dtype = 'int8'"),
        ("config.cache_config = Of(of_a_later_release=1)", "config.cache_config.of_a_later_release = 2"),
        ("", "config.additional_config = {'of_a_later_release': True}"),
        (NESTED, "store['of_a_later_release'] = 1"),
        ("", "os.environ['VLLM_MLA_DISABLE'] = '1'"),
        ("", "os.environ['VLLM_ASCEND_OF_A_LATER_RELEASE'] = '1'"),
        ("", "config.scheduler_config.disable_hybrid_kv_cache_manager = True"),
        ("", "config.parallel_config.decode_context_parallel_size = 2"),
        ("", PIPELINE),
        (PIPELINE, "os.environ['VLLM_PP_LAYER_PARTITION'] = '1,3'"),
        ("model.model = 'org/name'", "hf._commit_hash = 'abc'"),
        ("model.use_mla = False", MORE_WORKERS),
        ("model.is_hybrid = True", MORE_WORKERS),
        (f"model.is_hybrid = True; {MTP}", MORE_TOKENS),
        (DRAFT, MORE_WORKERS),
        (LONG_ROPE, "model.max_model_len = 8192"),
        ("", "importlib.metadata.version = lambda name: '0.99'"),
    ],
)
def test_what_changes_the_blocks_separates_the_keys(start_base_engine, start_engine, common, cause):
    assert start_base_engine(common) != start_engine(f"{common}\n{cause}")


def test_each_adapter_has_the_keys_of_the_files_that_were_loaded(start_engine):
    overwrite = write_file("adapter/model.safetensors")
    load = "executor.add_lora(adapter)"

    def list_keys(*steps):
        report = "print(hashes._gen_lora_extra_hash_keys(Object(lora_request=adapter)))"
        code = f"""
config.lora_config = Of(lora_dtype="auto")
adapter = Object(lora_name="sql", lora_int_id=1, lora_path="adapter", loading="")
serving = {"; ".join((*steps, report))!r}
"""
        return start_engine(code)[0]

    original = list_keys(load)
    assert original == list_keys() == list_keys(load, overwrite)
    assert original != list_keys(overwrite, load) == list_keys(load, overwrite, load)
    torn = list_keys(f"adapter.loading = {overwrite!r}", load)
    assert torn not in (original, list_keys(overwrite, load))
    assert list_keys("adapter = None").endswith("\n[]")


@pytest.mark.parametrize("file", ["model/model.safetensors", "model/encoder/model.safetensors"])
def test_an_engine_whose_weights_change_while_it_loads_them_shares_with_none(start_engine, file):
    change = write_file(file)
    meanwhile = f"config.loading = {f'{LOADS_ENCODER}; {change}'!r}"
    codes = (ENCODER, f"{ENCODER}; {change}", meanwhile, meanwhile)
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
    "code", ["del model.use_mla", "config.lora_config = Of(); del hashes._gen_lora_extra_hash_keys"]
)
def test_an_engine_that_cannot_be_identified_shares_with_none(start_engine, code):
    assert len({VLLM_OWN_HASH, *(start_engine(each)[0] for each in ("", code, code))}) == 4


def test_an_unknown_vllm_starts_with_its_own_keys_and_the_daemon_sees_that(start_engine):
    code = "core.start = lambda e, c: (e(c), hashes.init_none_hash(repr))\ndel core.init_none_hash"
    assert start_engine(code) == (VLLM_OWN_HASH, True)
