"""A revision keeps its API keys whatever happens to their source, and only `apply` takes new ones."""

import asyncio
import hashlib
import json
import os
import sys
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from tests.node.revisions.test_key_plans import REVOKED, compare, generates_key
from tests.node.revisions.test_stored_texts import EDIT, StoredNode, store
from tests.support.cluster_file import NO_KEY, REMOVED
from yrnode.api.config_status import build_config_status
from yrnode.config.paths import GENERATED_KEY_FILE
from yrnode.fake_vllm.options import list_api_keys, parse_options
from yrnode.injected.middleware import key_gate
from yrnode.model.cluster import NodeRegistration
from yrnode.model.errors import RequestRejected
from yrnode.model.identity import Requester
from yrnode.model.incident import NodeHealth
from yrnode.model.revision import CurrentRevision, RevisionReport, join_ids
from yrnode.node.key_files import NAMED_KEYS_FILE
from yrnode.node.operator import apply
from yrnode.node.revisions import key_watch
from yrnode.node.revisions.files import SavedRevisions
from yrnode.node.revisions.generated_key import generate_first_key
from yrnode.node.revisions.rank_keys import load_with_keys
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.policy.components.start_blockers import find_revision_blocker
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.programs.saved_keys import FILE, MAX_UNUSED, UNKNOWN_KEYS, digest_keys, load_saved_keys, save_keys
from yrnode.programs.vllm.spec.resumption import PACKAGE

VARIABLE = "VLLM_API_KEY"
OLD, NEW = "the-old-secret", "the-new-secret"
UNSET = {"groups.serve.unset": [VARIABLE]}
IN_NETWORK = {f"nodes.{name}.address": f"192.0.2.{at}" for at, name in enumerate("abc", 1)}
SOURCES = ("daemon", "script", "file", "file beside the script", "command", "reference", "config")


class KeyedNode:
    """A stored node whose key comes from one of `SOURCES`."""

    def __init__(self, directory, monkeypatch, source, key, *, key_digests, changes):
        self.directory, self.monkeypatch, self.source = directory, monkeypatch, source
        self.changes = {
            "command": {"env_from": [{VARIABLE: f"cat {directory}/key"}]},
            "reference": {"env": {"PART": "${OF_SCRIPT}", VARIABLE: "${PART}"}},
            "config": {"groups.serve.args.config": f"{directory}/vllm.yaml"},
        }.get(source, {}) | changes
        script = {
            "file": f"export {VARIABLE}=$(cat {directory}/key)",
            "file beside the script": f'export {VARIABLE}=$(cat "$(dirname "${{BASH_SOURCE[0]}}")/key")',
        }.get(source, "")
        first = replace(store(self.changes), key_digests=key_digests, is_secured=True)
        self.node = StoredNode(directory, first, script=script)
        self.set_key(key)
        self.restart()

    def set_key(self, key):
        self.monkeypatch.delenv(VARIABLE, raising=False)
        if self.source == "daemon" and key:
            self.monkeypatch.setenv(VARIABLE, key)
        name, text = {
            "script": ("env.sh", f"export {VARIABLE}={key}"),
            "reference": ("env.sh", f"export OF_SCRIPT={key}"),
            "config": ("vllm.yaml", f"api-key: {key}"),
        }.get(self.source, ("key", key))
        (self.directory / name).write_text(text if key else "seed: 1" * (self.source == "config"))

    def restart(self):
        self.sync = self.node.open_sync()
        self.state = self.sync.node_state
        self.watch()

    def change_key(self, key):
        self.set_key(key)
        if self.source == "daemon":
            self.restart()
        self.watch()

    def watch(self):
        asyncio.run(self.sync.validator.key_watch.check_sources())

    def hear_from_other_node(self, key):
        report = RevisionReport(self.state.revisions.current, source_keys={"serve": digest_keys([key] * bool(key))})
        other = NodeRegistration(
            "b", version=self.state.cluster.nodes["a"].version, health=NodeHealth(revisions=report)
        )
        self.state.cluster = replace(self.state.cluster, nodes={**self.state.cluster.nodes, "b": other})
        self.monkeypatch.setattr(key_watch, "AGREEMENT_TIMEOUT_S", 0)
        self.watch()

    def apply(self, changes=None):
        """Return the new revision, which the next daemon has as its current one, or None without a change."""
        applied = []

        async def store_revision(_sync, revision, *_, **__):
            applied.append(revision)
            raise InterruptedError

        self.monkeypatch.setattr(apply, "_store_revision", store_revision)
        request = apply.ApplyRequest(store(self.changes | (changes or {})).text, "file")
        try:
            asyncio.run(apply.apply_revision(self.sync, request, Requester("u", "u")))
        except InterruptedError:
            self.node.current = applied[0]
            self.node.files.save_text(applied[0])
            self.node.files.save_state(SavedRevisions(applied[0].id, file=str(self.node.file), node="a"))
            self.restart()
        return next(iter(applied), None)

    def render(self, revision_id=None):
        library = self.sync.library
        loaded = load_with_keys(library.renderer, self.node.files.load_text(revision_id or self.node.current.id))
        revisions = {**library.loaded, loaded.revision.id: loaded}
        return library.render_revisions(revisions, self.node.current.id).rendered[loaded.revision.id]

    def get_keys(self, revision_id=None):
        """Return the keys that the relay accepts, which must be those of a rank that starts now."""
        rendered = self.render(revision_id)
        assert not rendered.error
        (rank,) = rendered.list_specs("serve")
        assert not {OLD, NEW} & set(rank.argv)
        of_rank = json.loads(rank.env.get("YRNODE_API_KEY_LIST", "null")) or [rank.env.get(VARIABLE)]
        assert list(rendered.api_keys["serve"]) == list(filter(None, of_rank))
        return rendered.api_keys["serve"]

    def list_notices(self):
        return [notice["kind"] for notice in build_config_status(self.state.create_snapshot(0.0))["notices"]]

    def describe_problems(self):
        return " ".join(problem.cause.message for problem in self.state.problems.get("API keys", {}).values())


@pytest.fixture
def start(tmp_path, monkeypatch):
    def create(source, key=OLD, key_digests=(), changes=()):
        digests = None if key_digests is None else dict(key_digests)
        return KeyedNode(tmp_path, monkeypatch, source, key, key_digests=digests, changes=dict(changes))

    return create


@pytest.mark.parametrize(("source", "old"), [*((source, OLD) for source in SOURCES), ("daemon", ""), ("script", "")])
def test_a_new_key_is_pending_until_it_is_applied_and_rolled_out(start, source, old):
    node = start(source, old)
    first = node.node.current.id
    assert (node.apply(), "changed-key" in node.list_notices()) == (None, False)
    node.change_key(NEW)
    assert ("changed-key" in node.list_notices(), node.describe_problems()) == (True, "")
    assert node.get_keys() == (old,) * bool(old)
    second = node.apply()
    assert NEW not in repr(second)
    assert (node.get_keys(first), node.get_keys()) == ((old,) * bool(old), (NEW,))
    assert all(node.render(first).digests[target] != node.render().digests[target] for target in ("serve", "router"))
    assert (node.apply(), "changed-key" in node.list_notices()) == (None, False)


def test_a_key_that_returns_before_the_rollout_restarts_nothing(start):
    node = start("file")
    first = node.node.current.id
    for key in (NEW, OLD):
        node.change_key(key)
        assert node.apply()
    assert node.render(first).digests == node.render().digests


@pytest.mark.parametrize("source", SOURCES)
def test_a_vanished_key_is_kept_and_only_the_file_opens_the_group(start, source):
    node = start(source)
    node.change_key("")
    for _ in range(2):
        if source != "command":  # A command without output fails.
            assert "has vanished from its source" in node.describe_problems()
            assert node.get_keys() == (OLD,)
        node.restart()
    if source != "command":
        renamed = {"groups": {"other": {"ranks": {"a": 1}, "model": "/m"}}}
        for changes in ({}, EDIT, {"env_from": REMOVED}, renamed):
            with pytest.raises(RequestRejected, match="has vanished from its source"):
                node.apply(changes)
        assert node.apply(UNSET)
        assert node.get_keys() == ()


def test_a_key_that_has_vanished_on_one_node_is_not_lost_with_another_edit(start):
    node = start("daemon")
    node.change_key("")
    node.hear_from_other_node(OLD)
    with pytest.raises(RequestRejected, match="different API keys"):
        node.apply({"env_from": REMOVED})


def test_a_first_key_in_the_config_file_locks_no_client_out_before_its_rollout(start):
    node = start("config", "")
    first = node.node.current.id
    node.change_key(NEW)
    assert node.apply()
    assert (node.render(first).api_keys, node.get_keys()) == ({"serve": ()}, (NEW,))


@pytest.mark.parametrize("moment", ["before a start", "before a rendering", "before a daemon starts"])
@pytest.mark.parametrize("edit", ["seed: 1", 'api-key: ""', f"api_key: [{NEW}, other]"])
@pytest.mark.parametrize(("source", "key"), [("config", OLD), ("config", ""), ("script", OLD)])
def test_an_edit_of_the_config_file_changes_no_key_of_a_restart(
    start, tmp_path, monkeypatch, source, key, edit, moment
):
    file = tmp_path / "vllm.yaml"
    file.write_text("seed: 1")
    node = start(source, key, changes={"groups.serve.args.config": str(file)})
    rendered = node.render()
    file.write_text(edit)
    if moment == "before a daemon starts":
        node.restart()
    if moment != "before a start":
        library, current = node.sync.library, node.node.current.id
        rendered = library.render_revisions(library.loaded, current).rendered[current]
    (rank,) = rendered.list_specs("serve")
    keys = (key,) * bool(key)
    assert (list_accepted_keys(rank, monkeypatch), rendered.api_keys["serve"]) == (keys, keys)
    assert OLD not in rank.argv


def list_accepted_keys(rank, monkeypatch):
    """Return the keys that the fake vLLM accepts if it starts now with yrnode's plug-in."""
    monkeypatch.setitem(sys.modules, f"{PACKAGE}.key_gate", key_gate)
    monkeypatch.setattr(key_gate, "_keys", set())
    monkeypatch.setattr(os, "environ", dict(rank.env))
    argv = [word.replace("<rpc_port>", "1") for word in rank.argv[rank.program_length :]]
    return tuple(list_api_keys(parse_options(argv)))


def test_the_rust_frontend_gets_the_key_of_its_config_file_as_a_flag(start):
    changes = {"router": REMOVED, "env": {"VLLM_USE_RUST_FRONTEND": "1"}}
    (rank,) = start("config", changes=changes).render().list_specs("serve")
    assert rank.argv[rank.argv.index("--api-key") + 1] == OLD


def test_a_rank_with_a_key_of_its_own_keeps_it_beside_a_config_file(start, tmp_path, monkeypatch):
    own = {"groups.serve.ranks.a": 2, "groups.serve.per_rank": {"1": {"env": {VARIABLE: NEW}}}}
    ranks = start("config", "", changes=own).render().list_specs("serve")
    assert [list_accepted_keys(rank, monkeypatch) for rank in ranks] == [(), (NEW,)]


def test_a_log_that_a_script_names_does_not_keep_the_scripts_running(start, tmp_path, monkeypatch):
    monkeypatch.setattr(key_watch, "PAUSE_FACTOR", 10**9)
    node = start("file")
    with (tmp_path / "env.sh").open("a") as script:
        script.write(f"\nLOG={tmp_path}/written; echo >>{tmp_path}/runs\n")
    for number in range(3):
        (tmp_path / "written").write_text(str(number))
        node.watch()
    assert (tmp_path / "runs").read_text() == "\n"
    node.set_key(NEW)
    assert node.apply()
    assert node.get_keys() == (NEW,)


def test_a_key_ends_with_its_script(start):
    node = start("script")
    assert node.apply({"env_from": REMOVED})
    assert (node.get_keys(), node.describe_problems()) == ((), "")


@pytest.mark.parametrize(("own", "other"), [(NEW, OLD), (OLD, NEW), (OLD, "")])
def test_keys_that_differ_between_nodes_are_refused(start, own, other):
    node = start("file")
    node.change_key(own)
    node.hear_from_other_node(other)
    assert ("the nodes have different API keys" in node.describe_problems()) == (own != OLD)
    assert "changed-key" not in node.list_notices()
    with pytest.raises(RequestRejected, match=r"different API keys for serve \(file:\w+ on a; \S+ on b\)"):
        node.apply(EDIT)
    assert node.get_keys() == (OLD,)


@pytest.mark.parametrize("applies_on", ["the first node", "the later node"])
def test_a_key_that_only_a_later_node_had_is_rolled_out_once_all_have_it(start, monkeypatch, applies_on):
    node = start("daemon", "" if applies_on == "the first node" else OLD)
    saved = node.node.files.load_text(node.node.current.id)
    opened = replace(saved, key_digests={"serve": ""})
    node.change_key(OLD)
    node.hear_from_other_node(OLD)
    # The first node has made the revision current, and the later one has added its key to the stored text.
    node.state.cluster = replace(
        node.state.cluster, current_revision=CurrentRevision(saved.id, key_digests={"serve": ""})
    )
    monkeypatch.setattr(
        apply, "list_revisions", AsyncMock(return_value=[opened.add_key_digests({"serve": digest_keys([OLD])})])
    )
    assert node.apply()
    assert node.get_keys() == (OLD,)
    assert all(
        node.render(saved.id).digests[target] != node.render().digests[target] for target in ("serve", "router")
    )


@pytest.mark.parametrize("own", ["", NEW])
def test_a_node_that_has_never_had_the_key_starts_nothing_that_needs_it(start, own):
    node = start("daemon", own, {"serve": digest_keys([OLD])})

    def list_blocked():
        snapshot = node.state.create_snapshot(0.0)
        views = snapshot.components.items()
        return {name for name, view in views if "needs the key" in find_revision_blocker(view, snapshot)}

    assert f"but this node has {digest_keys([own]) if own else 'none'};" in node.render().problem
    assert list_blocked() == {"rank/serve/0", "router"}
    assert node.get_keys() == UNKNOWN_KEYS
    node.change_key(OLD)
    assert (node.get_keys(), node.render().problem, list_blocked()) == ((OLD,), "", set())


def test_a_key_that_one_group_has_no_longer_holds_up_no_other_group(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, NEW)
    other = {"groups.other": {"ranks": {"a": 1}, "devices": {"a": [1]}, "port": 8002, "model": "/n"}}
    digests = {"serve": digest_keys([NEW]), "other": digest_keys([OLD])}
    other |= {"groups.serve.devices": {"a": [0]}, "router.groups": ["serve", "other"]}
    revision = replace(store(other), key_digests=digests)
    snapshot = StoredNode(tmp_path, revision).open_sync().node_state.create_snapshot(0.0)
    blockers = {name: find_revision_blocker(view, snapshot) for name, view in snapshot.components.items()}
    assert [name for name, text in blockers.items() if "needs the key" in text] == ["rank/other/0"]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (UNSET, {"groups.serve.args.api-key": NEW}),
        ({"groups.serve.args.api-key": [OLD, NEW]}, {"groups.serve.args.api-key": NEW}),
        ({}, {"env": {VARIABLE: NEW}}),
    ],
)
def test_a_rollback_has_the_old_settings_and_the_new_keys(start, before, after):
    node = start("script")
    protected = {"etcd.tls": "./certs", "groups.serve.args.seed": 1}
    good, failed = (
        replace(store(protected | each, at), key_digests={}) for at, each in enumerate((before, after), 2)
    )
    failed = replace(failed, text=store(protected | after | {"groups.serve.args.seed": 2}).text)
    for revision in (good, failed):
        node.node.files.save_text(revision)
        node.render(revision.id)
    kept = join_ids(good.id, failed.id)
    assert node.get_keys(kept) == (NEW,)
    (rank,) = node.render(kept).list_specs("serve")
    assert rank.argv[rank.argv.index("--seed") + 1] == "1"
    # So the operator's own rollback is pending.
    assert node.render(kept).digests["serve"] != node.render(good.id).digests["serve"]


@pytest.mark.parametrize(
    ("source", "now", "saved", "expected"),
    [
        ("daemon", OLD, {"of_daemon": OLD, "uses_daemon_key": True}, (OLD,)),
        ("daemon", "", {"of_daemon": OLD, "uses_daemon_key": True}, (OLD,)),
        ("daemon", NEW, {"of_daemon": NEW}, ()),
        ("daemon", NEW, {}, ()),
        ("daemon", "", {}, ()),
        ("script", OLD, {}, (OLD,)),
        ("script", "", {"of_scripts": {VARIABLE: OLD}}, (OLD,)),
    ],
)
def test_a_revision_of_0_7_0_keeps_the_keys_that_it_had(start, tmp_path, source, now, saved, expected):
    scripts = hashlib.sha256(ascii([f"{tmp_path}/env.sh"]).encode()).hexdigest()[:16]
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / FILE).write_text(json.dumps(saved | {"of_scripts": {scripts: saved.get("of_scripts", {})}}))
    node = start(source, now, None)
    assert node.get_keys() == expected
    # A group on another node may run a revision that this one loads only later.
    node.node.files.save_text(other := replace(store(EDIT, 2), is_secured=True))
    assert node.get_keys(other.id) == expected
    assert ("changed-key" in node.list_notices()) == (now == NEW)
    if (now,) * bool(now) == expected:
        first = node.node.current.id
        assert node.apply(EDIT)
        assert node.render(first).digests == node.render().digests


def test_the_saved_keys_are_private_and_bounded(tmp_path):
    keys = [(f"key-{number}",) for number in range(MAX_UNUSED + 3)]
    save_keys(tmp_path, keys, [digest_keys(keys[0])], None)
    assert list(load_saved_keys(tmp_path).by_digest.values()) == [keys[0], *keys[3:]]
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600


def start_first(tmp_path, monkeypatch, changes, node="a", script=""):
    """Return the configuration of a first start, and its library."""
    monkeypatch.delenv(VARIABLE, raising=False)
    (tmp_path / "env.sh").write_text(script)
    (tmp_path / "cluster.yaml").write_text(store(changes).text)
    local = generate_first_key(find_local_config(str(tmp_path / "cluster.yaml"), node))
    return local, create_library(local, load_revisions(local), KnownSecrets())


@pytest.mark.parametrize(
    ("changes", "options", "is_generated"),
    [
        ({}, {}, False),
        (IN_NETWORK, {}, True),
        ({"groups.serve.args.host": "0.0.0.0"}, {}, True),
        ({"router.kind": "vllm-router", "router.args.host": "0.0.0.0"}, {}, True),
        (IN_NETWORK | {"router": REMOVED}, {}, True),
        (IN_NETWORK | NO_KEY, {}, False),
        (IN_NETWORK | UNSET, {}, False),
        (IN_NETWORK | {"groups.serve.args.api-key": OLD}, {}, False),
        (IN_NETWORK, {"script": f"export {VARIABLE}={OLD}"}, False),
        (IN_NETWORK, {"node": "b"}, False),
    ],
)
def test_a_first_start_generates_a_key_if_the_cluster_would_be_open(
    tmp_path, monkeypatch, changes, options, is_generated
):
    local, library = start_first(tmp_path, monkeypatch, changes, **options)
    file, key = tmp_path / "state" / GENERATED_KEY_FILE, local.current.generated_key
    rendered = library.node_state.revisions.rendered[local.current.id]
    assert (bool(key), file.exists(), rendered.generated_key_file) == (
        is_generated,
        is_generated,
        str(file) * is_generated,
    )
    if is_generated:
        assert (file.read_text(), file.stat().st_mode & 0o777) == (f"{key}\n", 0o600)
        assert [rank.env[VARIABLE] for rank in rendered.list_specs("serve")] == [key]


@pytest.mark.parametrize("restored", [GENERATED_KEY_FILE, NAMED_KEYS_FILE])
def test_a_rebuilt_cluster_is_closed_from_its_first_start(tmp_path, monkeypatch, restored):
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / restored).write_text(f"{OLD}\r\n" if restored == GENERATED_KEY_FILE else "{}")
    local, _ = start_first(tmp_path, monkeypatch, IN_NETWORK | (NO_KEY if restored == NAMED_KEYS_FILE else {}))
    assert local.current.generated_key
    assert (local.current.generated_key == OLD) == (restored == GENERATED_KEY_FILE)


def test_an_existing_cluster_gets_no_generated_key(tmp_path):
    node = StoredNode(tmp_path, store(IN_NETWORK))
    assert not generate_first_key(find_local_config(str(node.file), "a")).current.generated_key
    assert node.list_changed_keys(IN_NETWORK | EDIT) == list(EDIT)


@pytest.mark.parametrize(("named_keys", "opens"), [(None, True), (REVOKED, False)])
def test_the_setting_opens_a_cluster_that_has_never_had_named_keys(tmp_path, named_keys, opens):
    answer = compare(StoredNode(tmp_path, replace(store({}), generated_key=OLD)), named_keys, NO_KEY)
    assert ("removes the generated API key" in str(answer["warnings"]), generates_key(answer)) == (opens, opens)
