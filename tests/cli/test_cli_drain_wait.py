"""Which components `yrnode drain` waits for after the last request."""

from argparse import Namespace
from unittest.mock import Mock

import pytest

from yrnode.cli import drain
from yrnode.model.event import EventType


@pytest.mark.parametrize(("is_needed", "polls"), [(True, 1), (False, 2)])
def test_a_router_that_has_to_run_again_is_not_awaited(is_needed, polls):
    event = {"type": EventType.DRAINED, "target": "a"}
    answers = []
    for state in ("ready", "stopped"):
        components = {"router": {"state": state, "should_run": is_needed}}
        answers += [{"node": "a", "components": components, "drain": None}, [event]]
    client = Mock(get_json=Mock(side_effect=answers))
    assert drain._wait_until_stopped(client, ["router"], 0, Namespace(timeout=60)) == event
    assert client.get_json.call_count == 2 * polls
