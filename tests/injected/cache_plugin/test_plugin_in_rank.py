"""Which ranks get the plug-in, and what its copy does in a process with a small stand-in for vllm-ascend."""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.programs.conftest import by_name
from tests.support.cluster_file import STORE, ClusterFile
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.bridge import SDK_MODULE
from yrnode.injected.cache_plugin.copy_progress import PROGRESS_PREFIX
from yrnode.injected.cache_plugin.stores import BACKEND_MODULE, CONNECTOR_MODULE
from yrnode.model.errors import UsageError
from yrnode.programs.rollout_targets import select_revision_settings
from yrnode.programs.vllm.spec.cache_breaker import prepare_cache_plugin, read_breaker_report
from yrnode.programs.vllm.spec.rank_packages import write_package_files

FILE = ClusterFile(
    cluster="c",
    nodes={"n0": {"address": "10.0.0.1"}, "n1": {"address": "10.0.0.2"}},
    groups={
        "cached": {"ranks": {"n0": 1}, "model": "m", "kv_connector": STORE},
        "plain": {"ranks": {"n1": 1}, "model": "m"},
    },
)
MODULES = {
    SDK_MODULE: """
class HeteroClient:
    def __init__(self, req_timeout_ms=0):
        self.timeout_ms = req_timeout_ms
    def exist(self, keys):
        return [True] * len(keys)
    mget_h2d = exist
    def mset_d2h(self, keys, blocks):
        print(*keys)
""",
    BACKEND_MODULE: f"""
class YuanrongBackend:
    def __init__(self):
        from {SDK_MODULE} import HeteroClient
        self.client = HeteroClient()
""",
    CONNECTOR_MODULE: f"""
from types import SimpleNamespace
class AscendStoreConnector:
    def __init__(self, vllm_config, role, kv_cache_config):
        from {BACKEND_MODULE} import YuanrongBackend
        self.client = YuanrongBackend(lazy_init=False).client
    def get_block_ids_with_load_errors(self): pass
    def get_num_new_matched_tokens(self): return 128, False
    def bind_connector_metadata(self, metadata): pass
    def wait_for_save(self):
        self.client.mset_d2h([str(self.computed)], [SimpleNamespace(blob_list=[])])
""",
}
RANK = f"""
import importlib.metadata
from types import SimpleNamespace as Of
for entry in importlib.metadata.entry_points(group="vllm.general_plugins"):
    entry.load()()
from {CONNECTOR_MODULE} import AscendStoreConnector
extra = {{"backend": "yuanrong"}}
parallel = Of(nnodes_within_dp=1, distributed_executor_backend="mp", data_parallel_index=0, rank=0, world_size=1)
config = Of(parallel_config=parallel, kv_transfer_config=Of(kv_connector_extra_config=extra))
connector = AscendStoreConnector(config, Of(name="WORKER"), None)
"""
PRINT_TIMEOUT = "connector.client.batch_is_exist(['key'])\nprint(connector.client.timeout_ms)"
TAKE_STEPS = """
import contextlib
for connector.computed in (1, None, 3):
    with contextlib.suppress(TypeError):
        try:
            connector.computed += 0
        finally:
            connector.wait_for_save()
"""


@pytest.fixture
def run_rank(create_host, tmp_path):
    def run(breaker=None, directory=tmp_path, script=PRINT_TIMEOUT):
        """Return the number that the script prints, and the breaker's report."""
        spec = by_name(create_host(str(FILE.changed({"datasystem.breaker": breaker or {}})), "n0"))["rank/cached/0"]
        settings = {**spec.cache_plugin, "directory": str(directory)}
        spec = replace(spec, working_dir=tmp_path, env={"PYTHONPATH": str(tmp_path)}, cache_plugin=settings)
        files = {name.replace(".", "/") + ".py": text for name, text in MODULES.items()}
        write_package_files(tmp_path, files)
        words = [sys.executable, "-S", "-c", RANK + script]
        output = subprocess.check_output(words, env=prepare_cache_plugin(spec), cwd="/", timeout=scale(60))
        return int(output), read_breaker_report(spec)

    return run


@pytest.mark.parametrize(
    ("situation", "timeout_ms"),
    [({}, 5000), ({"breaker": {"copy_timeout": "8s"}}, 8000), ({"breaker": {"enabled": False}}, 0)],
)
def test_the_breaker_gives_copies_a_timeout(run_rank, situation, timeout_ms):
    found_ms, report = run_rank(**situation)
    assert (found_ms, report.calls["lookup"].succeeded, report.defect) == (timeout_ms, 1, "")


def test_without_its_shared_files_a_rank_starts_and_does_not_use_the_cache(run_rank, tmp_path):
    script = "print(*connector.client.batch_is_exist(['key']))"
    assert run_rank(script=script)[0] == 1
    assert run_rank(script=script, directory=tmp_path / "missing") == (0, None)


@pytest.mark.parametrize(("has_guarded_worker", "tokens"), [(True, 128), (False, 0)])
def test_with_ray_the_scheduler_loads_only_if_the_workers_have_the_plugin(run_rank, has_guarded_worker, tokens):
    script = f"""
import pathlib, yrnode_cache.settings
if not {has_guarded_worker}:
    next(pathlib.Path(yrnode_cache.settings.read_settings().directory).glob("{PROGRESS_PREFIX}*")).unlink()
parallel.distributed_executor_backend = "ray"
print(AscendStoreConnector(config, Of(name="SCHEDULER"), None).get_num_new_matched_tokens()[0])
"""
    assert run_rank(script=script)[0] == tokens


@pytest.mark.parametrize("situation", [{}, {"breaker": {"enabled": False}}])
def test_nothing_is_saved_of_a_forward_pass_that_raises_and_of_the_next_one(run_rank, situation):
    saved_step, _ = run_rank(**situation, script=TAKE_STEPS)
    assert saved_step == 1


@pytest.mark.parametrize("backend", ["yuanrong", "mooncake", "memcache"])
def test_every_rank_gets_it_and_one_with_any_store_is_expected_to_report(create_host, backend):
    file = str(FILE.changed({"groups.cached.kv_connector": {"ascend_store": {"backend": backend}}}))
    cached = by_name(create_host(file, "n0"))["rank/cached/0"]
    plain = by_name(create_host(file, "n1"))["rank/plain/0"]
    assert (cached.expects_breaker, plain.expects_breaker) == (True, False)
    assert cached.cache_plugin
    assert plain.cache_plugin
    assert "PYTHONPATH" not in cached.env


@pytest.mark.parametrize(("breaker", "changed"), [({"lookup_timeout": "1s"}, []), ({"enabled": False}, ["cached"])])
def test_its_settings_roll_out_with_the_groups_that_use_the_cache(create_host, breaker, changed):
    clusters = (
        create_host(str(file), "n0").cluster for file in (FILE, FILE.changed({"datasystem.breaker": breaker}))
    )
    before, after = (select_revision_settings(each, ("n0", "n1"), 0).compute_digests() for each in clusters)
    assert [target for target in before if before[target] != after[target]] == changed


@pytest.mark.parametrize(("key", "value"), [("lookup_timeout", "1ms"), ("copy_timeout", "2h"), ("batch_size", "1KB")])
def test_unusable_limits_are_rejected(create_host, key, value):
    with pytest.raises(UsageError, match=f"datasystem.breaker.{key}"):
        create_host(str(FILE.changed({f"datasystem.breaker.{key}": value})), "n0")


@pytest.mark.parametrize(
    ("sibling", "change", "is_disabled"),
    [
        ("MooncakePushConnector", "", True),
        ("SfaRemoteD2HConnector", "", True),
        ("MooncakePushConnector", "config.kv_transfer_config.is_kv_producer = False", False),
        ("MooncakePullConnector", "parallel.nnodes_within_dp = 2", False),
        ("MooncakeLayerwiseConnector", "", False),
        ("MooncakeLayerwiseConnector", "parallel.nnodes_within_dp = 2", True),
    ],
)
def test_prefill_loads_nothing_that_a_connector_would_push_after_a_failed_load(
    run_rank, sibling, change, is_disabled
):
    script = f"""
from unittest.mock import MagicMock
from yrnode_cache import plugin
config.kv_transfer_config.is_kv_producer = True
{change}
store = AscendStoreConnector(config, Of(name="SCHEDULER"), None)
store.build_connector_meta = store.update_connector_output = store.update_state_after_alloc = print
sibling = type("Derived", (type("{sibling}", (), {{}}),), {{}})()
scheduler = MagicMock(vllm_config=config, connector=Of(_connectors=[sibling, store]))
plugin._initialize_scheduler(lambda _: None, scheduler)
print(int(store.yrnode_state.own.is_disabled))
"""
    found, report = run_rank(script=script)
    assert found == is_disabled
    assert report.last_error.startswith(f"{sibling} would push blocks") is is_disabled
