"""The status names the groups whose ranks lack a protection, and those that may read each other's blocks."""

import subprocess
from dataclasses import replace

import pytest

from tests.explain.test_feature_evidence import Node
from tests.injected.cache_plugin.test_key_space import FILE
from tests.policy.snapshots import view
from tests.programs.conftest import by_name, create_host  # noqa: F401  a fixture
from tests.support.cluster_file import REMOVED
from yrnode.explain.incidents.breaker_evidence import detect_missing_breakers
from yrnode.explain.incidents.unprotected_groups import detect_unprotected_groups
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.injected.cache_plugin.key_space import IDENTITY_FILE
from yrnode.injected.cache_plugin.shared_state import FILE_PREFIX, Slot, map_slots
from yrnode.model.protection import Protection
from yrnode.node.ranks.feature_watch import FeatureWatch
from yrnode.programs.vllm.spec.group_layouts import build_group_layouts
from yrnode.programs.vllm.spec.plugins import choose_plugin_variables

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


DECODE = {"groups.a.role": "consumer", "groups.b.role": "producer", "groups.a.peer": "b", "groups.b.peer": "a"}
DECODE |= {f"groups.{name}.kv_connector": {"mooncake": {}} for name in "ab"}


@pytest.fixture
def examine(create_host, tmp_path):  # noqa: F811
    async def find(changes, *, reports=(), choose_env=choose_plugin_variables, is_adopted=True):
        """Return the problems of the group a. `reports`: what its cache plug-in has written."""
        host = create_host(str(FILE.changed(changes)), "n0")
        spec = by_name(host)[RANK]
        if "keys" in reports:
            (tmp_path / IDENTITY_FILE).write_text("1")
        if "state" in reports:
            map_slots(tmp_path / f"{FILE_PREFIX}0", Slot, 1)
        spec = replace(spec, cache_plugin=spec.cache_plugin | {"directory": str(tmp_path)}, log_file=tmp_path / "log")
        env = {"YRNODE_INSTANCE": "1", **choose_env(spec)}
        words = ["/bin/sh", "-c", "echo; read x"]
        with subprocess.Popen(words, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            ranks = {RANK: view("rank/serve/0", spec=spec, pid=process.pid)}
            node = Node()
            node.components = ranks if is_adopted else {}
            watch = FeatureWatch(node, CacheHistory())
            node.components = ranks
            await watch.read_ranks()
        snapshot = replace(node.create_snapshot(0), group_layouts=build_group_layouts(host.cluster))
        return [*detect_unprotected_groups(snapshot).values(), *detect_missing_breakers(snapshot).values()]

    return find


def list_missing(causes):
    return [protection for cause in causes for protection in Protection if protection.value in cause.message]


def list_reasons(causes):
    return [cause.reason.value for cause in causes]


@pytest.mark.parametrize(
    ("changes", "reports", "missing"),
    [
        (MOONCAKE, ("keys", "state"), []),
        (MOONCAKE, (), [Protection.OWN_KEYS, Protection.FAILED_LOADS]),
        ({"datasystem.breaker.enabled": False}, ("keys",), [Protection.FAILED_LOADS]),
        ({"datasystem.breaker.enabled": False}, ("keys", "state"), []),
        (DECODE | {"groups.a.kv_connector": {"mooncake": {}, "ascend_store": {"backend": "mooncake"}}}, (), []),
    ],
)
async def test_a_rank_with_a_store_has_at_most_one_problem(examine, changes, reports, missing):
    causes = await examine(changes, reports=reports)
    assert (list_missing(causes), list_reasons(causes)) == (missing, ["unprotected"] * bool(missing))


@pytest.mark.parametrize(("is_adopted", "advice"), [(True, "yrnode restart a"), (False, f"yrnode logs {RANK}")])
async def test_the_problem_has_its_command(examine, is_adopted, advice):
    (cause,) = await examine(MOONCAKE, is_adopted=is_adopted)
    assert cause.detail.endswith(advice)


async def test_a_rank_of_the_datasystem_without_the_plugin_still_lacks_its_breaker(examine):
    assert list_reasons(await examine({})) == ["unprotected", "no-breaker"]


@pytest.mark.parametrize(
    ("choose_env", "missing"),
    [
        (choose_plugin_variables, []),
        (lambda _: {}, [Protection.FAILED_TRANSFERS]),
        (lambda spec: choose_plugin_variables(spec) | {"VLLM_PLUGINS": "ascend"}, [Protection.FAILED_TRANSFERS]),
    ],
)
async def test_a_decode_rank(examine, choose_env, missing):
    assert list_missing(await examine(DECODE, choose_env=choose_env)) == missing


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
    (cause,) = await examine(changes | backends)
    assert cause.reason.value == ("key-collision" if setting else "unprotected")
    assert setting in cause.message.partition("blocks of b, which were computed with another ")[2]


async def test_a_store_without_a_backend_is_mooncake(examine):
    store = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
    changes = OTHER_MODEL | {"groups.a.kv_connector": {}, "groups.a.args.kv-transfer-config": store}
    assert list_reasons(await examine(changes)) == ["unprotected"]
    in_one_pool = changes | {"groups.b.kv_connector.ascend_store.backend": "mooncake"}
    assert list_reasons(await examine(in_one_pool)) == ["key-collision"]


async def test_a_rank_with_its_own_keys_collides_with_no_group(examine):
    assert await examine(OTHER_MODEL | MOONCAKE, reports=("keys", "state")) == []
