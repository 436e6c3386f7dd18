"""The backends of the router and the progress of a drain, in the status and on the command line."""

from __future__ import annotations

from typing import Any

from tests.api.fake_node_handle import snapshot
from yrnode.api.status import build_status
from yrnode.cli.status import format_text
from yrnode.cli.status_details import find_details
from yrnode.model.identity import DaemonIdentity
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, DrainStatus, Role, RouterStatus

PREFILL = Backend("rank/p/0", "p", "n0", Role.PREFILL, "http://10.0.0.1:6600", ("n0",))
DECODE = Backend("rank/d/0", "d", "n1", Role.DECODE, "http://10.0.0.2:6600", ("n1",))
BACKENDS = {
    PREFILL.url: BackendStatus(PREFILL, DesiredBackend(Desired.PRESENT, "ready, generation 3"), listed=True),
    DECODE.url: BackendStatus(DECODE, DesiredBackend(Desired.ABSENT, "n1 starting"), listed=True, draining=True),
}


def get_status(**facts: Any) -> dict[str, Any]:
    return build_status(snapshot(**facts), DaemonIdentity("n0", "lab", "9", 0.0), 1000.0, 2_000_000_000.0)


def test_a_node_without_a_router_and_a_drain() -> None:
    status = get_status()
    assert (status["router"], status["drain"]) == (None, None)
    assert not any("drain" in line for line in format_text(status))


def test_the_backends_of_the_router() -> None:
    status = get_status(router=RouterStatus("ascend-proxy", "http://10.0.0.1:8000", BACKENDS, ("http://10.9.9.9:1",)))
    prefill, decode = status["router"].pop("backends")
    expected = {"rank": "rank/p/0", "group": "p", "node": "n0", "role": "prefill", "url": PREFILL.url, "state": "in"}
    assert prefill == {**expected, "desired": "present", "reason": "ready, generation 3"}
    assert (decode["state"], decode["desired"]) == ("leaving", "absent")
    assert status["router"] == {
        "kind": "ascend-proxy",
        "url": "http://10.0.0.1:8000",
        "unknown_backends": ["http://10.9.9.9:1"],
        "error": "",
    }
    status = get_status(router=RouterStatus("x", "y", BACKENDS))
    assert format_text(status)[-1].endswith("1 of 2 ranks registered")
    details = find_details("router", status)
    assert details is not None
    assert details.lines[-1].split()[:4] == ["rank/d/0", "n1", "decode", "leaving"]


def test_a_router_that_yrnode_cannot_manage() -> None:
    lines = format_text(get_status(router=RouterStatus("command", "http://10.0.0.1:8000", error="custom command")))
    assert any("custom command" in line for line in lines)


def test_the_progress_of_a_drain() -> None:
    drain = DrainStatus(990.0, 1290.0, deregistered=True, unfinished_requests=2, detail="rank/p/0 has 2")
    status = get_status(drain=drain)
    assert status["drain"]["remaining_s"] == 290.0
    assert (status["drain"]["unfinished_requests"], status["drain"]["deregistered"]) == (2, True)
    assert any("290 s" in line and "rank/p/0 has 2" in line for line in format_text(status))
    overdue = get_status(drain=DrainStatus(990.0, 900.0))
    assert (overdue["drain"]["remaining_s"], overdue["drain"]["unfinished_requests"]) == (0.0, None)
    assert any("unknown" in line for line in format_text(overdue))
