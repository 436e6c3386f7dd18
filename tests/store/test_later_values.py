"""What a later version of yrnode has stored is read, shown and written back, and 0.1.0 reads what this one stores."""

import json
import subprocess
import time
from dataclasses import replace

import pytest

from tests.node.test_values_fuzz import KEYS, NEW, RECORD, ROLLOUT, VALID, create_state_with_two_revisions, show
from tests.support import future
from tests.support.node_state import record_action
from tests.support.releases import FORMAT_2, build_release
from yrnode.model.action import AcceptRequest, ComponentAction, PublishRequest, SaveRecord, WriteRecords
from yrnode.model.availability import ServingLevel
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence, NodeRegistration, OperatorRequest, RestartRequest
from yrnode.model.engine_recovery import EngineRecovery, RankLoss
from yrnode.model.event import EventType
from yrnode.model.formats import FORMAT, OpenEnum
from yrnode.model.group import GroupRecord, Phase, PhaseReport
from yrnode.model.incident import Affected, IncidentSummary
from yrnode.model.remedy import Remedy
from yrnode.model.revision import CurrentRevision, ImageStage, RolloutRequest
from yrnode.model.substitutes import SUBSTITUTES
from yrnode.model.versions import ClusterVersion
from yrnode.node.decisions import decide_actions
from yrnode.node.revisions.installation import follow_revisions
from yrnode.store import codec
from yrnode.store.cluster import apply_events
from yrnode.store.operations import KeyEvent, KeyValue
from yrnode.telemetry.events import EventLog

LOSS = RankLoss(("rank/serve/1",), RECORD.cause, RECORD.began_at)
WRITTEN_BACK = [
    replace(RECORD, recovery=EngineRecovery(1, losses=(LOSS,), cause=RECORD.cause)),
    OperatorRequest(3, restart=RestartRequest(2), rollout=RolloutRequest(NEW.id, 2)),
    CurrentRevision(NEW.id),
    ClusterVersion("9.0.0", 1.7e9),
    NEW,
]


def encode_later(record, **fields):
    return json.dumps(future.extend(json.loads(codec.encode(record))) | fields, separators=(",", ":")).encode()


def read_keys(state, values):
    events = [KeyEvent(key, 9, value and KeyValue(key, value, 1, 9, 1)) for key, value in values.items()]
    state.update_cluster(apply_events(state.cluster, events, KEYS, state.names), 0.0)


@pytest.fixture
def state(tmp_path):
    found = create_state_with_two_revisions(tmp_path / "cluster.yaml")
    found.etcd_available = found.cluster_synced = True
    return found


@pytest.mark.parametrize("record", WRITTEN_BACK, ids=lambda record: type(record).__name__)
def test_unknown_fields_and_names_are_written_back(record):
    value = encode_later(record)
    read = codec.decode_as(type(record), value)
    assert json.loads(codec.encode(read)) == json.loads(value)
    assert codec.load_record(type(record), json.loads(json.dumps(codec.dump_record(read)))) == read
    assert hash(read) == hash(codec.decode_as(type(record), value))


@pytest.mark.parametrize(
    "record", [*WRITTEN_BACK, Fence("root"), NodeRegistration("i"), PhaseReport(1, Phase.CLEAN)], ids=type
)
def test_every_value_has_the_format_and_is_read_without_it(record):
    data = json.loads(codec.encode(record))
    assert data.pop("format") == FORMAT
    assert codec.decode_as(type(record), json.dumps(data).encode()) == record


def test_changes_of_the_revision_keep_unknown_fields():
    later = codec.decode_as(GroupRecord, encode_later(RECORD)).rollout
    for changed in (later.roll_out(RolloutRequest(NEW.id, 5)), later.return_to_good("failed")):
        assert changed.attempt != ROLLOUT.attempt or changed.revision != ROLLOUT.revision
        assert codec.dump_record(changed)[future.FIELD] == future.VALUE


def test_the_values_of_a_later_node_are_followed_and_shown(state):
    values = {key: future.extend(json.loads(value)) for key, value in VALID.items() if value.startswith(b"{")}
    values[KEYS.phase_report("serve", "n1")]["phase"] = "a-later-phase"
    revisions = values[KEYS.node("n1")]["health"]["revisions"]
    revisions["components"]["etcd"]["state"] = "a-later-state"
    revisions["check"]["flags"] = {"serve": {"result": "a-later-result"}}
    read_keys(state, {key: json.dumps(value).encode() for key, value in values.items() if "ghost" not in key})
    assert (state.cluster.invalid_values, state.cluster.newer_values) == ({}, {})
    for _ in range(3):
        follow_revisions(state, time.monotonic())
        for action in decide_actions(state.create_snapshot(time.monotonic())):
            if not isinstance(action, ComponentAction):
                record_action(state, action, time.monotonic())
        show(state, time.monotonic())
    assert state.groups["serve"].record.cause.reason.value == future.REASON
    assert state.cluster.nodes["n1"].version == "1.0"


NEWER = {
    "format": (KEYS.record("serve"), json.dumps({"format": FORMAT + 1, "epoch": "x"}).encode(), "format 3"),
    "valid but for its format": (KEYS.record("serve"), encode_later(RECORD, format=FORMAT + 1), "format 3"),
    "state": (KEYS.record("serve"), encode_later(RECORD, state="draining"), "draining is unknown"),
    "large field": (KEYS.record("serve"), encode_later(RECORD, large="x" * 200_000), "unknown fields"),
    "request": (KEYS.operator_request("all"), b'{"format": 3}', "format 3"),
    "protocol": (KEYS.node("n1"), b'{"protocol_version": 2, "health": 1}', "protocol version 2"),
    "revision": (KEYS.current_revision, b'{"format": 3}', "format 3"),
}


@pytest.mark.parametrize(("key", "value", "problem"), NEWER.values(), ids=NEWER)
def test_a_newer_value_is_neither_lost_data_nor_overwritten(state, key, value, problem):
    follow_revisions(state, 0.0)
    state.restore_group(replace(state.groups["serve"], record=RECORD))
    state.accept_request("all", OperatorRequest(1))

    def list_writes():
        actions = decide_actions(state.create_snapshot(1.0))
        return {
            action.operation.value
            for action in actions
            if isinstance(action, SaveRecord | WriteRecords | AcceptRequest | PublishRequest)
        }

    read_keys(state, {key: value})
    assert problem in state.cluster.newer_values[key]
    assert list_writes() == set()
    show(state, 1.0)
    read_keys(state, {key: None})
    assert list_writes() == {"restore-record", "publish-request"}


@pytest.mark.parametrize("fields", [{"state": "no name"}, {"state": "draining", "generation": -1}, {"cause": 1}])
def test_damage_is_not_taken_for_a_later_version(fields):
    assert not codec.is_newer(GroupRecord, encode_later(RECORD, **fields))
    with pytest.raises(codec.InvalidValueError):
        codec.decode_as(GroupRecord, encode_later(RECORD, **fields))


def test_events_of_a_later_version_stay_in_the_file_and_are_served(tmp_path):
    path = tmp_path / "events.jsonl"
    summary = IncidentSummary(RECORD.incident, (Affected("serve"),))
    event = EventLog(None).emit("serve/3", EventType.INCIDENT_OPENED, RECORD.cause, incident=summary)
    later = future.extend(event.to_dict()) | {"type": future.EVENT_TYPE}
    path.write_text(text := json.dumps(later | {"format": FORMAT}) + "\n")
    (read,) = EventLog(path).list_events_after(0)
    assert read.to_dict() == later
    assert read.format_line().startswith(f"serve/3 {future.EVENT_TYPE}: exited")
    assert {file.name: file.read_text() for file in tmp_path.glob("events.jsonl*")} == {path.name: text}


def run_first_version(code, text=""):
    argv = [build_release(FORMAT_2) / "python", "-I", "-c", code]
    return subprocess.run(argv, input=text, text=True, stdout=subprocess.PIPE, check=True).stdout


def test_every_name_that_the_first_version_lacks_has_a_substitute():
    import yrnode.model.snapshot  # noqa: F401  imports all stored enums

    # These are only in fields that the first version drops, or in keys that it does not read.
    unread = (ImageStage, Remedy, ServingLevel)
    kinds = [*(kind for kind in OpenEnum.__subclasses__() if kind not in unread), type(RECORD.state)]
    imports = "".join(f"from {kind.__module__} import {kind.__name__}\n" for kind in kinds)
    listing = ", ".join(f"list({kind.__name__})" for kind in kinds)
    known = json.loads(run_first_version(f"import json\n{imports}print(json.dumps([{listing}]))"))
    for kind, names in zip(kinds, known, strict=True):
        written = {member: SUBSTITUTES.get(member, member) for member in kind}
        assert [member for member, other in written.items() if other.value not in names] == []
        assert all(type(other) is kind for other in written.values())


def test_the_first_version_reads_a_substitute_and_this_one_the_real_name(monkeypatch, tmp_path):
    monkeypatch.setitem(SUBSTITUTES, Reason.HUNG, Reason.CHECK_FAILED)
    record = replace(RECORD, cause=Cause(Reason.HUNG, "hangs"))
    value = codec.encode(record)
    assert codec.decode_as(GroupRecord, value) == record
    events = EventLog(tmp_path / "events.jsonl")
    event = events.emit("yrnode", EventType.VERSION_REACHED, record.cause)
    events.flush()
    assert EventLog(tmp_path / "events.jsonl").list_events_after(0) == [event]
    code = """
from yrnode.model.group import GroupRecord
from yrnode.store.codec import decode_as
from yrnode.telemetry.event_file import parse_event
record, event = decode_as(GroupRecord, input().encode()), parse_event(input())
print(record.cause.reason.value, event.type.value, event.reason)
"""
    output = run_first_version(code, f"{value.decode()}\n{(tmp_path / 'events.jsonl').read_text()}")
    assert output.split() == ["check-failed", "protocol-mismatch-resolved", "check-failed"]


def test_the_substitute_of_a_later_version_decides_and_its_real_name_is_kept():
    data = json.loads(codec.encode(RECORD))
    data["cause"]["exact_reason"] = future.REASON
    read = codec.decode_as(GroupRecord, json.dumps(data).encode())
    assert read.cause.reason is Reason.EXITED
    assert json.loads(codec.encode(read)) == data
