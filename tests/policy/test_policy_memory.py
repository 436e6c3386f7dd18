"""A new datasystem worker needs memory that ranks still use, or takes the ranks with it when it restarts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import DEATH, ME, RANKS, record, serve, snapshot, spec, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import StoredRecord
from yrnode.model.facts import ComponentView, Failure
from yrnode.model.group import GroupKind, GroupOperation, GroupState
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.memory import MemoryRequirement, MemoryStatus, RetainedMemory
from yrnode.policy.components.memory import RELEASE_MARGIN_S, find_shortage, get_missing_bytes
from yrnode.policy.plan import decide_actions

MIB = 1024**2
NODE_TIMEOUT_S = 55
RELEASE_TIMEOUT_S = NODE_TIMEOUT_S + RELEASE_MARGIN_S
BOTH = frozenset(RANKS)
OTHER_PROCESS = "pid 7 (python)"
S = ComponentState


def retained(size_mib: int, *holders: str) -> RetainedMemory:
    return RetainedMemory(size_mib * MIB, frozenset(holders or BOTH))


def worker(
    free_mib: int, *memory: RetainedMemory, total_mib: int = 1000, waited_s: float = RELEASE_TIMEOUT_S, **fields: Any
) -> ComponentView:
    """A worker in cleanup that needs 256 MiB. The snapshot's time is 100 s."""
    status = MemoryStatus(free_mib * MIB, total_mib * MIB, "MemAvailable", memory, 100.0 - waited_s)
    required = MemoryRequirement(
        256 * MIB, huge_pages=fields.pop("huge_pages", False), client_timeout_s=NODE_TIMEOUT_S
    )
    component = view("worker", fields.pop("state", S.CLEANING))
    return replace(
        component, **{"spec": replace(spec("worker"), required_memory=required), "memory": status, **fields}
    )


def find_restart(*views: ComponentView, **fields: Any) -> Cause | None:
    """Return why the serving group restarts, if it does."""
    actions = decide_actions(snapshot(*views, **fields))
    restarts = (a.cause for a in actions if a.name == "serve" and a.operation is GroupOperation.RESTART)
    return next(restarts, None)


@pytest.mark.parametrize(
    ("component", "holders"),
    [
        (worker(200, retained(60)), RANKS),
        (worker(200, retained(60, RANKS[1])), RANKS[1:]),
        (worker(0, retained(30, RANKS[0]), retained(226)), RANKS),
        # The kernel may report too much. The worker never had more than it needs now.
        (worker(0, retained(9999)), RANKS),
        # The part that another process uses is not needed.
        (worker(200, retained(60), retained(10, OTHER_PROCESS)), RANKS),
    ],
)
def test_ranks_restart_if_only_they_use_the_memory(component: ComponentView, holders: tuple[str, ...]) -> None:
    cause = find_restart(component)
    assert cause is not None
    assert (cause.reason, cause.component, cause.node) == (Reason.INSUFFICIENT_MEMORY, "worker", ME)
    assert ", ".join(holders) in cause.message
    assert "of 256 MiB free, MemAvailable" in cause.detail


@pytest.mark.parametrize(
    "component",
    [
        pytest.param(worker(256, retained(200)), id="enough memory"),
        pytest.param(worker(200, retained(20)), id="not enough without the ranks either"),
        pytest.param(worker(200), id="no old memory"),
        pytest.param(worker(200, retained(60), waited_s=RELEASE_TIMEOUT_S - 0.1), id="ranks may still release it"),
        pytest.param(worker(200, retained(60, *RANKS, OTHER_PROCESS)), id="another process uses it too"),
        pytest.param(worker(200, retained(60, OTHER_PROCESS)), id="only another process uses it"),
        pytest.param(worker(200, retained(60), state=S.STOPPING), id="still stopping"),
        pytest.param(worker(200, retained(60), state=S.READY), id="ready"),
        pytest.param(worker(200, retained(60), memory=None), id="not known"),
    ],
)
def test_ranks_keep_running_in_all_other_cases(component: ComponentView) -> None:
    assert find_restart(component) is None


def test_ranks_keep_running_if_the_worker_could_not_start_anyway() -> None:
    assert find_restart(worker(200, retained(60)), etcd_available=False) is None
    assert find_restart(worker(200, retained(60)), view("etcd", S.BACKOFF)) is None


def test_only_groups_that_use_the_memory_restart() -> None:
    other = replace(serve(record()), name="other", members=("rank/other/0",))
    rank = replace(view(RANKS[0]), spec=replace(spec(RANKS[0]), name="rank/other/0", group="other"))
    cache = replace(serve(record()), name="cache", members=("worker",), kind=GroupKind.CACHE)
    groups = {"serve": serve(record()), "other": other, "cache": cache}
    records = {name: StoredRecord(record(), 7) for name in groups}

    def list_restarted(component: ComponentView) -> set[str]:
        s = snapshot(component)
        s = replace(s, components={**s.components, rank.name: rank}, groups=groups)
        s = replace(s, cluster=replace(s.cluster, records=records))
        return {action.name for action in decide_actions(s) if action.operation is GroupOperation.RESTART}

    assert list_restarted(worker(200, retained(60))) == {"serve"}
    assert list_restarted(worker(200, retained(60, rank.name))) == {"other"}
    # Only both together release enough.
    assert list_restarted(worker(200, retained(30), retained(30, rank.name))) == {"serve", "other"}


def test_the_restart_counts_no_failure_and_the_worker_starts_first() -> None:
    s = snapshot(worker(200, retained(60), cleanup_done=False), group=serve(record(failures=2)))
    (action,) = decide_actions(s)
    assert action.record is not None
    assert (action.record.failures, action.record.backoff_s, action.record.generation) == (2, 0.0, 2)
    stopped = [view(name, S.STOPPED) for name in RANKS]
    stopping = serve(record(GroupState.STOPPING, 2))
    actions = decide_actions(snapshot(worker(300, cleanup_done=True), *stopped, group=stopping))
    assert [(action.operation, action.name) for action in actions] == [(ComponentOperation.START, "worker")]


def test_a_failure_of_a_rank_is_handled_first() -> None:
    cause = find_restart(worker(200, retained(60)), view(RANKS[0], exit_cause=DEATH))
    assert cause is not None
    assert cause.message == DEATH.message


@pytest.mark.parametrize(
    ("component", "reason", "texts"),
    [
        (worker(256), None, ()),
        (worker(10, memory=None), None, ()),
        (worker(200, retained(60)), Reason.INSUFFICIENT_MEMORY, ("rank/serve/0, rank/serve/1",)),
        (worker(200), Reason.INSUFFICIENT_MEMORY, ("; stop other processes or lower datasystem.shared_memory",)),
        (worker(200, retained(20, OTHER_PROCESS)), Reason.INSUFFICIENT_MEMORY, (OTHER_PROCESS, "; stop other")),
        (worker(200, total_mib=255), Reason.CONFIGURATION, ("; lower datasystem.shared_memory",)),
        (worker(0, total_mib=0, huge_pages=True), Reason.CONFIGURATION, ("vm.nr_hugepages",)),
    ],
)
def test_a_worker_without_enough_memory_says_what_to_do(
    component: ComponentView, reason: Reason | None, texts: tuple[str, ...]
) -> None:
    cause = find_shortage(component)
    assert (cause and cause.reason) == reason
    assert (get_missing_bytes(component) > 0) is (cause is not None)
    assert all(cause is not None and text in cause.message for text in texts)


# Ranks restart with their worker, if the cluster file says so


def restarted(started_ticks: int, state: ComponentState = S.READY, **fields: Any) -> ComponentView:
    restarts_groups = fields.pop("restarts_groups", True)
    component = view("worker", state, started_ticks=started_ticks, **fields)
    return replace(component, spec=replace(spec("worker"), restarts_groups=restarts_groups))


@pytest.mark.parametrize("state", [S.READY, S.UNHEALTHY])
def test_ranks_restart_with_their_worker(state: ComponentState) -> None:
    ranks = [view(name, started_ticks=50) for name in RANKS]
    assert find_restart(restarted(49, state), *ranks) is None
    cause = find_restart(restarted(51, state, last_failure=Failure(90.0, DEATH)), *ranks)
    assert cause is not None
    assert (cause.reason, cause.component, cause.node) == (Reason.WORKER_RESTARTED, "worker", ME)
    assert DEATH.message in cause.detail
    # One rank that was started later does not change that.
    assert find_restart(restarted(51, state), ranks[0], view(RANKS[1], started_ticks=60)) is not None


@pytest.mark.parametrize(
    "component",
    [
        pytest.param(restarted(51, restarts_groups=False), id="not configured"),
        pytest.param(restarted(51, S.STARTING), id="not ready yet"),
        pytest.param(restarted(51, S.BACKOFF), id="not started yet"),
    ],
)
def test_ranks_keep_running_without_a_new_ready_worker(component: ComponentView) -> None:
    assert find_restart(component, *(view(name, started_ticks=50) for name in RANKS)) is None


# Problems of the host are no failures


@pytest.mark.parametrize("reason", [Reason.LEFTOVERS, Reason.DISK_FULL, Reason.INTERNAL_ERROR])
def test_a_problem_of_the_host_is_no_failure_and_delays_the_next_start(reason: Reason) -> None:
    problem = Cause(reason, "could not be started: no space left on device (/x)")
    s = snapshot(view(RANKS[0], S.STARTING, exit_cause=problem), group=serve(record(failures=2)))
    (restart,) = [action for action in decide_actions(s) if action.name == "serve"]
    assert restart.record is not None
    assert (restart.operation, restart.record.failures) == (GroupOperation.RESTART, 2)
    assert (restart.record.backoff_s, restart.cause.component) == (3.0, RANKS[0])
    (stop,) = decide_actions(snapshot(view("worker", S.STARTING, exit_cause=problem)))
    assert (stop.operation, stop.name, stop.cause.is_failure) == (ComponentOperation.STOP, "worker", False)
    stopped = view("worker", S.STOPPING, fully_stopped=True, stop_cause=problem)
    (back_off,) = decide_actions(snapshot(stopped))
    assert (back_off.operation, back_off.delay_s) == (ComponentOperation.BACK_OFF, 3.0)
