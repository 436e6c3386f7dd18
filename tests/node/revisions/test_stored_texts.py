"""What `apply` makes of a text that an earlier release has stored, of its edits, and of a cluster in an upgrade."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support.cluster_file import REMOVED, ClusterFile
from tests.support.commands import call_yrnode
from yrnode import __version__
from yrnode.compat.migration.state_dir import BACKUP_DIR
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.identity import Requester
from yrnode.model.revision import FIRST_READING, SECOND_READING, CurrentRevision, Revision, RolloutState
from yrnode.node.operator.apply import ApplyRequest, apply_revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.history import HistoryRequest, describe_revisions
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.key_watch import KeyWatch
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.programs.known_secrets import KnownSecrets

BASE = ClusterFile(
    {
        "cluster": "c",
        "nodes": {name: {"address": f"127.0.0.{at}", "nic": "lo"} for at, name in enumerate("abc", 1)},
        "network": {"trusted": True},
        **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
        "env_from": ["./env.sh"],
        "groups": {"serve": {"ranks": {"a": 1}, "port": 8001, "model": "/m", "kv_connector": {"ascend_store": {}}}},
        "router": {"node": "a", "kind": "relay"},
    }
)
EDIT = {"restarts.max_delay": "7s"}
KEY = "export VLLM_API_KEY=sesame\n"
BARE = {"router.kind": "vllm-router"}
COMMAND = {"router.kind": "command", "router.argv": ["route"]}
ASKS = r"router\.guard: the endpoint is open now.*true requires the key"
OLD_KEYS = [
    ({"router.group": "serve"}, "router.group: it is now router.groups"),
    ({"checks": {"worker.key": {"period": "7s"}}}, "it is now checks.worker.registration"),
    ({"datasystem.args.unix_domain_socket_dir": "/s"}, "it is derived from run_dir; remove it"),
]


def write_text(changes):
    return str(BASE.changed(changes))


def store(changes, number=1, *, reading=FIRST_READING, guards_entry=True):
    return Revision(number, write_text(changes), reading=reading, guards_entry=guards_entry)


class StoredNode:
    """Node a with these saved revisions, of which the last is current and is its file. It has no processes."""

    def __init__(self, directory, *revisions, script=""):
        self.file = directory / "cluster.yaml"
        self.files = RevisionFiles(directory / "state")
        self.current = revisions[-1]
        self.file.write_text(self.current.text)
        (directory / "env.sh").write_text(script)
        for revision in revisions:
            self.files.save_text(revision)
        self.files.save_state(SavedRevisions(self.current.id, file=str(self.file), node="a"))

    def open_sync(self, versions=None):
        local = find_local_config(str(self.file), "a")
        library = create_library(local, load_revisions(local), KnownSecrets())
        state = library.node_state
        state.etcd_available = state.cluster_synced = state.records_restored = True
        nodes = {name: NodeRegistration(name, version=v) for name, v in (versions or {"a": __version__}).items()}
        state.cluster = ClusterState(1, "data", nodes=nodes, current_revision=CurrentRevision(self.current.id))
        running = RolloutState(self.current.id, good=self.current.id)
        record = GroupRecord(1, GroupState.RUNNING, Cause(Reason.START, ""), nodes=("a",), rollout=running)
        state.cluster = state.cluster.with_record("serve", record, 1)
        state.revisions = replace(state.revisions, rollouts={"router": running})
        state.groups = {}
        follow_revisions(state, 0.0)
        state.update_cluster(state.cluster, 0.0)

        async def read_revision(revision_id):
            return self.files.load_text(revision_id)

        etcd = SimpleNamespace(read_revision=read_revision)
        validator = SimpleNamespace(key_watch=KeyWatch(library, None))
        parts = {"library": library, "node_state": state, "store": etcd, "validator": validator}
        return SimpleNamespace(lock=asyncio.Lock(), trusts_etcd=False, **parts)

    def compare(self, changes=None, *, versions=None, sync=None, **options):
        text = "" if changes is None else write_text(changes)
        request = ApplyRequest(text, "file", dry_run=True, **options)
        return asyncio.run(apply_revision(sync or self.open_sync(versions), request, Requester("u", "u")))

    def list_changed_keys(self, *arguments, **options):
        return [change["key"] for change in self.compare(*arguments, **options)["changes"]]

    def call(self, *words):
        return call_yrnode(*words, "--config", self.file, "--node", "a")


MIXED = {"a": __version__, "b": "0.7.0", "c": "0.7.0"}


@pytest.mark.parametrize("request_", [{"changes": EDIT}, {"number": 1}])
def test_another_text_is_refused_while_the_versions_differ(tmp_path, request_):
    node = StoredNode(tmp_path, store({}), store(BARE, 2))
    with pytest.raises(RequestRejected, match=rf"\(0.7.0 on b, c; {__version__} on a\); upgrade the remaining"):
        node.compare(versions=MIXED, **request_)


def test_the_same_text_passes_while_the_versions_differ(tmp_path):
    node = StoredNode(tmp_path, store({}))
    sync = node.open_sync(MIXED)
    assert not node.compare({}, sync=sync)["changed"]
    (tmp_path / "env.sh").write_text("export REPAIRED=1\n")
    assert node.compare({}, sync=sync)["changed"]


@pytest.mark.parametrize("others", [{}, {"b": __version__}, {"removed": "0.7.0"}])
def test_an_absent_or_removed_node_holds_no_key_back(tmp_path, others):
    node = StoredNode(tmp_path, store({}))
    changes = {"restarts.only_exits": True}
    assert node.list_changed_keys(changes, versions={"a": __version__, **others}) == list(changes)


@pytest.mark.parametrize(
    ("changes", "reading", "key"),
    [
        ({"groups.serve.args.enable-prefix-caching": False}, FIRST_READING, "no-enable-prefix-caching"),
        ({"groups.serve.model": "/m/"}, FIRST_READING, "groups.serve.model"),
        ({"groups.serve.env.A": "/x:$A"}, FIRST_READING, "groups.serve.env.A"),
        ({"groups.serve.args.config": "/vllm.yaml"}, FIRST_READING, "default flags of serve"),
        (BARE, SECOND_READING, "router.guard"),
    ],
)
def test_the_same_text_keeps_its_reading_and_an_edit_shows_the_difference(tmp_path, changes, reading, key):
    node = StoredNode(tmp_path, store(changes, reading=reading))
    assert not node.compare(changes)["changed"]
    effects = [each["effect"] for each in node.compare(changes | EDIT)["changes"] if each["key"].endswith(key)]
    assert effects
    assert all("needs a rollout" in effect for effect in effects)


@pytest.mark.parametrize(("changes", "message"), OLD_KEYS)
def test_a_file_with_an_old_key_gets_one_line(tmp_path, changes, message):
    (tmp_path / "cluster.yaml").write_text(write_text(changes))
    for command in ("check", "render", "run"):
        done = call_yrnode(command, "--config", tmp_path / "cluster.yaml", "--node", "a")
        assert (done.returncode, done.stderr.count("\n"), message in done.stderr) == (2, 1, True)


@pytest.mark.parametrize("changes", [changes for changes, _ in OLD_KEYS])
def test_a_revision_with_an_old_key_starts_and_is_shown_and_applied_again(tmp_path, changes):
    old = store(changes)
    assert StoredNode(tmp_path, old).open_sync().library.current.revision == replace(old, key_digests={"serve": ""})
    node = StoredNode(tmp_path, old, store(EDIT, 2))
    (shown,) = asyncio.run(describe_revisions(node.open_sync(), HistoryRequest((1,))))
    assert shown["text"] == old.text
    assert "restarts.max_delay" in node.list_changed_keys(number=1)


def test_a_secret_that_is_stored_already_only_gets_a_warning(tmp_path):
    def with_password(word):
        return {"services.s": {"nodes": ["a"], "argv": ["redis-server", "--requirepass", word]}}

    node = StoredNode(tmp_path, store(with_password("-abc12345")))
    warnings = " ".join(node.compare(with_password("-abc12345") | EDIT)["warnings"])
    assert ("it is a secret" in warnings, "abc12345" in warnings) == (True, False)
    with pytest.raises(UsageError, match="it is a secret"):
        node.compare(with_password("-other12345"))


OPEN_ENTRIES = {
    "left open": store({}, guards_entry=False),
    "switched off": store({"router.guard": False}),
    "bare": store(BARE),
    "command": store(COMMAND),
}
each_open_entry = pytest.mark.parametrize("stored", OPEN_ENTRIES.values(), ids=OPEN_ENTRIES)


@each_open_entry
def test_an_edit_of_an_open_entry_with_a_key_must_choose(tmp_path, stored):
    node = StoredNode(tmp_path, stored, script=KEY)
    with pytest.raises(UsageError, match=ASKS):
        node.compare(EDIT)
    for guard in (True, False):
        assert node.compare({**EDIT, "router.guard": guard})["changed"]
    # These stay open, or have no entry.
    assert node.compare(EDIT | COMMAND)["changed"]
    assert node.compare({"router": REMOVED})["changed"]


@each_open_entry
def test_a_stopped_node_asks_too(tmp_path, stored):
    node = StoredNode(tmp_path, stored, script=KEY)
    assert node.call("apply", "--local", "--dry-run").returncode == 0
    node.file.write_text(write_text(EDIT))
    done = node.call("apply", "--local", "--yes")
    assert (done.returncode, "router.guard" in done.stderr) == (2, True)
    assert node.files.list_ids() == [stored.id]


@pytest.mark.parametrize(("script", "changes"), [("exit 1\n", {}), ("", {"groups.serve.args.config": "/missing"})])
def test_a_key_that_may_exist_counts(tmp_path, script, changes):
    with pytest.raises(UsageError, match=ASKS):
        StoredNode(tmp_path, store(changes, guards_entry=False), script=script).compare(changes | EDIT)


def test_without_a_key_the_plan_shows_the_guard(tmp_path):
    assert "router.guard" in StoredNode(tmp_path, OPEN_ENTRIES["left open"]).list_changed_keys(EDIT)


def test_a_guarded_entry_needs_no_choice(tmp_path):
    assert StoredNode(tmp_path, store({}), script=KEY).list_changed_keys(EDIT) == list(EDIT)


def test_keeping_the_entry_open_changes_nothing_and_ends_the_warning(tmp_path):
    node = StoredNode(tmp_path, OPEN_ENTRIES["left open"], script=KEY)
    assert not node.compare({})["changed"]
    assert node.list_changed_keys({"router.guard": False}) == []
    assert "not authenticated" in node.call("check", "--quick").stdout
    node.file.write_text(write_text({"router.guard": False}))
    assert "not authenticated" not in node.call("check", "--quick").stdout


@pytest.mark.parametrize("has_run", [True, False])
def test_the_file_of_the_first_format_keeps_its_meaning(tmp_path, has_run):
    (tmp_path / "state" / (BACKUP_DIR if has_run else "")).mkdir(parents=True)
    (tmp_path / "cluster.yaml").write_text(write_text({"groups.serve.model": "/m/"}))
    local = find_local_config(str(tmp_path / "cluster.yaml"), "a")
    for cluster in (local.cluster, local.renderer.parse_revision(local.current)):
        assert (cluster.router.is_open, cluster.groups["serve"].model == "/m") == (has_run, has_run)


def test_a_later_reading_is_not_taken_for_the_own_one(tmp_path):
    renderer = StoredNode(tmp_path, store({})).open_sync().library.renderer
    with pytest.raises(UsageError, match=r"it needs the parsing rules of yrnode 9\.0\.0"):
        renderer.parse_revision(store({}, reading="9.0.0"))


async def test_concurrent_commands_each_get_the_revision_with_its_keys(tmp_path):
    sync = StoredNode(tmp_path, store({})).open_sync()
    watch = sync.validator.key_watch
    results = await asyncio.gather(*(call() for call in 10 * (watch.compare_sources, watch.check_sources)))
    assert [loaded.revision for loaded in results[::2]] == 10 * [sync.library.current.revision]
