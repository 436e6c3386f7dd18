"""When a start counts as stuck, and whose revision has failed then."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NODES, add_group, change_cluster, cluster
from tests.policy.snapshots import record, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.incident import NodeTime
from yrnode.model.lifecycle import ComponentState
from yrnode.policy.ranks.stuck_starts import find_failing_gate, find_stuck_trial
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.start_work import StartWork
from yrnode.programs.vllm.lifecycle.hooks import RankHooks

READY, LOADS = PhaseReport(2, Phase.READY), PhaseReport(2, Phase.STARTING)
STUCK = replace(LOADS, is_stuck=True)
ROLLED_OUT = record(n=2, cause=Cause(Reason.OPERATOR, "rollout"), began_at=NodeTime("n0", 1.0))


@pytest.mark.parametrize(
    ("result", "since", "gate"),
    [(fail("503", answered=1), 60, "gate"), (fail("503", answered=1), 80, ""), (fail("Connection refused"), 1, "")],
)
def test_only_a_process_that_answers_is_judged(result, since, gate):
    checks = {"gate": CheckHistory(result, consecutive_failures=9, failing_since=since)}
    assert find_failing_gate(view("router", ComponentState.STARTING, checks=checks), 100) == gate


@pytest.mark.parametrize(
    ("own", "peer", "peer_began_at", "fails"),
    [
        ((STUCK, STUCK, READY), READY, 0.0, True),
        ((STUCK, STUCK, LOADS), READY, 0.0, False),
        ((STUCK, STUCK), READY, 0.0, False),
        ((STUCK, STUCK, STUCK), LOADS, 0.0, False),
        ((replace(STUCK, generation=1), READY, READY), READY, 0.0, False),
        ((READY, READY, READY), STUCK, 1.0, True),
        ((READY, READY, READY), STUCK, 50.0, False),
    ],
)
def test_a_revision_fails_only_if_nothing_is_at_work(own, peer, peer_began_at, fails):
    s = add_group(cluster(ROLLED_OUT), "peer", record(n=2, nodes=("n2",), began_at=NodeTime("n0", peer_began_at)))
    s = change_cluster(s, reports_by_group={"serve": dict(zip(NODES, own, strict=False)), "peer": {"n2": peer}})
    s = replace(s, group_layouts=s.group_layouts | {"serve": replace(s.group_layouts["serve"], peers=("peer",))})
    assert (find_stuck_trial(s.groups["serve"], s) is not None) == fails
    assert find_stuck_trial(s.groups["serve"], replace(s, last_ready_at={"peer": 50.0})) is None


def process(ticks=0, state="S", pid=5):
    return [ProcessInfo(pid, "VLLM::Worker", state, 1, 1, 0, ticks)]


WORK = {
    "sleeps": (lambda at: (process(), {}), True),
    "polls for a transfer": (lambda at: (process(100 * at), {"stepped_at": at // 30 * 30}), True),
    "compiles": (lambda at: (process(100 * at), {"stepped_at": 0}), False),
    "has just compiled": (lambda at: (process(100 * at), {"stepped_at": at // 190 * 190}), False),
    "starts short compilers": (lambda at: (process(pid=at), {}), False),
    "reads a disk": (lambda at: (process(state="D"), {}), False),
    "cannot be seen": (lambda at: ([], {}), False),
    "answers too late": (lambda at: (process(), {"worked_at": at // 40 * 40, "canary_fails": True}), False),
}


@pytest.mark.parametrize(("read", "rests"), WORK.values(), ids=WORK)
def test_what_counts_as_work(read, rests):
    work = StartWork(0)
    times = [work.measure_rest_s(read(at)[0], [EngineActivity(**read(at)[1])], at) for at in range(200)]
    assert (max(times) >= 120) == rests


@pytest.mark.parametrize(
    ("line", "is_error"),
    [
        ("(Worker pid=7) ERROR 05-02 10:11:12 [connector.py:4] no route", True),
        ("E0502 10:11:12.1 7 transfer.cpp:4] no route", True),
        (
            "(APIServer pid=7) WARNING 05-02 10:11:12 [utils.py:2] this may cause `OSError: Too many open files`",
            False,
        ),
    ],
)
def test_which_line_may_explain_a_stuck_start(line, is_error):
    lines = ["ERROR 05-02 10:10:00 [importing.py:1] no Triton", "INFO:     Application startup complete.", line]
    assert RankHooks("rank/serve/0", None).find_recent_error(lines) == (line if is_error else "")
