"""Keys, prefixes, the datasystem's ring, differences of listings, backoff and cluster state."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.ring import encode_ring
from yrnode.model.cluster import ClusterState, KnownNames
from yrnode.model.group import Phase, PhaseReport
from yrnode.store.cluster import apply_events
from yrnode.store.codec import encode
from yrnode.store.datasystem import DatasystemKeys, parse_ring, parse_topology
from yrnode.store.keys import ClusterKeys, get_range_end
from yrnode.store.operations import Delete, KeyEvent, KeyValue, Listing
from yrnode.store.watch import diff_listing
from yrnode.util.timing import Backoff

# Written by two workers of openyuanrong-datasystem 0.8.1 at 127.0.0.1:2184 and 127.0.0.1:21840.
RING = (
    b"\x129\n\x0f127.0.0.1:21840\x12&\x12$059c3598-3a3d-4187-ba9d-f89ba3b3db80\x12P\n\x0e127.0.0.1:2184\x12>\n\x14"
    b"\xff\xff\xff\xff\x03\xfe\xff\xff\xff\x07\xfd\xff\xff\xff\x0b\xfc\xff\xff\xff\x0f\x12$a132dbb2-58b8-481b-9bc5-"
    b"0332c68af5b6\x18\x02\x18\x01"
)


def test_the_keys_of_yrnode() -> None:
    keys = ClusterKeys("prod")
    named = {
        keys.etcd_data_id: ("/yrnode/prod/data-id", ("data-id",)),
        keys.node("n1"): ("/yrnode/prod/nodes/n1", ("nodes", "n1")),
        keys.record("prefill"): ("/yrnode/prod/groups/prefill/record", ("groups", "prefill", "record")),
        keys.phase_report("prefill", "n1"): (
            "/yrnode/prod/groups/prefill/phases/n1",
            ("groups", "prefill", "phases", "n1"),
        ),
        keys.operator_request("rank/prefill/0"): (
            "/yrnode/prod/requests/rank/prefill/0",
            ("requests", "rank/prefill/0"),
        ),
        keys.fence("n1"): ("/yrnode/prod/fences/n1", ("fences", "n1")),
    }
    for key, (text, parts) in named.items():
        assert key == text
        assert keys.parse_key(key) == parts
    assert keys.parse_key("/yrnode/product/data-id") == ()
    assert keys.node("n1").startswith(keys.nodes)
    assert keys.phase_report("g", "n").startswith(keys.phase_reports("g"))
    assert keys.record("g").startswith(keys.groups)
    assert keys.operator_request("n").startswith(keys.operator_requests)
    assert keys.fence("n").startswith(keys.fences)


def test_the_keys_of_the_datasystem() -> None:
    plain, named = DatasystemKeys(), DatasystemKeys("prod")
    assert (plain.topology, named.topology) == ("/datasystem/topology/", "/datasystem/prod/topology/")
    # A datasystem's keys are deleted without those of another one in the same etcd.
    for own, other in ((plain, named), (named, plain)):
        for key in (own.ring, own.topology, own.workers):
            assert (key.startswith(own.prefixes), key.startswith(other.prefixes)) == (True, False)
    assert plain.worker("10.0.0.1:18481") == "/datasystem/cluster/10.0.0.1:18481"
    assert named.ring == "/prod/datasystem/ring/"


@pytest.mark.parametrize("bad", ["", "a/b", "/"])
def test_names_with_a_slash_are_rejected(bad: str) -> None:
    keys = ClusterKeys("prod")
    for make in (ClusterKeys, keys.node, keys.record, keys.fence, DatasystemKeys().worker):
        with pytest.raises(ValueError, match="cannot be part of a key"):
            make(bad)
    with pytest.raises(ValueError, match="every key"):
        Delete("", prefix=True)


def test_the_members_of_a_recorded_ring() -> None:
    assert {address: member.key_suffix for address, member in parse_ring(RING).items()} == {
        "127.0.0.1:21840": ";059c3598-3a3d-4187-ba9d-f89ba3b3db80",
        "127.0.0.1:2184": ";a132dbb2-58b8-481b-9bc5-0332c68af5b6",
    }
    assert parse_ring(b"") == {}


TWO_MEMBERS = (
    "0801123e0a103139322e302e322e31313a3138343831122a0a1480cab5ee0180dea0cb0580f28ba8098086f7840d1210"
    "111111111111111111111111111111111802123e0a103139322e302e322e31323a3138343831122a0a148094ebdc0380"
    "a8d6b90780bcc1960b80d0acf30e121022222222222222222222222222222222"
)


@pytest.mark.parametrize(
    ("value", "states"),
    [
        (TWO_MEMBERS + "18021803220131", {"192.0.2.11:18481": "ACTIVE", "192.0.2.12:18481": "ACTIVE"}),
        (TWO_MEMBERS + "180518042201312a0408021004", {"192.0.2.11:18481": "ACTIVE", "192.0.2.12:18481": "FAILED"}),
        ("08011806220131", {}),
    ],
)
def test_topologies_that_the_protobuf_library_has_encoded(value: str, states: dict[str, str]) -> None:
    assert {address: member.state for address, member in parse_topology(bytes.fromhex(value)).items()} == states


@given(st.integers(0, len(RING)), st.binary(max_size=12))
def test_a_damaged_ring_raises_only_value_errors(at: int, damage: bytes) -> None:
    for parse in (parse_ring, parse_topology):
        with contextlib.suppress(ValueError):
            parse(RING[:at] + damage + RING[at + len(damage) :])


addresses = st.builds(
    lambda octets, port: f"{'.'.join(map(str, octets))}:{port}",
    st.tuples(*[st.sampled_from([1, 10, 11, 110])] * 4),
    st.sampled_from([1848, 18481, 8481, 184, 11848]),
)


@given(st.sets(addresses | st.just("h" * 300 + ":1848"), max_size=6))
def test_a_ring_contains_only_its_members(members: set[str]) -> None:
    assert parse_ring(encode_ring(*members)).keys() == members


@given(st.binary(max_size=6), st.binary(max_size=6))
def test_the_range_of_a_prefix_has_only_its_keys(prefix: bytes, key: bytes) -> None:
    end = get_range_end(prefix)
    inside = key >= prefix and (end == b"\0" or key < end)
    assert inside == key.startswith(prefix)


contents = st.dictionaries(st.sampled_from("abcdef"), st.tuples(st.integers(1, 9), st.sampled_from([b"x", b"y"])))


@given(contents, contents)
def test_the_difference_leads_to_the_present_keys(
    before: dict[str, tuple[int, bytes]], after: dict[str, tuple[int, bytes]]
) -> None:
    known = {key: KeyValue(key, value, revision, revision, 1) for key, (revision, value) in before.items()}
    there = {key: KeyValue(key, value, revision, revision, 1) for key, (revision, value) in after.items()}
    events = diff_listing(known, Listing("", 9, tuple(there[key] for key in sorted(there))))
    state = dict(known)
    for event in events:
        if event.kv is None:
            del state[event.key]
        else:
            assert state.get(event.key) != event.kv
            assert event.store_version == event.kv.mod_revision
            state[event.key] = event.kv
    assert state == there
    assert [event.store_version for event in events] == sorted(event.store_version for event in events)
    assert len({event.key for event in events}) == len(events)


def test_the_backoff_grows_up_to_its_limit_with_random_delays() -> None:
    backoff = Backoff(0.1, 1.0, jitter=0.5)
    waits = [backoff.next_s() for _ in range(50)]
    assert 0.05 <= waits[0] <= 0.1
    assert all(0.5 <= wait <= 1.0 for wait in waits[4:])
    assert len(set(waits)) > 40
    backoff.reset()
    assert backoff.next_s() <= 0.1


REPORTS = st.tuples(
    st.sampled_from(["p", "d"]), st.sampled_from(["n0", "n1", "n2"]), st.none() | st.sampled_from(Phase)
)


@given(st.lists(REPORTS, max_size=12))
def test_one_batch_of_events_has_the_same_result_as_single_events(words: list[tuple[str, str, Phase | None]]) -> None:
    keys = ClusterKeys("c")
    events = []
    for i, (group, node, phase) in enumerate(words):
        key = keys.phase_report(group, node)
        value = b"" if phase is None else encode(PhaseReport(i, phase))
        events.append(KeyEvent(key, i, None if phase is None else KeyValue(key, value, i, i, 1)))
    before = apply_events(ClusterState(), events[:3], keys, KnownNames())
    kept = {group: dict(part) for group, part in before.reports_by_group.items()}
    one_by_one = before
    for event in events[3:]:
        one_by_one = apply_events(one_by_one, [event], keys, KnownNames())
    assert apply_events(before, events[3:], keys, KnownNames()) == one_by_one
    assert before.reports_by_group == kept, "the previous state must not change"
    assert (one_by_one.nodes, one_by_one.records) == (before.nodes, before.records)
    assert one_by_one.nodes is before.nodes, "a part without events stays the same object"
