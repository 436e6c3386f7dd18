"""Without the plug-in's keys, `check` and the status name the groups that may read each other's blocks."""

from dataclasses import replace

import pytest

from tests.explain.test_feature_evidence import Node
from tests.injected.cache_plugin.test_key_space import FILE
from tests.policy.snapshots import view
from tests.programs.conftest import by_name, create_host  # noqa: F401  a fixture
from tests.support.cluster_file import REMOVED
from yrnode.explain.incidents.key_collisions import detect_key_collisions
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.injected.cache_plugin.key_space import IDENTITY_FILE
from yrnode.node.incidents.feature_watch import FeatureWatch
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.vllm.preflight.kv_settings import check_block_keys
from yrnode.programs.vllm.spec.group_layouts import build_group_layouts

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
RANK = "rank/a/0"
OTHER_MODEL = {"groups.b.model": "/models/dpo/final"}
OWN_ROUTER = {key: value for key, value in STAGES.items() if not key.endswith(("peer", "mooncake"))}
OWN_ROUTER["groups.b.kv_connector.mooncake"] = REMOVED
MOONCAKE = {f"groups.{name}.kv_connector.ascend_store.backend": "mooncake" for name in "ab"}


@pytest.fixture
def examine(create_host, tmp_path):  # noqa: F811
    async def find(changes, *, has_identity=False, is_adopted=False):
        """Return the problem of the group a, and the warning of `check`."""
        host = create_host(str(FILE.changed(changes)), "n0")
        spec = by_name(host)[RANK]
        warnings = [finding.line for finding in check_block_keys(PreflightContext(host, [spec]))]
        if has_identity:
            (tmp_path / IDENTITY_FILE).write_text("1")
        plugin = spec.cache_plugin and {**spec.cache_plugin, "directory": str(tmp_path)}
        ranks = {RANK: view("rank/serve/0", spec=replace(spec, cache_plugin=plugin, log_file=tmp_path / "log"))}
        node = Node()
        node.components = ranks if is_adopted else {}
        watch = FeatureWatch(node, CacheHistory())
        node.components = ranks
        await watch.read_ranks()
        snapshot = replace(node.create_snapshot(0), group_layouts=build_group_layouts(host.cluster))
        causes = detect_key_collisions(snapshot).values()
        return " ".join(f"{cause.message}: {cause.detail}" for cause in causes), " ".join(warnings)

    return find


@pytest.mark.parametrize(
    ("changes", "setting"),
    [
        (OTHER_MODEL, "model"),
        ({"groups.b.args.hf-overrides": {"rope_theta": 1}}, "hf-overrides.rope_theta"),
        ({"groups.a.model": "/models/sft/", "groups.b.model": "/models/dpo/"}, "model"),
        (STAGES | {"groups.b.args.mamba-cache-dtype": "float32"}, "mamba-cache-dtype"),
        ({"groups.b.model": "/models/dpo/"}, ""),
        (OWN_ROUTER, ""),
        (OTHER_MODEL | {"env.PYTHONHASHSEED": "7"}, "model"),
        (STAGES | OTHER_MODEL, "model"),
        ({}, ""),
        (STAGES, ""),
        ({"groups.b.args.max-num-seqs": 8}, ""),
        ({"groups.b.model": "/models/sft/final/"}, ""),
        ({"groups.b.model": "/models/dpo"}, ""),
        (OTHER_MODEL | {"groups.b.env.PYTHONHASHSEED": "7"}, ""),
        (OTHER_MODEL | {"groups.b.kv_connector": {}}, ""),
    ],
)
async def test_groups_of_another_pool(examine, changes, setting):
    backends = {
        key: value for key, value in MOONCAKE.items() if changes.get("groups.b.kv_connector") != {} or ".a." in key
    }
    for text in await examine(changes | backends):
        assert bool(text) is bool(setting)
        if setting:
            assert (
                setting in text.partition("blocks of b, which were computed with another ")[2].split("give each")[0]
            )
            assert "symbolic link" in text


async def test_a_store_without_a_backend_is_mooncake(examine):
    store = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
    changes = OTHER_MODEL | {"groups.a.kv_connector": {}, "groups.a.args.kv-transfer-config": store}
    assert await examine(changes) == ("", "")
    assert all(await examine(changes | {"groups.b.kv_connector.ascend_store.backend": "mooncake"}))


async def test_groups_in_different_stores_do_not_collide(examine):
    assert await examine(OTHER_MODEL | {"groups.a.kv_connector.ascend_store.backend": "mooncake"}) == ("", "")


@pytest.mark.parametrize("breaker", [True, False])
@pytest.mark.parametrize(
    ("situation", "remedy"),
    [
        ({"has_identity": True}, ""),
        ({"has_identity": True, "is_adopted": True}, ""),
        ({"is_adopted": True}, "yrnode restart a"),
        ({}, f"yrnode logs {RANK}"),
    ],
)
async def test_a_rank_with_the_datasystem_is_named_only_without_its_own_keys(examine, breaker, situation, remedy):
    problem, warning = await examine(OTHER_MODEL | {"datasystem.breaker.enabled": breaker}, **situation)
    assert (bool(problem), remedy in problem, warning) == (bool(remedy), True, "")


async def test_an_earlier_rank_beside_an_equal_replica_is_no_problem(examine):
    assert await examine({}, is_adopted=True) == ("", "")


async def test_a_list_of_plugins_does_not_exclude_the_keys(examine):
    assert await examine(OTHER_MODEL | {"env.VLLM_PLUGINS": "ascend"}) == await examine(OTHER_MODEL)
