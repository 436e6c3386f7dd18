"""What `apply` and `config diff` do and say about API keys."""

import asyncio
from dataclasses import replace

import pytest

from tests.node.revisions.test_stored_texts import COMMAND, EDIT, KEY, StoredNode, store
from tests.support.cluster_file import REMOVED
from yrnode.model.errors import UsageError
from yrnode.model.named_key import NamedKey, NamedKeys
from yrnode.model.rollout_target import GENERATED_KEY_SETTING
from yrnode.node.key_files import KeyFiles
from yrnode.node.revisions.history import HistoryRequest, describe_revisions
from yrnode.relay.protocol.client_key import hash_key, name_file_key

A, B, C = map(name_file_key, ("key-a", "key-b", "key-c"))
VALID = NamedKeys({"0" * 64: NamedKey("team")})
REVOKED = NamedKeys({"0" * 64: NamedKey("team", revoked_at=1.0)})
UNSET = {"groups.serve.unset": ["VLLM_API_KEY"]}
SECOND_MODEL = {"groups.other": {"ranks": {"b": 1}, "port": 8002, "model": "/n"}, "router.groups": ["serve", "other"]}


def with_keys(letters):
    return {"etcd.tls": "./certs", "groups.serve.args.api-key": [f"key-{letter}" for letter in letters]}


def select_key_lines(answer):
    assert "key-a" not in str(answer)
    return [line for line in answer["warnings"] if "file:" in line and "API key" in line]


def compare(node, keys, *arguments, **options):
    sync = node.open_sync()
    sync.node_state.named_keys = keys
    return node.compare(*arguments, sync=sync, **options)


def generates_key(answer):
    return GENERATED_KEY_SETTING in [change["key"] for change in answer["changes"]]


def test_a_plan_names_the_keys_that_it_adds_removes_and_brings_back(tmp_path):
    node = StoredNode(tmp_path, store(with_keys("ab")), store(with_keys("b"), 2))
    returned = f"warning: brings back the API key {A}, removed after revision 1"
    assert select_key_lines(node.compare(number=1)) == [returned]
    assert select_key_lines(node.compare(with_keys("ac"))) == [
        returned,
        f"adds the API key {C}",
        f"removes the API key {B}",
    ]
    assert select_key_lines(node.compare(with_keys("b") | EDIT)) == []
    for numbers, lines in (((1, 2), [f"removes the API key {A}"]), ((), [f"removes the API key {A}"])):
        assert asyncio.run(describe_revisions(node.open_sync(), HistoryRequest(numbers)))[1]["api_keys"] == lines


def test_a_plan_names_the_keys_of_scripts(tmp_path):
    (tmp_path / "old.sh").write_text("export VLLM_API_KEY=key-a\n")
    node = StoredNode(tmp_path, store({"env_from": ["./old.sh"]}), store({}, 2), script="export VLLM_API_KEY=key-b\n")
    removed = f"removes the API key {B}"
    assert select_key_lines(node.compare(number=1)) == [
        f"warning: brings back the API key {A}, removed after revision 1",
        removed,
    ]
    sync = node.open_sync()
    (tmp_path / "env.sh").write_text("export VLLM_API_KEY=key-c\n")
    assert select_key_lines(node.compare({}, sync=sync)) == [f"adds the API key {C}", removed]


@pytest.mark.parametrize("revoked_at", [None, 1.0])
def test_neither_a_rollback_nor_a_file_gives_the_ranks_a_named_key(tmp_path, revoked_at):
    keys = NamedKeys({hash_key("key-a"): NamedKey("team", revoked_at=revoked_at)})
    node = StoredNode(tmp_path, store(with_keys("ab")), store(with_keys("b"), 2))
    with pytest.raises(UsageError, match="gives ranks a named key"):
        compare(node, keys, number=1)
    with pytest.raises(UsageError, match="gives ranks a named key"):
        compare(node, keys, with_keys("ac"))
    assert compare(node, keys, with_keys("c"))["changes"]


@pytest.mark.parametrize(("keys", "is_generated"), [(None, False), (VALID, True), (REVOKED, True)])
def test_a_rollback_to_a_revision_without_a_key_does_not_open_a_cluster_with_named_keys(tmp_path, keys, is_generated):
    node = StoredNode(tmp_path, store({"env_from": REMOVED}), store({}, 2), script=KEY)
    assert generates_key(compare(node, keys, number=1)) == is_generated


@pytest.mark.parametrize("changes", [EDIT, SECOND_MODEL, UNSET])
def test_ranks_with_a_key_get_no_generated_one(tmp_path, changes):
    assert not generates_key(compare(StoredNode(tmp_path, store({}), script=KEY), VALID, changes))


def test_the_generated_key_restarts_no_group_that_unsets_it(tmp_path):
    opened = SECOND_MODEL | {"groups.other.unset": ["VLLM_API_KEY"]}
    sync = StoredNode(tmp_path, replace(store(opened), generated_key="generated")).open_sync()
    settings = sync.library.current.select_settings(sync.library.current).by_target
    assert {name for name, own in settings.items() if GENERATED_KEY_SETTING in own.values} == {"serve", "router"}


def test_a_new_model_gets_no_generated_key_that_would_close_an_open_one(tmp_path):
    mixed = with_keys("a") | SECOND_MODEL
    third = {
        "groups.new": {"ranks": {"c": 1}, "port": 8003, "model": "/o"},
        "router.groups": ["serve", "other", "new"],
    }
    node = StoredNode(tmp_path, store(mixed))
    with pytest.raises(UsageError, match="new needs an API key, and a generated one would also close other"):
        compare(node, VALID, mixed | third)
    assert generates_key(compare(node, VALID, mixed | third | {"groups.other.unset": ["VLLM_API_KEY"]}))


def test_the_commands_that_read_the_file_know_the_generated_key(tmp_path):
    node = StoredNode(tmp_path, replace(store({}), generated_key="0123456789abcdef"))
    rendered = node.call("render").stdout
    assert "VLLM_API_KEY" in rendered
    assert "0123456789abcdef" not in rendered


def test_a_local_apply_keeps_the_key_of_a_cluster_with_named_keys(tmp_path):
    node = StoredNode(tmp_path, store({}), script="export VLLM_API_KEY=key-a\n")
    node.file.write_text(store({"env_from": REMOVED}).text)
    assert f"removes the API key {A}" in node.call("apply", "--local", "--dry-run").stdout
    KeyFiles(tmp_path / "state").write(VALID)
    assert "has named keys" in node.call("apply", "--local", "--dry-run").stderr


def test_the_generated_key_is_inherited_and_changes_the_id(tmp_path):
    closed = replace(store({}, 2), generated_key="generated")
    assert closed.id != store({}, 2).id
    node = StoredNode(tmp_path, store(EDIT), closed)
    answer = compare(node, None, number=1)
    assert [change["key"] for change in answer["changes"]] == ["restarts.max_delay"]
    assert "generated" not in str(answer)
    assert not compare(node, VALID, {})["changed"]
    assert node.open_sync().library.current.engine_env["VLLM_API_KEY"] == "generated"


@pytest.mark.parametrize("opening", [{"router.guard": False}, COMMAND, UNSET])
def test_only_an_edit_opens_a_cluster_that_has_had_named_keys(tmp_path, opening):
    node = StoredNode(tmp_path, store(opening), store({}, 2), script=KEY)
    with pytest.raises(UsageError, match=r"revision 1: .*apply a file"):
        compare(node, REVOKED, number=1)
    assert compare(node, REVOKED, opening)["changed"]
    if opening is not UNSET:
        with pytest.raises(UsageError, match="revoke them"):
            compare(node, VALID, opening)
