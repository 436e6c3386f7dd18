"""The merging of named keys, their names, and the refusals of `yrnode keys`."""

import asyncio
import itertools
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.node.revisions.test_stored_texts import BARE, COMMAND, KEY, StoredNode, store
from tests.support.cluster_file import REMOVED
from tests.support.commands import call_yrnode
from tests.support.request_records import create_report
from yrnode.model.errors import UsageError
from yrnode.model.identity import Requester
from yrnode.model.named_key import MAX_VALID_KEYS, NamedKey, NamedKeys, normalize_name, validate_name
from yrnode.node.key_files import NAMED_KEYS_FILE, KeyFiles
from yrnode.node.operator.named_keys import AddKeyRequest, KeyCommands, RevokeKeyRequest
from yrnode.node.routing.relay_link import RelayLink
from yrnode.util.operator_name import describe_own_user

ROOT = Requester("root", "root")
VALID = NamedKey("team")
REVOKED = replace(VALID, revoked_by="root", revoked_at=0.0)


def test_a_revocation_wins_in_every_order():
    copies = [{"old": VALID}, {"old": REVOKED}, {"old": VALID, "new": VALID}, {}]
    for order in itertools.permutations(copies):
        keys = NamedKeys()
        for copy in order:
            keys = keys.merge(copy)
        assert keys.by_hash == {"old": REVOKED, "new": VALID}
        assert keys.digest == NamedKeys({"new": VALID}).digest != NamedKeys().digest
        assert keys.merge(order[0]) is keys


def test_an_untrusted_etcd_can_only_revoke_a_known_key():
    known = NamedKeys({"kept": VALID, "leaked": VALID, "dead": REVOKED})
    stored = {"new": VALID, "unknown": REVOKED, "dead": VALID, "kept": VALID, "leaked": replace(REVOKED, name="x")}
    assert known.select_accepted(stored, is_trusted=False) == {"leaked": REVOKED}
    assert known.select_accepted(stored, is_trusted=True) == stored


def test_the_stored_format_opens(tmp_path):
    (tmp_path / NAMED_KEYS_FILE).write_bytes(
        '\ufeff{"by_hash": {"a": {"name": "团队", "models": ["m"], "added_by": "u", "added_at": 1.0, '
        '"revoked_by": "", "revoked_at": null}, "b": {"name": "x", "revoked_at": 2.0, '
        '"of_a_later_release": 1}}}\r\n'.encode()
    )
    keys = KeyFiles(tmp_path).load()
    assert keys.by_hash == {"a": NamedKey("团队", ("m",), "u", 1.0), "b": NamedKey("x", revoked_at=2.0)}
    assert keys.digest
    KeyFiles(tmp_path).write(keys)
    assert list(json.loads((tmp_path / NAMED_KEYS_FILE).read_text())) == ["by_hash", "revoked"]
    assert KeyFiles(tmp_path).load() == keys


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("Team-A", "Team-A"),
        (" a.b@c_d\r\n", "a.b@c_d"),
        ("算法组", "算法组"),
        ("team\N{FULLWIDTH DIGIT ONE}", "team1"),
        ("टीम", "टीम"),
    ],
)
def test_a_name_is_stored_as_it_is_meant(typed, stored):
    assert normalize_name(typed) == stored
    validate_name(stored)


@pytest.mark.parametrize("name", ["", "a b", "a/b", "file:1", 'a"', "a\nb", "-a", ".", "a" * 65, "a\u200b", "\udcff"])
def test_an_unsafe_name_is_refused(name):
    with pytest.raises(UsageError, match="keys add: a name") as error:
        validate_name(normalize_name(name))
    assert str(error.value).isprintable()


@pytest.mark.parametrize(
    ("operator", "shown"),
    [
        ("alice@desk.example", "alice on desk.example via n0"),
        ("张三@desk", "张三 on desk via n0"),
        ("a@corp@desk", "a_corp on desk via n0"),
        ("a\r\nX: <b>\x1b[2J@$(d) \u202e\udcff", "a__X___b___2J on __d____ via n0"),
        ("a" * 100 + "@" + "d" * 1000, f"{'a' * 64} on {'d' * 64} via n0"),
        *((text, "root on n0") for text in ("", "alice", "@desk", "alice@")),
    ],
)
def test_an_operator_is_named_with_harmless_characters(monkeypatch, operator, shown):
    monkeypatch.setenv("YRNODE_OPERATOR", operator)
    monkeypatch.setenv("LOGNAME", "root")
    assert describe_own_user("n0") == shown


def open_commands(directory, changes=None, keys=None, script=KEY, **options):
    revisions = StoredNode(directory, store(changes or {}, **options), script=script).open_sync()
    sync = SimpleNamespace(node_state=revisions.node_state, known=NamedKeys(keys or {}), follow_cluster=lambda: None)
    return KeyCommands(sync, revisions)


def add(commands, name="new", *models):
    return asyncio.run(commands.add_key(AddKeyRequest(name, models), ROOT))


@pytest.mark.parametrize(
    ("changes", "options", "cure"),
    [
        ({"router": REMOVED}, {}, "add one with kind: relay"),
        (COMMAND, {}, "router.relay.router_port"),
        (BARE, {}, "set router.guard to true"),
        ({"router.guard": False}, {}, "set router.guard to true"),
        ({}, {"guards_entry": False}, "set router.guard to true"),
        ({"groups.serve.unset": ["VLLM_API_KEY"]}, {}, "remove VLLM_API_KEY from their unset"),
        ({"groups.serve.args.config": "/missing.yaml"}, {"script": ""}, "copy it to this host"),
    ],
)
def test_a_key_that_no_relay_would_check_is_refused_with_the_cure(tmp_path, changes, options, cure):
    with pytest.raises(UsageError, match=cure):
        add(open_commands(tmp_path, changes, **options))


def test_a_cluster_without_a_key_gets_only_a_plan(tmp_path):
    plan = add(open_commands(tmp_path, script=""))["plan"]
    assert plan[0].startswith("generated API key: needs a rollout of serve")
    assert "every client of this etcd can read that key" in plan[1]


def test_a_taken_name_an_unknown_model_and_too_many_keys_are_refused(tmp_path):
    commands = open_commands(tmp_path, keys={str(i): NamedKey(f"k{i}") for i in range(MAX_VALID_KEYS)})
    for arguments, problem in (
        (("K1",), "k1 exists"),
        (("new", "/m", "/n"), "no model '/n'; use one of: /m"),
        (("new", "*"), "no model"),
        (("sk-yrn-123",), "this is a key"),
        (("new", "/m"), f"limit of {MAX_VALID_KEYS}"),
    ):
        with pytest.raises(UsageError, match=problem):
            add(commands, *arguments)


@pytest.mark.parametrize(
    ("name", "problem"), [("x", "no key 'x'"), ("file:1", "in the cluster file"), ("sk-yrn-123", "know that key")]
)
def test_only_a_named_key_can_be_revoked(tmp_path, name, problem):
    with pytest.raises(UsageError, match=problem):
        asyncio.run(open_commands(tmp_path).revoke_key(RevokeKeyRequest(name), ROOT))


@pytest.mark.parametrize(
    ("digests", "is_sent", "reported"),
    [([], False, ""), (["own", "own"], False, "own"), (["own", ""], True, "")],
)
def test_the_keys_are_sent_only_to_a_relay_that_reports_others(tmp_path, digests, is_sent, reported):
    revisions = open_commands(tmp_path).revisions
    state = revisions.node_state
    state.named_keys = NamedKeys({"valid": VALID, "revoked": REVOKED})
    own = {"own": state.named_keys.digest}
    link = RelayLink(state, None, revisions.library.get_running_cluster)
    link.record_reports([create_report(keys_digest=own.get(each, each)) for each in digests])
    assert state.relay_keys == own.get(reported, reported)
    sent = link.build_relay_state().get("named_keys")
    assert (sent and list(sent["by_hash"])) == (["valid"] if is_sent else None)


@pytest.mark.parametrize("words", ["add", "revoke", "list a", "list --model m", "add a --all", "rename a"])
def test_wrong_arguments_get_one_line(words):
    result = call_yrnode("keys", *words.split())
    assert (result.returncode, len(result.stderr.splitlines())) == (2, 1)
    assert result.stderr.startswith("yrnode keys")
