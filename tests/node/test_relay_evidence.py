"""The daemon answers the traffic check from its revisions and its relay's records."""

import threading

from tests.node.test_replica_watch import CAPACITY, WatchedReplicas
from yrnode.model.revision import RolloutState
from yrnode.node.routing import relay_evidence
from yrnode.node.routing.relay_evidence import TrafficQuery, build_evidence


async def compare_blue(replicas):
    replicas.run({"blue": RolloutState(replicas.new, good=replicas.old)})
    recent = replicas.watch.requests
    recent.is_recorded = True
    for request in recent.list_since(0):
        request.record.is_inference = True
    query = TrafficQuery({"blue": ("green",)})
    evidence = await build_evidence(query, recent, replicas.watch.get_revisions(), replicas.create_snapshot())
    return evidence.groups["blue"]


async def test_another_capacity_explains_no_error_but_a_lost_adapter_does(monkeypatch):
    replicas = WatchedReplicas(monkeypatch, CAPACITY)
    replicas.reject(status=422)
    replicas.reject(status=404, error="unknown_model", model="sql")
    evidence = await compare_blue(replicas)
    assert [error.error for error in evidence.errors] == ["status 422"]
    assert ["LoRA adapters" in change.text for change in evidence.changes] == [True]


async def test_the_comparison_does_not_run_in_the_event_loop(monkeypatch):
    threads = []
    find_evidence = relay_evidence.find_evidence

    def record_thread(*arguments):
        threads.append(threading.current_thread())
        return find_evidence(*arguments)

    monkeypatch.setattr(relay_evidence, "find_evidence", record_thread)
    await compare_blue(WatchedReplicas(monkeypatch))
    assert [thread is threading.current_thread() for thread in threads] == [False]
