"""Each value of format 2 that a release has saved is read as it was meant."""

import json
import shutil

import pytest

from tests.support.earlier_stack import DATA
from tests.support.releases import FORMAT_2, VERSION_0_6_0, VERSION_0_7_0
from yrnode.features.availability.downtimes import LastRecord
from yrnode.model.availability import History
from yrnode.model.cache_keys import decode_cache_keys
from yrnode.model.cause import Reason
from yrnode.model.cluster import OperatorRequest
from yrnode.model.escalation import Escalation
from yrnode.model.etcd_member import SavedMembership
from yrnode.model.group import GroupRecord
from yrnode.model.named_key import NamedKey
from yrnode.model.revision import CurrentRevision, Revision
from yrnode.node import persisted_state
from yrnode.node.key_files import KeyFiles, SavedNamedKeys
from yrnode.node.reporting.good_starts import GoodStartsByName
from yrnode.node.reporting.start_tracker import StartsByRank
from yrnode.node.revisions.files import SavedRevisions
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.node.routing.access_rules import build_access_rules
from yrnode.node.runner.start_times import SavedStarts
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.programs.vllm.checks.answer_records import SavedAnswers
from yrnode.store import codec

FILE_TYPES = {
    "answers.json": SavedAnswers,
    "availability.json": History,
    "downtimes.json": LastRecord,
    "etcd-member.json": SavedMembership,
    "good-starts.json": GoodStartsByName,
    "groups": persisted_state._SavedGroup,
    "named-keys.json": SavedNamedKeys,
    "operator-requests.json": persisted_state._SavedRequests,
    "rank-starts.json": StartsByRank,
    "remedies.json": Escalation,
    "revisions": Revision,
    "revisions.json": SavedRevisions,
    "router-backends.json": persisted_state._SavedBackends,
    "start-times.json": dict[str, SavedStarts],
}
KEY_TYPES = {"config": CurrentRevision, "groups": GroupRecord, "named-keys": NamedKey, "requests": OperatorRequest}
OTHER_FILES = {"cluster-version.json", "events.jsonl", "format.json"}
OTHER_KEYS = {"cache-keys", "data-id", "probe", "version"}
"""The cluster's version has no reader any more. The other ones are no records, and have their own tests."""
DROPPED_FIELDS = {"format", "mod_revision", "started_as", "version"}
"""Only daemons of 0.6.0 have read the last two."""
releases = pytest.mark.parametrize("commit", [FORMAT_2, VERSION_0_6_0, VERSION_0_7_0])


def list_values(data, path=()):
    """Yield each number and text with its path. `exact_reason` counts in place of `reason`."""
    if isinstance(data, dict):
        for key in data.keys() - DROPPED_FIELDS:
            if f"exact_{key}" not in data:
                yield from list_values(data[key], (*path, key.removeprefix("exact_")))
    elif isinstance(data, list):
        for index, item in enumerate(data):
            yield from list_values(item, (*path, index))
    else:
        yield path, data


def list_lost_values(saved, record, kind):
    return set(list_values(saved)) - set(list_values(codec.dump_record(record, kind)))


@releases
def test_no_value_of_a_file_is_lost(commit):
    state_dir = DATA / commit / "state"
    files = {path: path.relative_to(state_dir).parts[0] for path in state_dir.rglob("*.json*")}
    assert set(files.values()) <= FILE_TYPES.keys() | OTHER_FILES
    for path, name in files.items():
        if kind := FILE_TYPES.get(name):
            saved = json.loads(path.read_text())
            assert list_lost_values(saved, codec.load_record(kind, saved), kind) == set(), path


@releases
def test_no_value_in_etcd_is_lost(commit):
    for key, value in json.loads((DATA / commit / "etcd.json").read_text()).items():
        if (name := key.partition("/")[0]) not in OTHER_KEYS:
            record = codec.decode_as(KEY_TYPES[name], value.encode())
            assert list_lost_values(json.loads(value), record, KEY_TYPES[name]) == set(), key


def test_a_reason_beside_its_substitute_counts():
    value = json.loads((DATA / VERSION_0_6_0 / "etcd.json").read_text())["groups/serve/record"]
    assert '"exact_reason":"model-collapsed","reason":"check-failed"' in value
    in_etcd = codec.decode_as(GroupRecord, value.encode())
    on_disk = persisted_state.read_group_record(DATA / VERSION_0_6_0 / "state", "serve")
    assert in_etcd.cause.reason is on_disk.cause.reason is Reason.MODEL_COLLAPSED


def open_library(commit, tmp_path):
    """Return what a daemon starts with on the saved node."""
    shutil.copytree(DATA / commit, tmp_path, dirs_exist_ok=True)
    (tmp_path / "cluster.yaml").chmod(0o600)
    saved = tmp_path / "state/revisions.json"
    saved.write_text(saved.read_text().replace("/srv/yrnode", str(tmp_path)))
    local = find_local_config(str(tmp_path / "cluster.yaml"), None)
    return create_library(local, load_revisions(local), KnownSecrets())


@pytest.fixture
def library(tmp_path):
    """The cluster file of this node still has the old keys too."""
    return open_library(VERSION_0_6_0, tmp_path)


def test_the_keys_and_the_guarded_entry_of_0_7_0_stay(tmp_path):
    current = open_library(VERSION_0_7_0, tmp_path).current
    assert (current.revision.number, current.revision.reading, current.error) == (2, "0.7.0", "")
    assert current.engine_env["VLLM_API_KEY"] == current.revision.generated_key
    assert not current.cluster.router.is_open
    named = KeyFiles(tmp_path / "state").load()
    assert {key.name: key.is_revoked for key in named.by_hash.values()} == {"team": False, "former": True}
    assert decode_cache_keys(json.loads((DATA / VERSION_0_7_0 / "etcd.json").read_text())["cache-keys"].encode())


def test_the_revisions_with_old_keys_open(library):
    stored = sorted(path.stem for path in (DATA / VERSION_0_6_0 / "state/revisions").iterdir())
    assert sorted(library.loaded) == stored
    assert library.current.revision.id == stored[-1]
    for loaded in library.loaded.values():
        assert "group: serve" in loaded.revision.text
        assert "worker.key" in loaded.revision.text
        assert not loaded.error
        assert list(loaded.cluster.router.groups) == ["serve"]
    checks = {check.name: check for check in library.node_state.components["worker"].spec.checks}
    assert checks["registration"].period_s == 7


def test_the_open_entry_stays_open(library):
    current = library.current
    saved = json.loads((DATA / VERSION_0_6_0 / f"state/revisions/{current.revision.id}.json").read_text())
    assert saved["guards_entry"] is False
    assert "relay" in library.node_state.components
    assert not build_access_rules(current.cluster, library.node_state.create_snapshot(0.0))["is_guarded"]
