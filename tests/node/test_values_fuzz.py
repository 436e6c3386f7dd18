"""100,000 damaged values in etcd, in files and in etcd's responses cause no exceptions."""

from __future__ import annotations

import contextlib
import json
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.policy.incident_snapshots import fault, incident
from tests.policy.snapshots import TIERS, spec
from tests.support.cluster_file import cluster_file
from tests.support.node_state import create_node_state, record_action
from yrnode.api.status import build_status
from yrnode.cli import status as shown
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence, NodeRegistration, OperatorRequest
from yrnode.model.event import EventType
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.incident import ComponentIncident, NodeHealth, Problem
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.revision import (
    ComponentRollout,
    CurrentRevision,
    Revision,
    RevisionCheck,
    RevisionReport,
    RolloutRequest,
    RolloutState,
)
from yrnode.node import state
from yrnode.node.decisions import decide_actions
from yrnode.node.persisted_state import ETCD_DATA_FILE, REQUESTS_FILE, PersistedState
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.installation import follow_revisions, set_current_revision
from yrnode.node.revisions.startup import create_library, find_local_config, load_revisions
from yrnode.node.runner.start_times import StartTimeHistory
from yrnode.policy.plan import get_next_deadline
from yrnode.policy.revisions.current import choose_current, list_needed_revisions, should_store_current
from yrnode.process import instance_record, json_file
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.store import codec, wire
from yrnode.store.cluster import apply_events
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, KeyValue
from yrnode.telemetry.event_file import parse_event
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.metrics import Metrics

SEED = 14
IN_ETCD, IN_FILES, IN_ANSWERS = 80_000, 2_000, 18_000
KEYS = ClusterKeys("c")
FAULT = fault("n1", 1.7e9)
OLD, NEW = (Revision(n, str(cluster_file(2, ranks=n, cache=True, first=20000)), "root", 1.7e9) for n in (1, 2))
ROLLOUT = RolloutState(NEW.id, 1, OLD.id)
REPORT = RevisionReport(
    NEW.id, RevisionCheck(NEW.id), True, {"etcd": ComponentRollout(ROLLOUT, ComponentState.READY)}, {"serve": 9}
)
RECORD = GroupRecord(
    3,
    GroupState.RUNNING,
    Cause(Reason.EXITED, "exited", "why"),
    nodes=("n0", "n1"),
    written_at=1.7e9,
    written_by="n1",
    began_at=FAULT.at,
    incident=incident(FAULT, is_final=False),
    rollout=ROLLOUT,
)
PEER = NodeRegistration(
    "i",
    "boot",
    "1.0",
    published_at=1.7e9,
    accepted_requests={"serve": 1},
    facts={"CANN": "8.5"},
    health=NodeHealth(
        (ComponentIncident("worker", incident(FAULT, "n1/7")),), (Problem(FAULT.cause, FAULT.at),), revisions=REPORT
    ),
)
VALID: dict[str, bytes] = {
    KEYS.etcd_data_id: b"0123456789abcdef0123456789abcdef",
    KEYS.record("serve"): codec.encode(RECORD),
    KEYS.phase_report("serve", "n1"): codec.encode(PhaseReport(3, Phase.READY, "x", "detail", 1234, (FAULT,))),
    KEYS.operator_request("serve"): codec.encode(
        OperatorRequest(3, True, True, 5.0, "root", "to see", 1.7e9, rollout=RolloutRequest(OLD.id, 2, ("cache",)))
    ),
    KEYS.operator_request("all"): codec.encode(OperatorRequest(3, requested_by="root")),
    KEYS.operator_request("ghost"): codec.encode(OperatorRequest(3, requested_by="root")),
    KEYS.current_revision: codec.encode(CurrentRevision(NEW.id, "root", 1.7e9)),
    KEYS.operator_request("cache"): codec.encode(OperatorRequest(3, rollout=RolloutRequest(OLD.id, 2, ("serve",)))),
    KEYS.operator_request("etcd"): codec.encode(OperatorRequest(3, rollout=RolloutRequest(OLD.id, 2, node="n0"))),
    KEYS.fence("n1"): codec.encode(Fence("root", "off", 1.7e9)),
    KEYS.node("n1"): codec.encode(PEER),
    KEYS.node("ghost"): codec.encode(PEER),
    KEYS.root + "groups/serve/members/n1/\udcff": b"x",
}
ODD = [
    *("1e999", "-1e999", "NaN", "Infinity", "1e300", "-1", "0", "1", "1.5", "true", "null", "[]", "{}", '""'),
    *(
        "9" * 20,
        "9" * 400,
        "9" * 5000,
        '"\\ud800"',
        '"\\u0000\\u001b[2J"',
        '"running"',
        '"failed"',
        '"clean"',
        '"999999999-00000000"',
        '"../../x"',
        "68719476735",
    ),
    json.dumps("x" * 3000),
    "[" * 3000,
    '{"a":' * 500 + "1" + "}" * 500,
]


def damage(rng: random.Random, value: bytes) -> bytes:
    """Change one field or some bytes of the value, or replace it."""
    how = rng.random()
    if how < 0.7 and value.startswith(b"{"):
        found = json.loads(value)
        mark = "\x01"
        where = found
        while True:
            key = rng.choice(list(where) if isinstance(where, dict) else range(len(where)))
            if not (isinstance(where[key], dict | list) and where[key]) or rng.random() < 0.3:
                break
            where = where[key]
        where[key] = mark
        return json.dumps(found).replace(json.dumps(mark), rng.choice(ODD)).encode()
    if how < 0.9:
        changed = bytearray(value)
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(changed))
            changed[at : at + rng.randint(0, 3)] = rng.randbytes(rng.randint(0, 3)) or b'"'
        return bytes(changed)
    return rng.choice(ODD).encode() if how < 0.95 else rng.randbytes(rng.randint(0, 50))


def show(w: state.NodeState, now: float) -> None:
    """Build the status, its text, and the metrics."""
    s = w.create_snapshot(now)
    found = json.loads(
        json.dumps(build_status(s, DaemonIdentity("n0", "c", "1.0", 1.7e9), now, time.time()), allow_nan=False)
    )
    assert "\n".join(shown.format_text(found)).encode()
    assert Metrics("n0", "1.0", lambda: s).render()


def create_state_with_two_revisions(file: Path) -> state.NodeState:
    file.write_text(OLD.text)
    local = find_local_config(str(file), "n0")
    loaded = load_revisions(local) | {NEW.id: local.renderer.load_revision(NEW)}
    found = create_library(local, loaded, KnownSecrets()).node_state
    set_current_revision(found, NEW.id, found.revisions.rendered)
    return found


@pytest.mark.long
def test_damaged_values_in_etcd(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("ERROR")
    rng, now = random.Random(SEED), time.monotonic()
    w = create_state_with_two_revisions(tmp_path / "cluster.yaml")
    w.etcd_available = w.cluster_synced = True
    applied = 0
    for batch in range(IN_ETCD // 100):
        events = []
        for i in range(100):
            key = rng.choice(list(VALID))
            revision = batch * 100 + i + 1
            value = VALID[key] if rng.random() < 0.05 else damage(rng, VALID[key])
            events.append(KeyEvent(key, revision, KeyValue(key, value, 1, revision, 1)))
        w.update_cluster(apply_events(w.cluster, events, KEYS, w.names), now)
        follow_revisions(w, now)
        for decide in (choose_current, list_needed_revisions, should_store_current):
            decide(w.create_snapshot(now))
        # valid values are applied as in the daemon
        for action in decide_actions(w.create_snapshot(now, 0.5)):
            if not isinstance(action.operation, ComponentOperation):
                record_action(w, action, now)
                applied += 1
        get_next_deadline(w.create_snapshot(now))
        if batch % 8 == 0:
            show(w, now)
    assert applied > 100, "some of the values are valid"
    assert w.operator_requests.keys() <= {"serve", "all", "cache", "etcd"}


def test_damaged_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, persisted = random.Random(SEED), PersistedState(tmp_path)
    w = create_node_state([spec(name) for name in TIERS], 0.0, "n0")
    view = w.groups["serve"]
    persisted.save_group(view).result()
    persisted.save_etcd_data("abc", True).result()
    persisted.save_requests(
        {"worker": Cause(Reason.OPERATOR, "stop")}, {"serve": OperatorRequest(3, requested_by="root")}
    ).result()
    starts = {"etcd": {"config_digest": "x", "seconds": [1.0]}}
    kept = instance_record.InstanceRecord(
        "etcd", "i", 1, "m", "h", "b", 5, instance_record.ProcessId(1, 2), ready_at=5.0, shared_memory=("x",)
    )
    json_file.write_json(tmp_path / "start-times.json", starts)
    kept.save(tmp_path / "etcd.json")
    revisions = RevisionFiles(tmp_path)
    revisions.save_text(NEW)
    revisions.save_state(SavedRevisions(NEW.id, {"serve": OLD.id}, {"etcd": ROLLOUT}))

    (tmp_path / "events.jsonl").write_text(
        json.dumps(EventLog(None).emit("x", EventType.STOPPED, Cause(Reason.EXITED, "z")).to_dict())
    )

    def load_record(path: Path) -> None:
        with contextlib.suppress(json_file.UnreadableFile):
            instance_record.load_record(path)

    def load_event(path: Path) -> None:
        with contextlib.suppress(ValueError):
            json.dumps(parse_event(path.read_bytes()).to_dict(), allow_nan=False)

    readers: dict[Path, Callable[[Path], Any]] = {
        tmp_path / "groups/serve.json": lambda _: persisted.load_group(view),
        tmp_path / ETCD_DATA_FILE: lambda _: persisted.load_etcd_data(),
        tmp_path / REQUESTS_FILE: lambda _: persisted.load_requests(),
        tmp_path / "start-times.json": StartTimeHistory,
        tmp_path / "etcd.json": load_record,
        tmp_path / "events.jsonl": load_event,
        tmp_path / "revisions.json": lambda _: revisions.load_text(revisions.load_state().current),
        tmp_path / f"revisions/{NEW.id}.json": lambda _: revisions.load_text(NEW.id),
    }
    valid = {path: path.read_bytes() for path in readers}
    monkeypatch.setattr(json_file, "rename_unreadable", lambda _: None)
    for _ in range(IN_FILES):
        path = rng.choice(list(readers))
        path.write_bytes(damage(rng, valid[path]))
        readers[path](path)


def test_damaged_responses_of_etcd() -> None:
    rng = random.Random(SEED)
    kv = {"key": "YQ==", "value": "YQ==", "create_revision": "1", "mod_revision": "2", "version": "1", "lease": "5"}
    head = {"revision": "5", "cluster_id": "1", "member_id": "2"}
    answers = [
        (wire.listing("a", 0), {"header": head, "kvs": [kv], "count": "1"}),
        (wire.get("a"), {"header": head, "kvs": [kv]}),
        (wire.fingerprint("a"), {"header": head, "kvs": [kv], "count": "1"}),
        (wire.txn([], [], []), {"header": head, "succeeded": True, "responses": [{"response_range": {"kvs": [kv]}}]}),
        (wire.grant(5), {"header": head, "ID": "7", "TTL": "5"}),
        (wire.keepalive(5), {"header": head, "TTL": "5"}),
        (wire.watch("a", 1), {"header": head, "events": [{"type": "PUT", "kv": kv}]}),
        (wire.status(), {"header": head, "dbSize": "5", "raftIndex": "5", "version": "3.5.1"}),
        (wire.alarms(), {"header": head, "alarms": [{"memberID": "5", "alarm": "NOSPACE"}]}),
    ]
    for _ in range(IN_ANSWERS):
        request, answer = rng.choice(answers)
        try:
            found = json.loads(damage(rng, json.dumps(answer).encode()))
            request.parse(found)
        except wire.MALFORMED:
            continue
