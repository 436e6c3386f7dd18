"""The hash seeds that `apply` chooses, so that other blocks need no empty cache."""

from __future__ import annotations

import json
import time
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.node.revisions.test_library import C_BY_D, open_library, write_text
from tests.node.revisions.test_new_weights import MOONCAKE, OPERATOR, OTHER_A, RENAME, A, B, History, in_both
from tests.node.revisions.two_revisions import RENDERER, Edits, load
from yrnode.cli.apply_local import apply_locally
from yrnode.cli.running_config import read_file_as_applied
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected
from yrnode.model.group import GroupState
from yrnode.model.identity import Requester
from yrnode.model.incident import NodeTime
from yrnode.model.revision import THIRD_READING, CurrentRevision, Revision, find_reading, get_number, list_hashes
from yrnode.node.daemon.etcd_recovery import EtcdRecovery
from yrnode.node.operator.operator_requests import apply_request
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.node.revisions.validation import RevisionValidator
from yrnode.policy.components.cached_blocks import MAX_KINDS, describe_start_blocker
from yrnode.policy.revisions.current import list_needed_revisions
from yrnode.policy.revisions.report import build_revision_report, list_target_statuses
from yrnode.policy.revisions.start_request import list_revision_notes
from yrnode.programs.base.preflight.finding import PreflightContext, Severity
from yrnode.programs.specs import build_specs
from yrnode.programs.vllm.preflight.kv_settings import check_hash_seed
from yrnode.programs.vllm.spec.hash_seeds import choose_hash_seeds
from yrnode.util.threads import Lane

RED = {"ranks": {"a": 1}, "port": 7200, "devices": {"a": [5]}, "kv_connector": {"ascend_store": {}}}
SEEDS = {"blue": 77, "green": 77}


class SeededHistory(History):
    has_fixed_seed = False

    def apply(self, edits: Edits, weights_changed_at: float = 0.0) -> None:
        needed = list_needed_revisions(self.create_snapshot())
        self._revisions = [each for each in self._revisions if each.revision.id in needed]
        super().apply(edits, weights_changed_at)

    def get_seed(self, group: str = "blue") -> str:
        """Return the variable of its rank in the current revision."""
        return self.state.revisions.rendered[self.new].list_specs(group)[0].env["PYTHONHASHSEED"]

    def list_pending(self) -> list[str]:
        return [status.name for status in list_target_statuses(self.create_snapshot()) if status.is_pending]

    def fail_start(self) -> dict[str, int]:
        self.change("rank/blue/0", exit_cause=Cause(Reason.EXITED, "exited"), ready_at=None)
        return self.decide_revisions()

    def restart_now(self, *groups: str) -> None:
        for name in groups:
            self.serve(name, replace(self.get_record(name), written_at=time.time()))

    async def examine_rollbacks(self) -> None:
        library = SimpleNamespace(loaded={each.revision.id: each for each in self._revisions})
        validator: Any = SimpleNamespace(_library=library, _state=self.state, _used_lane=Lane())
        await RevisionValidator._read_used_times(validator)

    def stop(self, *groups: str) -> None:
        for name in groups:
            apply_request(self.state, "stop", name, OPERATOR)
            self.complete_restart()
            record = replace(self.get_record(name), state=GroupState.STOPPING)
            self.state.cluster = self.state.cluster.with_record(name, record, 1)

    async def publish_weights_times(self) -> None:
        """Afterwards, only etcd has them, as for a node that is the first one of no group."""
        await self.examine_rollbacks()
        state = self.state
        node = state.cluster.nodes["a"]
        health = replace(node.health, revisions=build_revision_report(self.create_snapshot()))
        state.cluster = replace(state.cluster, nodes={**state.cluster.nodes, "a": replace(node, health=health)})
        state.revisions = replace(state.revisions, rollback_weights_changed_at={}, used_weights_changed_at={})

    def list_notes(self, verb: str) -> str:
        return " ".join(list_revision_notes(verb, ["blue"], self.create_snapshot()))


def write_weights(model: Path, content: str) -> str:
    # The clock of inodes is some milliseconds behind.
    time.sleep(0.05)
    model.mkdir(exist_ok=True)
    (model / "model.safetensors").write_text(content)
    return str(model)


@pytest.mark.parametrize("always", [{}, MOONCAKE])
@pytest.mark.parametrize(
    "edits",
    [
        {"model": OTHER_A},
        {"model": "/models/glm@0"},
        {"model": "models/glm-2/"},
        {"args.dtype": "float16"},
        {"args.a-later-flag": 1},
    ],
)
def test_other_blocks_and_back_roll_out_one_replica_at_a_time(always: Edits, edits: Edits) -> None:
    history = SeededHistory(always)
    seeds = [history.get_seed()]
    for step in (edits, {}, edits):
        history.roll_out(step)
        assert history.get_seed("green") == history.get_seed() not in seeds
        seeds.append(history.get_seed())
    assert all(0 <= int(seed) < 2**32 for seed in seeds)


def test_the_seed_stays_while_the_blocks_do() -> None:
    history = SeededHistory()
    history.apply({})
    assert (history.get_seed(), history.list_pending()) == ("0", [])
    history.roll_out({"model": OTHER_A}, "blue")
    seed = history.get_seed()
    history.apply(in_both({"model": OTHER_A}))
    assert history.list_pending() == ["green"]
    history.roll_out({"model": OTHER_A, "args.max-num-seqs": 4})
    assert history.get_seed() == seed


def test_a_change_that_is_undone_before_its_rollout_restarts_nothing() -> None:
    history = SeededHistory()
    history.roll_out({"model": OTHER_A})
    history.apply(in_both({"model": "/models/v3/glm"}))
    history.apply(in_both({"model": OTHER_A}))
    assert history.list_pending() == []


def test_a_replica_that_changes_later_gets_the_seed_of_the_first() -> None:
    history = SeededHistory()
    history.apply({"groups.blue.args.dtype": "float16"})
    assert (history.list_pending(), history.preview()) == (["blue"], (False, []))
    history.request("blue")
    history.complete_restart()
    history.apply(in_both({"args.dtype": "float16"}))
    assert history.list_pending() == ["green"]
    assert history.get_seed("green") == history.get_seed() != "0"


@pytest.mark.parametrize(("running", "added"), [(OTHER_A, OTHER_A), (OTHER_A, A), (B, OTHER_A)])
def test_an_added_group_starts_at_once_and_shares_only_equal_blocks(running: str, added: str) -> None:
    history = SeededHistory()
    history.roll_out({"model": running})
    history.apply(in_both({"model": running}) | {"groups.red": RED | {"model": added}})
    assert history.get_seed("red") != "0"
    assert (history.get_seed("red") == history.get_seed()) == (running == added)
    assert not describe_start_blocker("red", history.new, history.create_snapshot())
    assert history.list_pending() == []


def test_a_stopped_group_starts_with_other_weights_beside_the_serving_one() -> None:
    history = SeededHistory()
    history.apply(in_both({"model": OTHER_A}))
    for verb in ("stop", "start"):
        apply_request(history.state, verb, "blue", OPERATOR)
    assert history.decide_revisions() == {"blue": 3}


def test_the_first_user_of_the_cache_does_not_empty_it() -> None:
    history = SeededHistory({"kv_connector.ascend_store": None})
    history.roll_out({"kv_connector.ascend_store": {}})
    assert history.get_seed() != "0"


@pytest.mark.parametrize("peer", [{"groups.blue.peer": "green"}, {}])
@pytest.mark.parametrize("extra", [{}, {"consumer_is_to_load": True}])
@pytest.mark.parametrize("edits", [in_both({"model": "org/m"}), {"groups.blue.args.block-size": 64}])
def test_prefill_and_decode_agree(peer: Edits, extra: Edits, edits: Edits) -> None:
    roles = {"router": None, "groups.blue.role": "producer", "groups.green.role": "consumer", **peer}
    decode = {"groups.green.tensor_parallel": 2, "groups.green.kv_connector.ascend_store.extra": extra}
    seeds = choose_hash_seeds(load(2, roles, decode, edits).cluster, "2", load(1, roles, decode).cluster)
    assert seeds["blue"] == seeds["green"]


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize(("between", "groups"), [(B, ("blue", "green")), (OTHER_A, ("blue",))])
def test_a_reused_path_keeps_its_seed_only_with_its_weights(
    tmp_path: Path, between: str, groups: tuple[str, ...], is_overwritten: bool
) -> None:
    history = SeededHistory({"model": write_weights(tmp_path / "glm", "old")})
    history.restart_now("blue", "green")
    history.roll_out({"model": between}, *groups)
    if is_overwritten:
        write_weights(tmp_path / "glm", "new")
    history.roll_out({}, "blue")
    assert (history.get_seed() != "0") == is_overwritten


def serve_weights(model: Path, always: Edits | None = None) -> SeededHistory:
    history = SeededHistory({"model": write_weights(model, "old"), **(always or {})})
    history.restart_now("blue", "green")
    return history


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize(
    ("stopped", "edits"),
    [(["blue", "green"], {"args.max-num-seqs": 4}), (["blue", "green"], {}), ([], {"args.max-num-seqs": 4})],
)
def test_other_weights_at_the_same_path_get_one_new_seed(
    tmp_path: Path, stopped: list[str], edits: Edits, is_overwritten: bool
) -> None:
    history = serve_weights(tmp_path)
    history.stop(*stopped)
    if is_overwritten:
        write_weights(tmp_path, "new")
    history.apply(in_both(edits))
    seed = history.get_seed()
    assert (seed != "0") == is_overwritten
    history.apply(in_both(edits))
    assert history.get_seed() == history.get_seed("green") == seed


async def test_a_start_with_other_weights_warns_until_any_node_applies(tmp_path: Path) -> None:
    history = serve_weights(tmp_path / "glm")
    history.stop("blue", "green")
    write_weights(tmp_path / "glm", "new")
    await history.publish_weights_times()
    assert "yrnode apply" in history.list_notes("start")
    (tmp_path / "glm").rename(tmp_path / "hidden")
    history.apply({})
    assert history.get_seed() != "0"
    assert "if the weights changed" not in history.list_notes("start")


async def test_a_fault_restarts_a_group_with_other_weights_and_apply_renews_its_seed(tmp_path: Path) -> None:
    history = serve_weights(tmp_path)
    write_weights(tmp_path, "new")
    await history.publish_weights_times()
    assert history.fail_start() == {"blue": 1}
    history.complete_restart()
    history.serve("blue", replace(history.get_record("blue"), started_at=time.time()))
    history.apply({})
    assert history.list_pending() == ["blue", "green"]


@pytest.mark.parametrize(("always", "cure"), [({}, "yrnode apply"), ({"env.PYTHONHASHSEED": 0}, "restart cache")])
async def test_a_chmod_under_running_groups_only_warns(tmp_path: Path, always: Edits, cure: str) -> None:
    history = serve_weights(tmp_path, always)
    time.sleep(0.05)
    (tmp_path / "model.safetensors").chmod(0o400)
    await history.publish_weights_times()
    history.apply({})
    assert history.list_pending() == []
    assert cure in history.list_notes("restart")


async def test_a_rollout_warns_of_weights_that_were_overwritten_after_apply(tmp_path: Path) -> None:
    history = serve_weights(tmp_path)
    history.apply(in_both({"args.max-num-seqs": 4}))
    write_weights(tmp_path, "new")
    await history.publish_weights_times()
    assert "if the weights changed" in " ".join(history.preview()[1])


@pytest.mark.parametrize("is_emptied", [False, True])
def test_weights_count_from_the_start_and_not_from_the_stop(tmp_path: Path, is_emptied: bool) -> None:
    history = serve_weights(tmp_path)
    history.stop("blue")
    stopped = replace(history.get_record("blue"), began_at=NodeTime("a", time.time()))
    write_weights(tmp_path, "new")
    if is_emptied:
        history.serve("cache", replace(history.get_record("cache"), generation=2))
    apply_request(history.state, "start", "blue", OPERATOR)
    history.serve("blue", replace(stopped, started_at=time.time()))
    history.apply(in_both({"args.max-num-seqs": 4}) if is_emptied else {})
    assert (history.get_seed() == "0") == is_emptied


def test_the_later_copy_of_an_added_replica_keeps_the_seed(tmp_path: Path) -> None:
    history = serve_weights(tmp_path)
    write_weights(tmp_path, "old")
    # The first node of green is c, whose copy is older.
    history.restart_now("blue")
    history.apply(in_both({"args.max-num-seqs": 4}))
    assert history.get_seed() == "0"


async def test_a_node_without_the_model_undoes_half_a_rollout(tmp_path: Path) -> None:
    history = serve_weights(tmp_path / "glm")
    history.roll_out({"model": OTHER_A}, "green")
    await history.publish_weights_times()
    (tmp_path / "glm").rename(tmp_path / "hidden")
    history.apply({})
    assert history.list_pending() == ["green"]


@pytest.mark.parametrize("model", [B, OTHER_A])
@pytest.mark.parametrize("seed", [0, 7])
def test_an_added_group_with_its_own_seed_leaves_the_others_alone(model: str, seed: int) -> None:
    history = SeededHistory()
    history.roll_out({"model": OTHER_A})
    red = RED | {"model": model, "env": {"PYTHONHASHSEED": seed}}
    history.apply(in_both({"model": OTHER_A}) | {"groups.red": red})
    assert (history.list_pending(), history.get_seed("red")) == ([], str(seed))


def test_a_script_of_env_from_cannot_set_the_seed(tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text("export PYTHONHASHSEED=0\n")
    history = SeededHistory()
    history.apply(in_both({"model": OTHER_A}) | {"env_from": [str(script)]})
    assert history.get_seed() != "0"


def test_another_apply_is_not_advised_if_the_file_sets_the_seed() -> None:
    history = SeededHistory({"env.PYTHONHASHSEED": 0})
    history.apply(in_both({"model": OTHER_A}))
    assert history.preview() == (True, [RENAME])


@pytest.mark.parametrize(("old", "new"), [("b,a", "b,a,yrnode_cache"), ("a", "yrnode_cache,a"), ("", "yrnode_cache")])
def test_the_cache_plugin_does_not_change_the_blocks(old: str, new: str) -> None:
    history = SeededHistory({"env.VLLM_PLUGINS": old})
    history.roll_out({"env.VLLM_PLUGINS": new})
    assert history.get_seed() == "0"
    assert history.create_snapshot().group_layouts["blue"].block_format["VLLM_PLUGINS"] == {old}


def test_weights_that_change_after_apply_get_a_seed_with_the_next_one() -> None:
    history = SeededHistory()
    history.roll_out({"model": OTHER_A}, "blue")
    seed = history.get_seed()
    history.apply(in_both({"model": OTHER_A}), weights_changed_at=time.time())
    is_emptied, warnings = history.preview("green")
    assert is_emptied
    assert "run yrnode apply again" in warnings[1]
    history.roll_out({"model": OTHER_A})
    assert history.get_seed() != seed


@pytest.mark.parametrize("is_own_node", [False, True])
@pytest.mark.parametrize("is_overwritten", [False, True])
async def test_an_automatic_rollback_empties_the_cache_only_for_overwritten_weights(
    tmp_path: Path, is_overwritten: bool, is_own_node: bool
) -> None:
    history = SeededHistory({"model": write_weights(tmp_path / "glm", "old")})
    # The blocks of green are older than the files, as if blue had been added later with a copy of its own.
    history.restart_now("blue")
    history.roll_out({"model": OTHER_A}, "blue")
    if is_overwritten:
        write_weights(tmp_path / "glm", "new")
    await history.examine_rollbacks()
    if not is_own_node:
        await history.publish_weights_times()
    assert history.fail_start() == ({"blue": 1, "green": 1, "cache": 1} if is_overwritten else {"blue": 1})


@pytest.mark.parametrize("path", ["/models/{}/glm", "/models/glm-{}"])
def test_a_long_history_needs_no_outage_and_keeps_the_blocks_of_seed_0(path: str) -> None:
    history = SeededHistory()
    for number in range(MAX_KINDS + 3):
        history.roll_out({"model": path.format(number)})
    assert len(history.get_record("blue").left_blocks) == MAX_KINDS
    history.apply(in_both({"model": OTHER_A, "env.PYTHONHASHSEED": 0}))
    assert history.preview()[0]


@pytest.mark.parametrize(
    "edits",
    [
        {"env.PYTHONHASHSEED": 0},
        {"nodes.c.env.PYTHONHASHSEED": 0},
        {"groups.green.nodes.c.env.PYTHONHASHSEED": 0},
        {"groups.green.per_rank.0.env.PYTHONHASHSEED": 0},
        in_both({"env.PYTHONHASHSEED": 7}),
        in_both({"unset": ["PYTHONHASHSEED"]}),
        {"bin.vllm": "SCRIPT"},
        {"bin.vllm": ["bash", "SCRIPT"]},
        {"bin.vllm": ["env", "PYTHONHASHSEED=0", "vllm"]},
    ],
)
def test_a_file_that_sets_the_seed_needs_an_empty_cache(tmp_path: Path, edits: Edits) -> None:
    script = tmp_path / "script"
    script.write_text("export PYTHONHASHSEED=0\n")
    history = SeededHistory()
    history.apply(in_both({"model": OTHER_A}) | json.loads(json.dumps(edits).replace("SCRIPT", str(script))))
    assert history.preview()[0]


def test_a_file_that_copies_the_chosen_seed_needs_an_empty_cache() -> None:
    history = SeededHistory()
    history.roll_out({"model": OTHER_A})
    history.serve("cache", replace(history.get_record("cache"), generation=2))
    history.apply(in_both({"env.PYTHONHASHSEED": history.get_seed()}))
    assert history.preview()[0]


@pytest.mark.parametrize(("line", "blocks"), [("export PYTHONHASHSEED=0", True), ("", False)])
def test_a_node_rejects_a_seed_that_its_own_wrapper_overrides(tmp_path: Path, line: str, blocks: bool) -> None:
    wrapper = tmp_path / "vllm"
    wrapper.write_text(f"#!/bin/sh\n{line}\n")
    loaded = RENDERER.load_revision(replace(load(2, {"bin.vllm": str(wrapper)}).revision, hash_seeds={"blue": 77}))
    host = RENDERER.create_host(loaded, loaded.cluster)
    (finding,) = check_hash_seed(PreflightContext(host, build_specs(host), node_running=True))
    assert (finding.severity is Severity.BLOCKER) == blocks


def test_the_id_covers_the_seeds_and_still_identifies_the_text() -> None:
    assert Revision(7, "text").id == "7-982d9e3e"
    ids = {Revision(7, "text", reading=THIRD_READING, hash_seeds=seeds).id for seeds in ({}, SEEDS, {"blue": 77})}
    assert len(ids) == 3
    for each in ids:
        assert (get_number(each), find_reading("text", each)) == (7, THIRD_READING)
        assert each.endswith(list_hashes("text"))


def open_seeded_library(directory: Path, node: str) -> RevisionLibrary:
    """Return the library of a daemon that starts from its disk alone."""
    text = write_text(directory, run_dir=str(directory / "run")).replace("10.0.0.", "127.0.0.")
    revision = Revision(2, text, hash_seeds=SEEDS)
    files = RevisionFiles(directory)
    files.save_text(revision)
    files.save_state(SavedRevisions(revision.id, node=node))
    return open_library(directory, node, revision.text)


async def test_a_spare_has_the_stored_seed(tmp_path: Path) -> None:
    library = open_seeded_library(tmp_path, "d")
    assert await library.use_replacements(C_BY_D) == ""
    (rank,) = library.node_state.revisions.rendered[library.current.revision.id].list_specs("green")
    assert rank.env["PYTHONHASHSEED"] == "77"


def test_the_recovery_of_etcd_keeps_the_seeds(tmp_path: Path) -> None:
    recovery: Any = SimpleNamespace(_library=open_seeded_library(tmp_path, "b"))
    requester = Requester("root", "root")
    assert EtcdRecovery._create_revision(recovery, "b", requester).hash_seeds == SEEDS


def test_a_local_apply_keeps_or_renews_the_seeds(tmp_path: Path) -> None:
    open_seeded_library(tmp_path, "a")
    file = tmp_path / "cluster.yaml"
    args = Namespace(verb="apply", config=str(file), node="a", yes=True, dry_run=False, output="text", secure=False)

    def apply(text: str) -> int:
        file.write_text(text)
        assert apply_locally(args, str(file), text) == 0
        return read_file_as_applied(args).cluster.groups["blue"].hash_seed

    assert apply(file.read_text() + "\n") == 77
    assert apply(file.read_text().replace('"model": "m"', '"model": "org/m"')) not in (0, 77)


async def test_a_node_with_only_the_file_never_runs_a_revision_without_its_seeds(tmp_path: Path) -> None:
    revision = Revision(2, write_text(tmp_path), hash_seeds=SEEDS)
    library = open_library(tmp_path, "a", revision.text)
    state = library.node_state

    async def read_own_file() -> str:
        return revision.text

    sync: Any = SimpleNamespace(
        library=library,
        node_state=state,
        trusts_etcd=False,
        get_connection=object,
        validator=SimpleNamespace(read_own_file=read_own_file),
        _copy_defaults=lambda found: found,
    )
    with pytest.raises(RequestRejected):
        await RevisionSync._fetch_revision(sync, revision.id)
    state.cluster = replace(state.cluster, current_revision=CurrentRevision(revision.id, hash_seeds=SEEDS))
    assert await RevisionSync._fetch_revision(sync, revision.id) == revision

    async def read_nothing(_):
        return None

    closed = replace(revision, generated_key="generated")
    stored = CurrentRevision(closed.id, hash_seeds=SEEDS, generated_key="generated")
    state.cluster = replace(state.cluster, current_revision=stored)
    with pytest.raises(RequestRejected):
        await RevisionSync._fetch_revision(sync, closed.id)
    sync.trusts_etcd, sync.store = True, SimpleNamespace(read_revision=read_nothing)
    assert await RevisionSync._fetch_revision(sync, closed.id) == closed


@pytest.mark.parametrize("backend", ["mooncake", "memcache", "yuanrong"])
@pytest.mark.parametrize("roles", [("both", "both"), ("producer", "consumer")])
def test_the_ranks_of_any_pasted_pool_share_a_seed(backend: str, roles: tuple[str, str]) -> None:
    store = {"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": {"backend": backend}}
    pool: dict[str, Any] = {"router": None, **in_both({"kv_connector": None})}
    for group, role in zip(("blue", "green"), roles, strict=True):
        pool[f"groups.{group}.args.kv-transfer-config"] = store | {"kv_role": f"kv_{role}"}
    changed = load(2, pool, in_both({"args.block-size": 64}))
    seeds = choose_hash_seeds(changed.cluster, "2", load(1, pool).cluster)
    assert seeds["blue"] == seeds["green"]
