"""The steps of a recovery inside the engines, as n0 decides them. n0, n1 and n2 have two ranks each."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.node.test_warning_events import list_events
from tests.policy.incident_snapshots import NODES, change_group, cluster, fault, get_status, lose
from tests.policy.snapshots import DEATH, ME, RANKS, record, view
from tests.policy.test_policy_hang import NO_CPU, missed, stalled
from tests.policy.test_policy_hang import create as checked
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import fail, ok
from yrnode.model.cluster import OperatorRequest
from yrnode.model.engine_recovery import EnginePoll, EngineRecovery, EngineState, EngineStatus, RankLoss
from yrnode.model.facts import ComponentView
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.transitions import apply_operation
from yrnode.policy import plan
from yrnode.policy.group import decision
from yrnode.policy.ranks.delivery import find_fault
from yrnode.policy.ranks.engine_recovery import list_polled_ranks
from yrnode.programs.vllm.client.fault_tolerance import parse_engine_status

PLACES = {f"rank/serve/{number}": NODES[number // 2] for number in range(6)}
HEALTHY, WAITING = EngineStatus(EngineState.HEALTHY), EngineStatus(EngineState.UNHEALTHY, "RuntimeError")
MASKS_4 = replace(WAITING, unreachable_ranks=frozenset({4}))
ACTIVE = EngineRecovery(1, 1, 1, cause=Cause(Reason.ENGINE_FAULT, "had an exception"))
ATTEMPT, NONE = replace(ACTIVE, request_id="a"), EngineRecovery()
KILLED = view(RANKS[1], exit_cause=DEATH)
PAUSE = {"all": OperatorRequest(1, paused=True)}


def create(recovery: EngineRecovery, statuses: list[Any], *views: ComponentView, **poll: Any) -> Snapshot:
    """`statuses`: of the first remaining ranks."""
    current, ranks = record(recovery=recovery), [rank for rank in PLACES if rank not in recovery.lost_ranks]
    polled = EnginePoll(current.order, dict(zip(ranks, statuses, strict=False)), True, None, 29000)
    polled = replace(polled, **{"keeps_request_id": True, **poll})
    layouts = {"serve": GroupLayout(NODES, rank_count=6, tolerant_ranks=PLACES)}
    return change_group(
        cluster(current, *views, group_layouts=layouts, engine_polls={"serve": polled}), ready_since=0.0
    )


def without(node: str) -> EngineRecovery:
    """The group has scaled down by both ranks of the node."""
    ranks = tuple(rank for rank, place in PLACES.items() if place == node)
    return EngineRecovery(3, 1, 1, (RankLoss(ranks, fault(node).cause, fault(node).at),), 1, (node,))


def decide(s: Snapshot) -> str:
    action = decision.preview_record_update(s.groups["serve"], s)
    return f"{action.operation.value}: {action.cause.describe()}" if action else ""


EXCEPTION, DIED = (
    "rank/serve/0 on n0 had an exception in its engine: RuntimeError",
    "rank/serve/1 on n0 was killed by SIGKILL",
)
RETRY, COMPLETE = "recover: sending retry to the engines", "recover: all ranks serve again"
CASES = {
    "healthy": (create(NONE, [HEALTHY] * 2), ""),
    "exception": (create(NONE, [WAITING]), f"recover: {EXCEPTION}"),
    "answer from before the last step": (create(NONE, [WAITING], record_order=(1, 0, 0)), ""),
    "too many in a row": (create(EngineRecovery(15, 5, 5), [WAITING]), f"restart: {EXCEPTION}"),
    "as many, long ago": (replace(create(EngineRecovery(15, 5, 5), [WAITING]), now=700.0), f"recover: {EXCEPTION}"),
    "death": (create(NONE, [], KILLED), f"recover: {DIED}"),
    "another death during an attempt": (
        create(replace(ATTEMPT, losses=without("n2").losses), [], KILLED),
        f"recover: {DIED}",
    ),
    "a node of an idle group is off": (
        lose(create(NONE, [HEALTHY] * 2), "n2", probed_at=99.0),
        "recover: node n2 did not answer for 45 s",
    ),
    "death before 0.34": (create(NONE, [], KILLED, can_scale_down=False), f"restart: {DIED}"),
    "death during the start": (change_group(create(NONE, [], KILLED), ready_since=None), f"restart: {DIED}"),
    "drill": (create(NONE, [], replace(KILLED, fault_injected=True)), f"restart: {DIED}"),
    "drill that another node has noticed first": (
        create(ACTIVE, [], replace(KILLED, fault_injected=True)),
        f"restart: {DIED}",
    ),
    "such a drill with a hang": (
        create(ACTIVE, [], view(RANKS[1], fault_injected=True)),
        "restart: had an exception",
    ),
    "forged for a group without fault tolerance": (
        replace(create(ATTEMPT, []), group_layouts={}, now=190.0),
        "restart: retry did not succeed within 90 s",
    ),
    "one engine is idle": (create(ACTIVE, [WAITING] * 5 + [HEALTHY]), ""),
    "all wait": (create(ACTIVE, [WAITING] * 6), RETRY),
    "a masked rank answers": (create(ACTIVE, [MASKS_4] * 6), RETRY),
    "a masked rank is silent, and its node can report": (create(ACTIVE, [MASKS_4] * 4 + [None] * 2), ""),
    "its node is absent too": (
        lose(create(ACTIVE, [MASKS_4] * 4 + [None] * 2), "n2"),
        "recover: rank/serve/4 on n2 is unreachable for yrnode and for the other ranks",
    ),
    "attempt fails": (create(ATTEMPT, [replace(WAITING, request_id="a", error="x")]), "restart: retry failed"),
    "its error is not known yet": (create(ATTEMPT, [EngineStatus(EngineState.DEAD)]), ""),
    "dead before an attempt": (
        create(ACTIVE, [EngineStatus(EngineState.DEAD)]),
        "recover: rank/serve/0 on n0 lost a process of its engine",
    ),
    "an earlier one has failed": (create(ATTEMPT, [replace(WAITING, request_id="b", error="x")]), ""),
    "the same without EPLB": (
        create(ATTEMPT, [replace(WAITING, request_id="b", error="x")], can_scale_down=False),
        "",
    ),
    "attempt fails before 0.34": (
        create(ATTEMPT, [replace(WAITING, request_id="b", error="x")], keeps_request_id=False),
        "restart: retry failed",
    ),
    "the exception returns": (
        create(ATTEMPT, [WAITING], executing_ranks=frozenset(RANKS)),
        "restart: another exception followed retry",
    ),
    "a rank that still answers": (
        create(NONE, [], view(RANKS[1], exit_cause=replace(DEATH, still_answers=True))),
        f"restart: {DIED}",
    ),
    "not tested yet": (create(ATTEMPT, [HEALTHY] * 6), ""),
    "test fails": (
        create(ATTEMPT, [HEALTHY] * 6, completion=fail("")),
        "restart: the test request after retry failed",
    ),
    "complete": (create(ATTEMPT, [HEALTHY] * 6, completion=ok("")), COMPLETE),
    "complete in a pause": (
        replace(create(ATTEMPT, [HEALTHY] * 6, completion=ok("")), operator_requests=PAUSE),
        COMPLETE,
    ),
    "exception in a pause": (replace(create(NONE, [WAITING]), operator_requests=PAUSE), ""),
    "before the limit": (replace(create(ATTEMPT, []), now=189.0), ""),
    "at the limit": (replace(create(ATTEMPT, []), now=190.0), "restart: retry did not succeed within 90 s"),
    "a vacated node is off": (lose(create(without("n2"), []), "n2", probed_at=99.0), ""),
    "this node is vacated and stops": (change_group(create(without(ME), []), should_run=False), ""),
}


@pytest.mark.parametrize("name", CASES)
def test_next_step(name: str) -> None:
    assert decide(CASES[name][0]) == CASES[name][1]


@pytest.mark.parametrize(
    ("status", "detail"),
    [
        (None, "rank/serve/1 did not report its status"),
        (HEALTHY, "rank/serve/1 did not notice the fault"),
        (EngineStatus(EngineState.DIAGNOSING), "rank/serve/1 was still diagnosing"),
    ],
)
def test_a_recovery_that_cannot_begin_names_the_engine(status: EngineStatus | None, detail: str) -> None:
    s = replace(create(ACTIVE, [WAITING, status]), now=190.0)
    action = decision.preview_record_update(s.groups["serve"], s)
    assert action is not None
    assert (action.cause.message, action.cause.detail) == ("retry could not begin within 90 s", detail)


BLOCKED = checked(RANKS[0], engine=fail("pid 9 blocked in the kernel for 10 s"), canary=missed(1))
STOPPED = checked(RANKS[0], engine=fail("pid 9 stopped for 3 s", stopped_s=3), canary=missed(1))
STALLED, IDLE = (checked(rank, engine=NO_CPU, progress=stalled(25), canary=missed(2)) for rank in RANKS)
LOSS = (RankLoss((RANKS[1],), DEATH, fault(ME).at),)
REMOVING, REDUCED = replace(ACTIVE, losses=LOSS), EngineRecovery(3, 1, 1, LOSS, 1)
HANGS = {
    "blocked, and the others have raised": (create(ACTIVE, [], BLOCKED), True),
    "blocked while it waits for a lost rank": (create(REMOVING, [], BLOCKED), False),
    "blocked while it carries out the instruction": (create(ATTEMPT, [], BLOCKED), False),
    "stopped meanwhile": (create(ATTEMPT, [], STOPPED), True),
    "stalled": (create(NONE, [HEALTHY] * 2, STALLED, IDLE), True),
    "stalled during a recovery": (create(ACTIVE, [], STALLED, IDLE), False),
    "stalled until a postponed recovery begins": (create(NONE, [WAITING] * 2, STALLED, IDLE), False),
    "stalled beside a lost rank": (replace(create(REDUCED, [], STALLED, checked(RANKS[1])), now=700.0), True),
}


@pytest.mark.parametrize("name", HANGS)
def test_a_recovery_explains_a_stall_but_hides_no_hang(name: str) -> None:
    s, hangs = HANGS[name]
    assert (find_fault(s.components[RANKS[0]], s) is not None) == hangs


def test_a_drill_that_has_passed_without_a_restart_no_longer_counts() -> None:
    action = ComponentAction(ComponentOperation.MARK_RECOVERED, RANKS[0], DEATH)
    before = view(RANKS[0], ComponentState.UNHEALTHY, fault_injected=True)
    assert not apply_operation(before, action, 0.0).fault_injected


def test_lost_ranks_stop_and_do_not_start_again() -> None:
    def list_operations(*views: ComponentView) -> list[object]:
        return [a.operation for a in plan.decide_actions(create(without(ME), [], *views)) if a.name in RANKS]

    assert list_operations() == [ComponentOperation.STOP] * 2
    assert list_operations(*(view(name, ComponentState.STOPPED) for name in RANKS)) == []


@pytest.mark.parametrize(
    ("s", "headline"),
    [
        (create(ACTIVE, []), "NOT SERVING: serve is recovering"),
        (lose(create(without("n2"), []), "n2"), "REDUCED for 12 s: serve is ready (with 4 of 6 ranks)"),
        (
            replace(create(NONE, [WAITING], changed_at=97.0), operator_requests=PAUSE),
            "NOT SERVING for 3 s: serve is unhealthy",
        ),
    ],
)
def test_headline(s: Snapshot, headline: str) -> None:
    assert get_status(s)["service"]["headline"].startswith(headline)


def test_status_advises_no_restart_for_an_earlier_loss_during_a_recovery() -> None:
    assert len(get_status(create(REDUCED, []))["problems"]) == 1
    assert get_status(create(replace(REDUCED, cause=ACTIVE.cause), []))["problems"] == []


def test_a_node_that_is_ready_again_names_its_lost_rank() -> None:
    reduced = create(REDUCED, [], view(RANKS[1], ComponentState.STOPPED))
    event = list_events(create(NONE, [], KILLED), reduced, target="yrnode")[-1]
    assert event.message == "after 0.0 s, but without rank/serve/1"


def test_a_service_of_the_group_is_not_polled() -> None:
    s = create(NONE, [])
    rank = s.components[RANKS[0]]
    service = replace(rank, spec=replace(rank.spec, name="service/serve/store"))
    s = replace(s, components={**s.components, service.name: service})
    group = replace(s.groups["serve"], members=(service.name, *RANKS))
    assert list_polled_ranks(group, s) == list(RANKS)


def test_the_mask_has_several_numbers_for_a_rank_with_tensor_parallelism() -> None:
    body = b'{"engines":[{"id":0,"status":"unhealthy","fault_info":"RuntimeError","mask":[0,0,0,1,0,0]}]}'
    assert parse_engine_status(body, 3) == replace(WAITING, unreachable_ranks=frozenset({1}))


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"engines":[]}', b'{"engines":[1]}', b'{"engines":[{"status":"new"}]}']
)
def test_an_unknown_status_is_no_answer(body: bytes) -> None:
    assert parse_engine_status(body, 2) is None
