"""The states of a component, the operations between them, and the diagram in the documentation."""

from __future__ import annotations

import re

import pytest

from tests.support.pages import ROOT
from yrnode.model.lifecycle import (
    RUNNING,
    TRANSITIONS,
    WITH_PROCESS,
    ComponentOperation,
    ComponentState,
    Tier,
    get_next_state,
    render_diagram,
)


def test_every_state_can_be_reached() -> None:
    assert set(TRANSITIONS) == set(ComponentState)
    reached, new = {ComponentState.STOPPED}, [ComponentState.STOPPED]
    while new:
        targets = set(TRANSITIONS[new.pop()].values()) - reached
        reached |= targets
        new += targets
    assert reached == set(ComponentState)


def test_every_operation_is_allowed_in_some_state_and_requested_by_a_decision() -> None:
    assert {operation for operations in TRANSITIONS.values() for operation in operations} == set(ComponentOperation)
    files = (ROOT / "yrnode/policy/components" / name for name in ("component.py", "successors.py"))
    decisions = "".join(file.read_text("utf-8") for file in files)
    assert [o for o in ComponentOperation if not re.search(rf"\bComponentOperation\.{o.name}\b", decisions)] == []


@pytest.mark.parametrize("state", ComponentState)
def test_every_state_can_be_stopped(state: ComponentState) -> None:
    stopped = get_next_state(state, ComponentOperation.STOP)
    # Processes and leftovers are removed in the state STOPPING.
    if state in WITH_PROCESS or state is ComponentState.CLEANING:
        assert stopped is ComponentState.STOPPING
        stopped = get_next_state(stopped, ComponentOperation.FINISH_STOP)
    assert stopped is ComponentState.STOPPED


def test_a_process_begins_with_start_and_ends_with_stop() -> None:
    for state, operations in TRANSITIONS.items():
        for operation, target in operations.items():
            if target in RUNNING and state not in RUNNING:
                assert (state, operation) == (ComponentState.CLEANING, ComponentOperation.START)
            if state in RUNNING and target not in RUNNING:
                assert (operation, target) == (ComponentOperation.STOP, ComponentState.STOPPING)


def test_an_operation_that_the_state_does_not_allow_is_an_error() -> None:
    with pytest.raises(ValueError, match=r"start.*ready"):
        get_next_state(ComponentState.READY, ComponentOperation.START)


def test_tiers_are_in_the_order_of_their_start() -> None:
    expected = [Tier.ETCD, Tier.COORDINATOR, Tier.CACHE, Tier.SERVICE, Tier.ENGINE, Tier.ROUTER, Tier.RELAY]
    assert sorted(Tier, key=lambda tier: tier.order) == expected


def test_the_diagram_has_every_transition() -> None:
    lines = render_diagram().splitlines()
    assert lines[:2] == ["stateDiagram-v2", "    [*] --> stopped"]
    shown = {
        (ComponentState(state), ComponentOperation(operation), ComponentState(target))
        for line in lines[2:]
        for state, target, operation in re.findall(r"^ {4}([a-z]+) --> ([a-z]+): ([a-z-]+)$", line)
    }
    table = {(s, o, t) for s, operations in TRANSITIONS.items() for o, t in operations.items() if s is not t}
    assert shown == table
    assert len(lines) == len(table) + 2


def test_the_documentation_has_the_same_diagram() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text()
    blocks = [block.strip("\n") for block in re.findall(r"^```mermaid\n(.*?)^```", text, re.MULTILINE | re.DOTALL)]
    states = [block for block in blocks if block.startswith("stateDiagram-v2")]
    assert states == [render_diagram()], "write the output of `python -m yrnode.model.lifecycle` to ARCHITECTURE.md"
