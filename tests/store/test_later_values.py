"""What a later version of yrnode has stored is read and shown, or left unchanged if it has a later format."""

import json
import time
from dataclasses import replace

import pytest

from tests.node.test_values_fuzz import KEYS, NEW, RECORD, VALID, create_state_with_two_revisions, show
from tests.support import future
from tests.support.node_state import record_action
from yrnode.model.action import AcceptRequest, ComponentAction, PublishRequest, SaveRecord, WriteRecords
from yrnode.model.cluster import Fence, NodeRegistration, OperatorRequest, RestartRequest
from yrnode.model.engine_recovery import EngineRecovery, RankLoss
from yrnode.model.event import EventType
from yrnode.model.formats import FORMAT
from yrnode.model.group import GroupRecord, Phase, PhaseReport
from yrnode.model.incident import Affected, IncidentSummary
from yrnode.model.revision import CurrentRevision, RolloutRequest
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
def test_unknown_fields_are_ignored_and_unknown_names_are_written_back(record):
    value = encode_later(record)
    read = codec.decode_as(type(record), value)
    assert future.FIELD.encode() not in codec.encode(read)
    assert codec.encode(read).count(future.REASON.encode()) == value.count(future.REASON.encode())
    assert codec.load_record(type(record), json.loads(json.dumps(codec.dump_record(read)))) == read
    assert hash(read) == hash(codec.decode_as(type(record), value))


@pytest.mark.parametrize(
    "record", [*WRITTEN_BACK, Fence("root"), NodeRegistration("i"), PhaseReport(1, Phase.CLEAN)], ids=type
)
def test_every_value_has_the_format_and_is_read_without_it(record):
    data = json.loads(codec.encode(record))
    assert data.pop("format") == FORMAT
    assert codec.decode_as(type(record), json.dumps(data).encode()) == record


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


def remove_added_fields(data):
    return {key: item for key, item in data.items() if key not in (future.FIELD, "format")}


def test_events_of_a_later_version_stay_in_the_file_and_are_served(tmp_path):
    path = tmp_path / "events.jsonl"
    summary = IncidentSummary(RECORD.incident, (Affected("serve"),))
    event = EventLog(None).emit("serve/3", EventType.INCIDENT_OPENED, RECORD.cause, incident=summary)
    later = future.extend(event.to_dict()) | {"type": future.EVENT_TYPE}
    path.write_text(text := json.dumps(later | {"format": FORMAT}) + "\n")
    (read,) = EventLog(path).list_events_after(0)
    assert read.to_dict() == json.loads(text, object_hook=remove_added_fields)
    assert read.format_line().startswith(f"serve/3 {future.EVENT_TYPE}: exited")
    assert {file.name: file.read_text() for file in tmp_path.glob("events.jsonl*")} == {path.name: text}
