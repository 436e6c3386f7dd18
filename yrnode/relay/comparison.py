"""Retry a request that a rank has rejected with a 4xx error, once and on another replica. This is a comparison.

If that one accepts it, the client gets the good response, and the request's record is evidence against the first. A
router does not show which rank has rejected. So behind it, the relay first repeats the request at a rank of its own
choice, and compares only if that one rejects it too.
"""

from __future__ import annotations

import hmac
import secrets
import time
from http import HTTPStatus

from msgspec.structs import replace

from yrnode.relay.attempt import RankRejection
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.outcome import COMPARED_STATUSES
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_budget import RetryBudget
from yrnode.relay.shared_loads import CountedLoad

DIGEST_LENGTH = 16
_DIGEST_KEY = secrets.token_bytes(32)
"""The secret key for the digests of compared bodies, so that a digest cannot confirm a guess of the prompt.

The processes of a relay inherit it.
"""


class RejectionComparison:
    """Decides whether one rejected request is tried on another replica, and keeps the error for its client."""

    def __init__(self, context: RelayContext, client: RelayClient) -> None:
        self.rejection: RankRejection | None = None
        """The rejection that the client gets unless another replica accepts the request."""
        self._context = context
        self._client = client
        self._charged_budget: RetryBudget | None = None
        self._held_place: CountedLoad | None = None

    def begin(self, rejection: RankRejection) -> bool:
        """Record a rejection, and return whether to try another replica now. If so, prepare the request for that."""
        self._keep_better(rejection)
        client = self._client
        earlier = client.demand.rejected_by
        is_compared = earlier is not None and earlier is not self._context.balancer.router
        if is_compared or client.writes or client.demand.has_side_effects:
            return False
        if not (self._has_sibling(rejection.target) and self._take_credit(rejection)):
            return False
        client.demand = replace(client.demand, rejected_by=rejection.target)
        if rejection.target.max_load is not None:
            # A rank that rejects at once would otherwise always have room, and draw all kept requests.
            self._held_place = self._context.balancer.count_load(rejection.target, client.demand.load)
        digest = hmac.digest(_DIGEST_KEY, client.fingerprint.encode(), "sha256")
        client.trace.record.digest = digest.hex()[:DIGEST_LENGTH]
        return True

    def record_acceptance(self) -> None:
        """Record that a replica has accepted the request, and refund the credit. Only futile comparisons cost any."""
        if self._charged_budget:
            self._charged_budget.record_successful_retry()
            self._charged_budget = None
        self.release_place()

    def release_place(self) -> None:
        """Stop counting the request in the load of the rejecting rank, once the comparison has a result."""
        if self._held_place:
            self._held_place.release()

    def _keep_better(self, rejection: RankRejection) -> None:
        """Keep the first rejection, unless it is a 404. The error of a rank that has the model is more useful."""
        lacks_model = self.rejection is not None and self.rejection.response.status == HTTPStatus.NOT_FOUND
        if self.rejection is None or (lacks_model and rejection.response.status in COMPARED_STATUSES):
            self.rejection = rejection

    def _has_sibling(self, rejecting: Target) -> bool:
        balancer = self._context.balancer
        demand = replace(self._client.demand, rejected_by=rejecting)
        try:
            sibling = balancer.choose(demand, self._client.access)
        except RelayError:
            return False
        if sibling is None or rejecting in (sibling, sibling.prefill):
            return False
        return rejecting is not balancer.router or len(balancer.list_permitted_ranks(demand, self._client.access)) > 1

    def _take_credit(self, rejection: RankRejection) -> bool:
        """Charge a comparison to the budget for this group and error, and return whether the budget allows it.

        A watched replica needs no credit, so that a flood of invalid requests cannot prevent its comparisons.
        """
        balancer = self._context.balancer
        target = rejection.target
        watched = balancer.table.watched
        if target.is_among(watched) or (target is balancer.router and watched):
            return True
        budget = self._context.comparison_budgets[target.group, rejection.response.status, rejection.kind]
        budget.record_request()
        if not budget.take_credit(time.monotonic()):
            return False
        self._charged_budget = budget
        return True
