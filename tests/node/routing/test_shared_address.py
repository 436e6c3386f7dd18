"""How the daemon repeats an update of keepalived's files that has failed."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

import pytest

from yrnode.node.routing import shared_address


def run_at_once(function: Callable[..., None], *arguments: object) -> Future[None]:
    future: Future[None] = Future()
    try:
        function(*arguments)
        future.set_result(None)
    except OSError as e:
        future.set_exception(e)
    return future


@pytest.mark.parametrize(
    ("failures", "changed_at", "called_at"),
    [
        (0, 99, [0]),
        (2, 99, [0, 2, 4]),
        (99, 99, [0, 2, 4, 7, 12, 21]),
        (4, 9, [0, 2, 4, 7, 9]),
    ],
)
def test_a_failed_update_waits_unless_it_has_changed(
    failures: int, changed_at: int, called_at: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[int] = []

    def reload(_: bool) -> None:
        calls.append(now)
        if len(calls) <= failures:
            raise OSError("nft has failed")

    monkeypatch.setattr(shared_address.Lane, "submit", staticmethod(run_at_once))
    update = shared_address._Update(reload)
    for now in range(30):
        ended_calls = len(calls)
        update.follow(now, now >= changed_at)
        assert (update.error is not None) == (0 < ended_calls <= failures)
    assert calls == called_at
