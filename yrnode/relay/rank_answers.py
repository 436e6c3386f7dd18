"""Record which ranks still complete requests. That distinguishes a bad request from a broken rank."""

from __future__ import annotations

import math
from collections.abc import Sequence

from yrnode.relay.protocol.messages import RelayClusterState
from yrnode.relay.rank_choice import Target
from yrnode.relay.state_updates import list_serving_groups


def list_possible_ranks(
    target: Target, marked_group: str, state: RelayClusterState | None, model: str = ""
) -> list[str]:
    """List the ranks that may have received an attempt. The list is empty if they are not known.

    Behind a router, only the marks of a stream narrow them down. Where the daemon lists no ranks, as for a custom
    router, a group stands for its ranks.
    """
    if target.group:
        return [target.url]
    if state is None or state.get("has_stages"):
        return []
    groups = [marked_group] if marked_group else list_serving_groups(state, model)
    return [backend["url"] for backend in state.get("backends", ()) if backend["group"] in groups] or groups


class RankAnswers:
    """Records for each rank when the newest request that it has served was sent.

    The time of sending counts, because a broken rank may still finish older requests.
    """

    def __init__(self) -> None:
        self._sent_at: dict[str, float] = {}

    def record_answer(self, possible_ranks: Sequence[str], sent_at: float) -> None:
        if len(possible_ranks) == 1:
            [rank] = possible_ranks
            self._sent_at[rank] = max(sent_at, self._sent_at.get(rank, sent_at))

    def have_all_answered(self, ranks: Sequence[str], since: float) -> bool:
        return bool(ranks) and all(self._sent_at.get(rank, -math.inf) > since for rank in ranks)
