"""A store that is written as `kv-transfer-config` in `args` uses the cache, like that of `kv_connector`."""

import json

import pytest

from tests.programs.preflight.contexts import create_context, list_severities
from tests.support.cluster_file import ClusterFile
from yrnode.programs.vllm.preflight import kv_settings

FLAG = "kv-transfer-config"
EXTRA = "kv_connector_extra_config"
STORE = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both", EXTRA: {"backend": "yuanrong"}}
SPELLINGS = {
    "mapping": {FLAG: STORE},
    "text": {FLAG: json.dumps(STORE)},
    "nested": {FLAG: {"kv_connector": "MultiConnector", "kv_role": "kv_both", EXTRA: {"connectors": [STORE]}}},
    "dotted": {f"{FLAG}.kv_connector": "AscendStoreConnector", f"{FLAG}.{EXTRA}.backend": "yuanrong"},
    "abbreviated": {"kv-transfer": STORE},
}
FILE = ClusterFile(
    cluster="c",
    nodes={"n0": {"address": "127.0.0.1"}},
    datasystem={"huge_pages": True, "remote_h2d": [0]},
    groups={"s": {"ranks": {"n0": 1}, "model": "m", "args": {FLAG: STORE}}},
)
OTHER_BACKEND = {f"groups.s.args.{FLAG}.{EXTRA}.backend": "mooncake"}
AS_KEY = {"groups.s.args": {}, "groups.s.kv_connector.ascend_store": {}}


@pytest.fixture
def load(tmp_path):
    return lambda changes: create_context(tmp_path, str(FILE.changed(changes)), path="/usr/bin:/bin")


@pytest.mark.parametrize("table", ["args", "nodes.n0.args", "per_rank.0.args"])
@pytest.mark.parametrize("args", SPELLINGS.values(), ids=SPELLINGS)
def test_the_rank_gets_its_worker_and_is_checked(load, table, args):
    context = load({"groups.s.args": {}, f"groups.s.{table}": args})
    (rank,) = context.select_specs("rank")
    files = {str(path): json.loads(text) for path, text in rank.files.items()}
    assert files == {rank.env["YR_CONFIG_PATH"]: {"worker_addr": "127.0.0.1:18481"}}
    assert (rank.env["DS_WORKER_ADDR"], rank.uses_external_cache, rank.starts_without) == (
        "127.0.0.1:18481",
        True,
        (),
    )
    assert list_severities(kv_settings.check_hash_seed(context)) == ["good"]


@pytest.mark.parametrize(
    "changes",
    [
        {"groups.s.per_rank.0.env.YR_CONFIG_PATH": "/own.json"},
        {"env_from": ["./own.sh"]},
        {"datasystem": False},
        OTHER_BACKEND,
    ],
)
def test_a_rank_with_another_worker_keeps_its_environment(load, tmp_path, changes):
    (tmp_path / "own.sh").write_text("export YR_CONFIG_PATH=/own.json")
    (rank,) = load(changes).select_specs("rank")
    (without_store,) = load({**changes, "groups.s.args": {}}).select_specs("rank")
    assert (rank.env, rank.files) == (without_store.env, {})


@pytest.mark.parametrize("has_workers", [True, False])
@pytest.mark.parametrize("changes", [{"env.DS_WORKER_ADDR": "127.0.0.1:1"}, {"env_from": ["./own.sh"]}])
def test_the_address_of_a_script_also_reaches_the_releases_that_read_only_the_file(
    load, tmp_path, changes, has_workers
):
    (tmp_path / "own.sh").write_text("export DS_WORKER_ADDR=127.0.0.1:1")
    (rank,) = load(changes if has_workers else changes | {"datasystem": False}).select_specs("rank")
    files = {str(path): json.loads(text) for path, text in rank.files.items()}
    assert files == {rank.env["YR_CONFIG_PATH"]: {"worker_addr": "127.0.0.1:1"}}
    assert rank.env["DS_WORKER_ADDR"] == "127.0.0.1:1"


def test_a_seed_that_an_earlier_release_accepts_is_only_a_warning(load):
    assert list_severities(kv_settings.check_hash_seed(load({"env.PYTHONHASHSEED": "random"}))) == ["warning"]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, ""),
        (AS_KEY, ""),
        ({"env.YR_CONFIG_PATH": __file__}, ""),
        ({"env.YR_CONFIG_PATH": "/nowhere.json", **OTHER_BACKEND}, ""),
        ({"env.YR_CONFIG_PATH": "/nowhere.json"}, "/nowhere.json, which was not found"),
        ({"env.YR_CONFIG_PATH": "/nowhere.json", **AS_KEY}, "/nowhere.json, which was not found"),
        ({"datasystem": False}, "neither YR_CONFIG_PATH nor DS_WORKER_ADDR"),
    ],
)
def test_a_client_without_settings_gets_a_warning(load, changes, problem):
    found = kv_settings.check_cache_clients(load(changes))
    assert [(f.severity, problem in f.message) for f in found] == ([("warning", True)] if problem else [])
