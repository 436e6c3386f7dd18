"""`state_dir` as the earlier releases have written it, and as a later one may."""

import json
import shutil
import subprocess
import sys
import tarfile

import pytest

from tests.support.commands import call_yrnode
from tests.support.earlier_stack import DATA, PAUSE_REASON, SAVED_RELEASES
from tests.support.killed_migration import create_owner
from tests.support.node import BIN
from tests.support.pages import ROOT
from tests.support.releases import FORMAT_1, FORMAT_2, VERSION_0_7_0
from tests.support.waiting import scale
from yrnode.compat.migration import event_log, records
from yrnode.compat.migration.state_dir import migrate_state_dir
from yrnode.model.cause import Reason
from yrnode.model.errors import UsageError
from yrnode.model.etcd_member import SavedMembership
from yrnode.model.event import EventType
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupKind
from yrnode.node.persisted_state import PersistedState
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.runner.start_times import StartTimeHistory
from yrnode.policy.group.decision import create_first_record
from yrnode.process import process_table
from yrnode.store.codec import load_record
from yrnode.telemetry.events import EventLog

OLD = DATA / FORMAT_1 / "state"


def copy_node(directory, commit=FORMAT_1):
    """Return its state_dir."""
    shutil.copytree(DATA / commit, directory, dirs_exist_ok=True)
    (directory / "cluster.yaml").chmod(0o600)
    return directory / "state"


def migrate(state_dir):
    migrate_state_dir(create_owner(state_dir.parent))


def read_tree(directory):
    return {str(path.relative_to(directory)): path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def write_lines(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def rotate_events(state_dir):
    lines = read_lines(state_dir / "events.jsonl")
    write_lines(state_dir / "events.jsonl.1", lines[:10])
    write_lines(state_dir / "events.jsonl", lines[10:])


def load_group(persisted, name):
    return persisted.load_group(GroupView(name, GroupKind.SERVING, (), create_first_record()))


def run_command(state_dir, *words):
    return call_yrnode(*words, "--config", state_dir.parent / "cluster.yaml")


@pytest.mark.parametrize("commit", SAVED_RELEASES)
def test_everything_of_a_release_opens(tmp_path, commit, caplog):
    state_dir = copy_node(tmp_path, commit)
    rotate_events(state_dir)
    migrate(state_dir)
    persisted = PersistedState(state_dir)
    _, requests = persisted.load_requests()
    assert requests["serve"].paused
    assert PAUSE_REASON in requests["serve"].reason
    assert not requests["spare"].should_run
    found = {name: load_group(persisted, name).record for name in ("cache", "serve", "spare")}
    states = {name: (record.generation, record.state) for name, record in found.items()}
    spare = 3 if commit == VERSION_0_7_0 else 2
    assert states == {"cache": (1, "running"), "serve": (2, "running"), "spare": (spare, "stopping")}
    keys = json.loads((DATA / commit / "etcd.json").read_text())
    data_id = keys.get("store") or keys["data-id"]
    assert persisted.load_etcd_data()[0] in (data_id, "")
    assert found["cache"].etcd_data_id == data_id
    assert persisted.unreadable_files == []
    start_times = StartTimeHistory(state_dir / "start-times.json")._saved
    assert {"etcd", "worker", "rank/serve/0", "group serve"} <= start_times.keys()
    written = read_lines(DATA / commit / "state" / "events.jsonl")
    events = EventLog(state_dir / "events.jsonl").list_events_after(0)
    assert [(e.seq, e.at, e.message) for e in events] == [
        (e["seq"], e["at"], e.get("text") or e.get("message", "")) for e in written
    ]
    if commit != FORMAT_1:
        assert [event.type for event in events] == [e.get("exact_type", e["type"]) for e in written]
    assert {event.type for event in events} <= {*EventType, "version-reached"}
    assert {event.reason for event in events} <= set(Reason)
    assert json.loads((state_dir / "format.json").read_text()) == {"format": 2}
    assert [record for record in caplog.records if record.levelname != "INFO"] == []


def test_format_2_only_gets_its_mark(tmp_path):
    state_dir = copy_node(tmp_path, FORMAT_2)
    before = read_tree(state_dir)
    migrate(state_dir)
    assert read_tree(state_dir) == {**before, "format.json": b'{"format": 2}\n'}
    files = RevisionFiles(state_dir)
    assert files.load_text(files.load_state().current).text == (tmp_path / "cluster.yaml").read_text()


def test_the_old_files_are_kept_and_it_runs_once(tmp_path):
    state_dir = copy_node(tmp_path)
    migrate(state_dir)
    assert read_tree(state_dir / "format-1") == read_tree(OLD)
    assert not (state_dir / "wishes.json").exists()
    (state_dir / "operator-requests.json").write_text("{}")
    shutil.copy(OLD / "wishes.json", state_dir)
    before = read_tree(state_dir)
    migrate(state_dir)
    assert read_tree(state_dir) == before


def add_rare_files(state_dir):
    """Those of several nodes, of a stopped component, and of a daemon that was killed."""
    (state_dir / "store.json").write_text('{"id": "ab12", "settling": true}')
    (state_dir / "etcd-member.json").write_text(json.dumps({"cluster": 2**64 - 1, "member": 7, "store": "ab12"}))
    shutil.copy(state_dir / "groups" / "serve.json", state_dir / "groups" / "store.json")
    requests = json.loads((state_dir / "wishes.json").read_text())
    (state_dir / "wishes.json").write_text(json.dumps({**requests, "unwanted": {"router": "stop by root"}}))
    record = {
        "component": "etcd",
        "home": str(state_dir),
        "boot": process_table.read_boot_id(),
        "began": 1,
        "shm": [],
    }
    (state_dir.parent / "run").mkdir()
    (state_dir.parent / "run" / "etcd.json").write_text(json.dumps(record))


def test_the_rare_files_are_migrated(tmp_path):
    state_dir = copy_node(tmp_path)
    add_rare_files(state_dir)
    migrate(state_dir)
    persisted = PersistedState(state_dir)
    assert persisted.load_etcd_data() == ("ab12", True)
    assert persisted.load_requests()[0]["router"].message == "stop by root"
    assert load_group(persisted, "store").record.generation == 2
    membership = load_record(SavedMembership, json.loads((state_dir / "etcd-member.json").read_text()))
    assert membership == SavedMembership(2**64 - 1, 7, "ab12")
    assert list((tmp_path / "run").iterdir()) == []


@pytest.mark.timeout(600)
def test_the_next_start_completes_a_migration_that_was_killed_at_any_write(tmp_path):
    directories = [tmp_path / str(number) for number in range(130)]
    for directory in directories:
        add_rare_files(copy_node(directory))
        rotate_events(directory / "state")
    old = read_tree(directories[0] / "state")
    argv = [sys.executable, "-m", "tests.support.killed_migration", "disk", *directories]
    killed = int(subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=scale(500)).stdout)
    assert killed > 2 * len(old)
    for directory in directories[:killed]:
        interrupted = read_tree(directory / "state")
        assert all(content in (interrupted.get(n), interrupted.get(f"format-1/{n}")) for n, content in old.items())
        migrate(directory / "state")
        assert read_tree(directory) == read_tree(directories[killed])


@pytest.mark.parametrize("newer", ["ownership.key", "revisions.json", "operator-requests.json"])
def test_where_750b868_has_run_its_state_counts(tmp_path, newer):
    state_dir = copy_node(tmp_path)
    rotate_events(state_dir)
    (state_dir / "events.jsonl").rename(state_dir / "events.jsonl.corrupt")
    (state_dir / "groups" / "serve.json").rename(state_dir / "groups" / "serve.json.unreadable-1")
    (state_dir / newer).write_text("{}")
    before = read_tree(state_dir)
    migrate(state_dir)
    assert read_tree(state_dir) == {**before, "format.json": b'{"format": 2}\n'}
    assert PersistedState(state_dir).load_requests() == ({}, {})


@pytest.mark.parametrize(
    "damage", [b"", b'{"seq": 1', b"[]", b"\xff\0", b'{"intents": 1, "started": 1, "groups": 1}', None]
)
@pytest.mark.parametrize("name", ["wishes.json", "starts.json", "groups/cache.json", "events.jsonl", "format.json"])
def test_a_damaged_file_does_not_affect_the_others(tmp_path, name, damage):
    intact, damaged = copy_node(tmp_path / "intact"), copy_node(tmp_path / "damaged")
    (damaged / name).unlink(missing_ok=True)
    if damage is None:
        (damaged / name).mkdir()
    else:
        (damaged / name).write_bytes(damage)
    migrate(intact)
    migrate(damaged)
    new_name = {"wishes.json": "operator-requests.json", "starts.json": "start-times.json"}.get(name, name)
    found = read_tree(damaged)
    assert {n for n, content in read_tree(intact).items() if found.get(n) != content} <= {
        new_name,
        f"format-1/{name}",
    }


def test_a_damaged_request_or_event_does_not_affect_the_others(tmp_path):
    state_dir = copy_node(tmp_path)
    requests = json.loads((state_dir / "wishes.json").read_text())
    requests["intents"]["spare"]["seq"] = "x"
    requests["intents"]["serve"]["why"] = "long " * 1000
    (state_dir / "wishes.json").write_text(json.dumps(requests))
    lines = (state_dir / "events.jsonl").read_bytes().splitlines(keepends=True)
    (state_dir / "events.jsonl").write_bytes(b"".join([lines[0], b'\0\0\n{"what": []}\n', *lines[1:], lines[0][:30]]))
    migrate(state_dir)
    assert {name: r.paused for name, r in PersistedState(state_dir).load_requests()[1].items()} == {"serve": True}
    assert len(read_lines(state_dir / "events.jsonl")) == len(lines)


def test_a_file_that_cannot_be_written_refuses_the_start_and_loses_nothing(tmp_path):
    state_dir = copy_node(tmp_path)
    (state_dir / ".start-times.json.new").mkdir()
    with pytest.raises(UsageError, match=r"cannot migrate .*start-times.* nothing is lost"):
        migrate(state_dir)
    (state_dir / ".start-times.json.new").rmdir()
    migrate(state_dir)
    assert read_tree(state_dir / "format-1") == read_tree(OLD)
    assert PersistedState(state_dir).load_requests()[1]["serve"].paused


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (("yrnode", "ready", "proven", ""), ("yrnode", "node-ready", "ready")),
        (("etcd", "ready", "proven", ""), ("etcd", "ready", "ready")),
        (("store", "replaced", "store", ""), ("etcd", "etcd-data-lost", "etcd-data-lost")),
        (("store", "bump", "hang", ""), ("store", "group-restarting", "hung")),
        (("cache", "bump", "store", "the ring has lost worker"), ("cache", "group-restarting", "ring-lost")),
        (("yrnode", "protocol", "recovered", ""), ("yrnode", "protocol-mismatch-resolved", "recovered")),
        (("r", "left-router", "group", "it may still be in the router"), ("r", "deregistration-failed", "group")),
    ],
)
def test_an_event_with_several_meanings_gets_the_right_one(tmp_path, old, new):
    path = tmp_path / "events.jsonl"
    write_lines(path, [{"seq": 1, "at": 2.5, **dict(zip(("target", "what", "reason", "text"), old, strict=True))}])
    (event,) = event_log.convert_event_log(tmp_path)[path]
    assert (event.target, event.type, event.reason) == new


def test_the_tables_lead_to_known_names():
    assert set(event_log.EVENT_TYPES.values()) <= set(EventType)
    assert set(records._REASONS.values()) <= set(Reason)


def test_commands_without_a_daemon_leave_format_1_as_it_is(tmp_path):
    state_dir = copy_node(tmp_path)
    leftover = tmp_path / "run" / "worker.json.unreadable-1"
    leftover.parent.mkdir()
    leftover.touch()
    before = read_tree(state_dir)
    shown = run_command(state_dir, "events", "-n", "1000", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["seq"] for line in shown] == [e["seq"] for e in read_lines(OLD / "events.jsonl")]
    assert "not recorded in the events" in run_command(state_dir, "clean", "--yes").stderr
    assert not leftover.exists()
    (state_dir / "yrnode.lock").unlink()
    assert read_tree(state_dir) == before


@pytest.mark.parametrize("name", ["format.json", "events.jsonl", "events.jsonl.1"])
def test_a_later_format_is_found_in_the_mark_and_in_each_event_file(tmp_path, name):
    state_dir = copy_node(tmp_path, FORMAT_2)
    with (state_dir / name).open("a") as file:
        file.write('{"format": 20, "number": 1}\n')
    with pytest.raises(UsageError, match="has format 20, and this yrnode reads formats up to 2"):
        migrate(state_dir)


def test_the_word_format_in_an_event_is_not_a_mark(tmp_path):
    state_dir = copy_node(tmp_path, FORMAT_2)
    write_lines(state_dir / "events.jsonl", [{"format": 2, "message": '"format": 3', "incident": {"format": 3}}])
    migrate(state_dir)
    assert (state_dir / "format.json").exists()


@pytest.mark.parametrize("command", ["run", "clean --yes", "apply --local --yes", "events", "check", "verify"])
def test_a_later_format_is_refused_and_left_unchanged(tmp_path, command):
    state_dir = copy_node(tmp_path, FORMAT_2)
    (state_dir / "format.json").write_text('{"format": 3}')
    before = read_tree(tmp_path)
    result = run_command(state_dir, *command.split())
    assert result.returncode == 2
    (line,) = result.stderr.splitlines()
    assert f"{state_dir} has format 3" in line
    assert read_tree(tmp_path) == before


def test_a_later_format_is_still_collected(tmp_path):
    state_dir = copy_node(tmp_path, FORMAT_2)
    (state_dir / "format.json").write_text('{"format": 3}')
    before = read_tree(state_dir)
    argv = [BIN / "yrnode", "collect", tmp_path / "node.tar.gz", "--config", tmp_path / "cluster.yaml"]
    subprocess.run(argv, timeout=scale(100), check=True)
    with tarfile.open(tmp_path / "node.tar.gz") as archive:
        assert any(name.endswith("state/format.json") for name in archive.getnames())
    assert read_tree(state_dir) == before


def test_a_saved_record_with_an_unknown_state_is_refused_and_left_unchanged(tmp_path):
    state_dir = copy_node(tmp_path, FORMAT_2)
    path = state_dir / "groups/serve.json"
    saved = json.loads(path.read_text())
    path.write_text(json.dumps(saved | {"record": saved["record"] | {"state": "draining"}}))
    before = read_tree(state_dir)
    with pytest.raises(UsageError, match=r"serve\.json is from a newer yrnode"):
        migrate(state_dir)
    assert read_tree(state_dir) == before
