"""The work of a node grows linearly with the cluster. The tests count operations instead of time."""

from __future__ import annotations

import cProfile
import math
import statistics
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import ClassVar

import pytest

from tests.growth import replicas
from tests.growth.cluster_files import SHAPES, WORK
from tests.growth.clusters import (
    GROUP,
    STAGES,
    STATUS_STAGES,
    create_reconcile,
    create_routing,
    create_status,
    create_update,
    make,
)
from yrnode.model.group import GroupOperation
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.revision import RolloutRequest
from yrnode.policy.plan import decide_actions
from yrnode.policy.revisions.assignment import takes_part

SIZES = (16, 32, 64, 128, 256, 512)
LINEAR = 1.1
FILE_SIZES = (16, 64)


class Name(str):
    """Counts comparisons: a search in a tuple is not a call, but quadratic if it is repeated for every name."""

    __slots__ = ()
    compared: ClassVar[int] = 0

    def __hash__(self) -> int:
        """Being in Python, it counts as a call. So does a set that is built again for every name."""
        return str.__hash__(self)

    def __eq__(self, other: object) -> bool:
        Name.compared += 1
        return str.__eq__(self, other)


def steepest(points: list[tuple[int, int]]) -> float:
    """The k of y = c · x^k in the upper half of the points. A constant part hides the growth in the lower half."""
    sizes, counts = zip(*points[len(points) // 2 :], strict=True)
    return statistics.linear_regression([*map(math.log, sizes)], [*map(math.log, counts)]).slope


def operations(work: Callable[[], object]) -> int:
    """The number of function calls, generator steps and comparisons of names."""
    work()
    count = 0

    def note(frame: object, event: str, arg: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = Name.compared
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(None)
    return count + Name.compared - before


@pytest.mark.parametrize("stage", STAGES)
def test_a_reconcile_is_linear_in_the_components(stage: str) -> None:
    assert steepest([(n, operations(create_reconcile(make(stage, ranks=n)))) for n in SIZES]) < LINEAR


@pytest.mark.parametrize("stage", STAGES)
def test_a_reconcile_is_linear_in_the_nodes(stage: str) -> None:
    assert steepest([(n, operations(create_reconcile(make(stage, nodes=n, name=Name)))) for n in SIZES]) < LINEAR


@pytest.mark.parametrize("stage", STATUS_STAGES)
def test_the_status_is_linear_in_the_nodes(stage: str) -> None:
    assert steepest([(n, operations(create_status(make(stage, nodes=n, name=Name)))) for n in SIZES]) < LINEAR


def test_an_update_of_another_node_is_linear_in_the_nodes() -> None:
    assert steepest([(n, operations(create_update(make("quiet", nodes=n, name=Name)))) for n in SIZES]) < LINEAR


def test_the_decision_about_backends_is_linear_in_the_nodes() -> None:
    assert steepest([(n, operations(create_routing(make("quiet", nodes=n, name=Name)))) for n in SIZES]) < LINEAR


@pytest.mark.parametrize("create", [replicas.create_reconcile, replicas.create_status])
@pytest.mark.parametrize("stage", replicas.STAGES)
def test_the_work_of_a_relay_s_node_is_linear_in_the_replicas(stage: str, create: Callable) -> None:
    points = [(n, operations(create(replicas.make_replicas(stage, n, Name)))) for n in (32, 64, 256, 512)]
    assert steepest(points) < LINEAR


def test_finding_the_own_groups_is_linear_when_every_group_has_a_request() -> None:
    def create_search(nodes: int) -> Callable[[], list[str]]:
        state = replicas.make_replicas("drained", nodes, Name)
        state.revisions = replace(state.revisions, assigned=dict.fromkeys(state.group_layouts, ""))
        state.operator_requests = {
            group: replace(request, rollout=RolloutRequest("", 1))
            for group, request in state.operator_requests.items()
        }

        def search() -> list[str]:
            snapshot = state.create_snapshot(0.0)
            return [group for group in state.group_layouts if takes_part(group, snapshot)]

        return search

    assert create_search(32)() == [GROUP]
    assert steepest([(n, operations(create_search(n))) for n in (32, 64, 256, 512)]) < LINEAR


@pytest.mark.parametrize("stage", ["restarting", "lost"])
def test_following_the_incidents_of_many_replicas_is_linear(stage: str, tmp_path: Path) -> None:
    states = {n: replicas.make_replicas(stage, n, Name) for n in (32, 64, 256, 512)}
    assert steepest([(n, operations(replicas.create_tracking(states[n], tmp_path))) for n in states]) < LINEAR
    assert len(states[32].lost_machines) == (16 if stage == "lost" else 0)


@pytest.mark.parametrize(("stage", "serving"), list(zip(replicas.STAGES, (8, 1, 1, 1, 4), strict=True)))
def test_each_cluster_of_replicas_has_the_expected_serving_groups(stage: str, serving: int) -> None:
    assert len(replicas.create_reconcile(replicas.make_replicas(stage, 16))()[-1]["groups"]) == serving


def test_quadratic_growth_is_detected() -> None:
    names = {n: tuple(Name(f"n{i}") for i in range(n)) for n in SIZES}
    square = [(n, operations(lambda n=n: [x in names[n] for x in names[n]])) for n in SIZES]
    assert steepest(square) > 1.8


@pytest.mark.parametrize(
    ("stage", "ranks", "operations"),
    [
        ("quiet", 3, []),
        ("stopping", 3, [ComponentOperation.STOP] * 3),
        ("gathering", 3, []),
        ("clean", 1, [GroupOperation.START]),
        ("starting", 3, []),
    ],
)
def test_each_simulated_cluster_needs_the_expected_operations(
    stage: str, ranks: int, operations: list[object]
) -> None:
    found = [
        a.operation
        for a in decide_actions(make(stage, ranks=ranks, nodes=4).create_snapshot(1000.0))
        if a.operation is not GroupOperation.PUBLISH_PHASE
    ]
    assert found == operations


# The preview tests each prefill group with each decode group, so that shape is quadratic.
@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "shape"), [*product(["render --all"], SHAPES), *product(["apply --dry-run"], SHAPES[:2])]
)
def test_no_function_is_called_for_each_pair_of_nodes(command: str, shape: str, tmp_path: Path) -> None:
    """The sum of all calls would hide that behind those of the YAML parser."""
    few, many = (count_own_calls(WORK[command](nodes, shape, tmp_path)) for nodes in FILE_SIZES)
    factor = 1.5 * FILE_SIZES[1] / FILE_SIZES[0]
    steep = {name for name, count in many.items() if count > max(factor * few[name], 12 * FILE_SIZES[1])}
    assert not steep


def count_own_calls(work: Callable[[], object]) -> Counter[str]:
    """By function of yrnode. Each step of a generator counts."""
    profile = cProfile.Profile()
    profile.runcall(work)
    entries = (entry for entry in profile.getstats() if "/yrnode/" in getattr(entry.code, "co_filename", ""))
    return Counter({repr(entry.code): entry.callcount for entry in entries})
