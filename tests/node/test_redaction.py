"""Secrets in text from outside are redacted before the text becomes part of the node state."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.policy.snapshots import spec
from tests.support.node_state import create_node_state
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.redaction import Redactor
from yrnode.model.spec import CheckSpec
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState

KNOWN = "planted-known-4e1b"
TEXTS = [f"it said {KNOWN} and went", f"unrecognized arguments: --apikey {KNOWN}", "http://me:secret7@host/ is away"]
SOURCE = Path(__file__).resolve().parents[2] / "yrnode"


def create_state() -> NodeState:
    component = replace(spec("etcd"), checks=(CheckSpec("read", period_s=1.0, timeout_s=1.0),))
    found = create_node_state([component], 0.0, redact=Redactor([KNOWN]))
    found.adopt_component(replace(found.components["etcd"], state=ComponentState.READY, instance="i1", ready_at=0.0))
    return found


WRITERS: dict[str, Callable[[NodeState, Cause], object]] = {
    "exit_cause": lambda node_state, cause: node_state.record_exit("etcd", cause, 1.0),
    "cleanup_blocker": lambda node_state, cause: node_state.record_cleanup("etcd", cause),
    "cause": lambda node_state, cause: node_state.set_cause("etcd", cause),
    "stop_request": lambda node_state, cause: node_state.request_stop("etcd", cause),
    "restart_request": lambda node_state, cause: node_state.request_restart("etcd", cause),
}


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("field", WRITERS)
def test_causes_are_redacted(field: str, text: str) -> None:
    node_state = create_state()
    WRITERS[field](node_state, Cause(Reason.EXITED, text, text, "etcd"))
    cause = getattr(node_state.components["etcd"], field)
    assert is_redacted(cause.message)
    assert is_redacted(cause.detail)
    assert (cause.reason, cause.component) == (Reason.EXITED, "etcd")


@pytest.mark.parametrize("text", TEXTS)
def test_the_cause_of_an_action_is_redacted_in_all_fields(text: str) -> None:
    node_state = create_state()
    cause = Cause(Reason.ETCD_MEMBERSHIP, "was removed from its cluster", text, "etcd")
    node_state.apply_action(ComponentAction(ComponentOperation.STOP, "etcd", cause), 1.0)
    view = node_state.components["etcd"]
    assert view.stop_cause is not None
    assert view.cause is not None
    causes = (view.stop_cause, view.cause, view.last_failure.cause)
    assert [c for c in causes if not is_redacted(c.detail)] == []


@pytest.mark.parametrize("text", TEXTS)
def test_problems_and_their_events_are_redacted(text: str) -> None:
    node_state, events = create_state(), Mock()
    report_problems(node_state, events, "source", {"subject": Cause(Reason.EXITED, text, text)})
    cause = node_state.problems["source"]["subject"].cause
    assert is_redacted(cause.message)
    assert is_redacted(cause.detail)
    assert is_redacted(str(events.emit.call_args))


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("make", [ok, fail])
def test_check_results_are_redacted(make: type[CheckResult], text: str) -> None:
    node_state = create_state()
    assert node_state.record_result("etcd", "i1", "read", make(text), 1.0)
    assert is_redacted(node_state.components["etcd"].checks["read"].last_result.detail)


def test_a_cause_without_secrets_stays_the_same_object() -> None:
    node_state, cause = create_state(), Cause(Reason.EXITED, "exited with code 1", "Address already in use", "etcd")
    node_state.record_exit("etcd", cause, 1.0)
    assert node_state.components["etcd"].exit_cause is cause


def test_a_repeated_detail_is_not_searched_for_secrets_again() -> None:
    node_state, searched = create_state(), []

    def redact(text: str) -> str:
        searched.append(text)
        return text

    node_state.redact = redact
    for at in range(5):
        node_state.record_result("etcd", "i1", "read", ok("http://127.0.0.1:8000/health: 200"), float(at))
    assert searched == ["http://127.0.0.1:8000/health: 200"]


def test_text_is_truncated_only_between_words() -> None:
    """Half a secret would not be recognized any more."""
    cuts = {
        str(path.relative_to(SOURCE))
        for path in SOURCE.rglob("*.py")
        for size in re.findall(r"\[:(\d+)\]", path.read_text("utf-8"))
        if 80 < int(size) < 1000
    }
    # programs without access to secrets; the last one shows a part of a response, truncated between words
    alone = {"programs/datasystem/kv_helper.py", "programs/base/preflight/query_library.py"}
    assert cuts == {*alone, "store/http_transport.py"}


def is_redacted(text: str) -> bool:
    return "***" in text and KNOWN not in text and "secret7" not in text
