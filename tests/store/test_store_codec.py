"""Records in etcd and in files. A value that yrnode cannot have written counts as absent, and can be replaced."""

from __future__ import annotations

import json
import pickle
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, Fence, KnownNames, NodeRegistration, OperatorRequest, is_later
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.limits import DAY_S, END, MAX_NAME_LENGTH
from yrnode.model.revision import CurrentRevision, RolloutState
from yrnode.store import codec
from yrnode.store.cluster import apply_events
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, KeyValue

KEYS = ClusterKeys("c")
NAMES = KnownNames(frozenset({"n0"}), frozenset({"serve", "n0"}))

# Texts may come from operators and programs, names come from the cluster file.
texts = st.one_of(
    st.text(st.characters(exclude_categories=()), max_size=40), st.sampled_from(["é " * 3000, "x" * 9000])
)
names = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=MAX_NAME_LENGTH)
counts = st.integers(0, END - 1)
times = st.floats(0, END - 1)
ports = st.none() | st.integers(1, 65535)
causes = st.builds(Cause, st.sampled_from(Reason), texts, texts, names)
RECORDS: dict[type, st.SearchStrategy[Any]] = {
    GroupRecord: st.builds(
        GroupRecord,
        counts,
        st.sampled_from(GroupState),
        causes,
        counts,
        st.floats(0, DAY_S),
        ports,
        names,
        replacements=counts,
        nodes=st.lists(names, max_size=3).map(tuple),
        rollout=st.builds(RolloutState, names, counts, names, st.booleans(), names, texts),
        written_by=names,
        written_at=times,
    ),
    PhaseReport: st.builds(PhaseReport, counts, st.sampled_from(Phase), names, texts, ports),
    OperatorRequest: st.builds(
        OperatorRequest, counts, st.booleans(), st.booleans(), st.floats(0, DAY_S), texts, texts, times
    ),
    Fence: st.builds(Fence, texts, texts, times),
    NodeRegistration: st.builds(
        NodeRegistration,
        names,
        names,
        names,
        counts,
        names,
        times,
        st.dictionaries(names, counts, max_size=3),
        st.dictionaries(texts, texts, max_size=3),
    ),
}


@pytest.mark.parametrize("kind", RECORDS)
def test_records_can_be_read_after_they_were_written(kind: type) -> None:
    @given(RECORDS[kind])
    def check(record: object) -> None:
        assert codec.decode_as(kind, codec.encode(record)) == record
        assert codec.load_record(kind, json.loads(json.dumps(codec.dump_record(record)))) == record

    check()


@pytest.mark.parametrize(
    ("kind", "value", "wrong"),
    [
        (OperatorRequest, b'{"seq":1e999}', "seq: "),
        (OperatorRequest, b'{"seq":99999999999999999999}', "seq: "),
        (OperatorRequest, b'{"seq":-1}', "seq: "),
        (OperatorRequest, b'{"seq":1,"requested_at":1e300}', "requested_at: "),
        (OperatorRequest, b'{"seq":1,"requested_at":NaN}', "requested_at: "),
        (OperatorRequest, b'{"seq":1,"reason":"\\ud800"}', "Invalid JSON"),
        (OperatorRequest, json.dumps({"seq": 1, "reason": "A" * 5000}).encode(), "reason: "),
        (OperatorRequest, json.dumps({"seq": 1, "reason": "A" * 1_200_000}).encode(), "1200024 bytes"),
        (OperatorRequest, b"[" * 200_000, "recursion"),
        (OperatorRequest, b"\xff", "Invalid JSON"),
        (PhaseReport, b'{"generation":1,"phase":"is gone"}', "phase: "),
        (PhaseReport, b'{"generation":1,"phase":"clean","rpc_port":0}', "rpc_port: "),
        (GroupRecord, b'{"generation":1,"state":"running"}', "cause: "),
        (CurrentRevision, b'{"id":1e999}', "id: "),
    ],
)
def test_the_invalid_field_is_named(kind: type, value: bytes, wrong: str) -> None:
    with pytest.raises(codec.InvalidValueError, match=wrong) as e:
        codec.decode_as(kind, value)
    assert len(str(e.value)) < 500


def put(state: ClusterState, key: str, value: bytes | None, revision: int) -> ClusterState:
    kv = None if value is None else KeyValue(key, value, 1, revision, 1)
    return apply_events(state, [KeyEvent(key, revision, kv)], KEYS, NAMES)


def test_an_invalid_value_is_logged_once_and_can_be_replaced(caplog: pytest.LogCaptureFixture) -> None:
    key = KEYS.operator_request("serve")
    state = put(ClusterState(), key, b'{"seq":1}', 1)
    for revision in (2, 3, 4):
        state = put(state, key, b'{"seq":1e999}', revision)
    assert state.operator_requests == {}
    assert state.invalid_values[key].mod_revision == 4
    (line,) = caplog.messages
    assert line.startswith(f"etcd key {key} is ignored: seq: ")
    state = put(state, key, b'{"seq":-5}', 5)
    assert len(caplog.messages) == 2
    assert put(state, key, None, 6).invalid_values == {}
    state = put(state, key, b'{"seq":7}', 6)
    assert (state.operator_requests["serve"].seq, state.invalid_values) == (7, {})
    state = put(state, key, b"x" * 1_500_000, 8)
    assert len(pickle.dumps(state.invalid_values)) < 1000, "the value itself is not kept"


@pytest.mark.parametrize("key", [KEYS.operator_request("ghost"), KEYS.node("ghost"), KEYS.node("serve")])
def test_names_that_the_cluster_file_does_not_have_are_ignored(key: str, caplog: pytest.LogCaptureFixture) -> None:
    value = (
        codec.encode(NodeRegistration("i", protocol_version=99))
        if key.startswith(KEYS.nodes)
        else codec.encode(OperatorRequest(1, paused=True))
    )
    state = put(ClusterState(etcd_data_id="id"), key, value, 1)
    assert (state.operator_requests, state.nodes) == ({}, {})
    assert "the cluster file has no such" in caplog.text


@given(counts)
def test_every_sequence_number_has_a_later_one(seq: int) -> None:
    assert is_later((seq + 1) % END, seq)
    assert not is_later(seq, (seq + 1) % END)
    assert not is_later(seq, seq)


def test_an_operators_fence_is_part_of_the_cluster_state() -> None:
    state = put(ClusterState(), KEYS.fence("n1"), codec.encode(Fence("root", "powered off")), 3)
    assert state.fences == {"n1": Fence("root", "powered off", mod_revision=3)}
    assert put(state, KEYS.fence("n1"), None, 4).fences == {}


def test_the_revision_of_a_record_is_not_stored_in_it() -> None:
    assert b"revision" not in codec.encode(OperatorRequest(1, mod_revision=7))
