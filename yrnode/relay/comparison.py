"""Try a request that a rank has rejected once on another replica.

If that one accepts it, the client gets the good response, and the request's record is evidence against the first.
A router does not show which rank has rejected. So behind it, the relay first repeats the request at a rank of its
own choice, and compares only if that one rejects it too.
"""

from __future__ import annotations

import hmac
import secrets
import time
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus

from yrnode.relay.attempt import RankRejection
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.outcome import COMPARED_STATUSES
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_budget import RetryBudget

DIGEST_LENGTH = 16
_DIGEST_KEY = secrets.token_bytes(32)
"""The processes of a relay inherit it. Without it, a digest cannot confirm a guess of the prompt."""


class RejectionComparison:
    """The rejections of one request."""

    def __init__(self, context: RelayContext, client: RelayClient) -> None:
        self.rejection: RankRejection | None = None
        """The one that the client gets unless a replica accepts the request."""
        self._context = context
        self._client = client
        self._charged_budget: RetryBudget | None = None
        self._held_place = ExitStack()

    def begin(self, rejection: RankRejection) -> bool:
        """Record a rejection. Return whether the next attempt goes to another replica, which it then does at once."""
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
            self._held_place.enter_context(self._context.balancer.count_load(rejection.target, client.demand.load))
        digest = hmac.digest(_DIGEST_KEY, client.fingerprint.encode(), "sha256")
        client.trace.record.digest = digest.hex()[:DIGEST_LENGTH]
        return True

    def record_acceptance(self) -> None:
        """Only futile comparisons use up the budget."""
        if self._charged_budget:
            self._charged_budget.record_successful_retry()
            self._charged_budget = None
        self.release_place()

    def release_place(self) -> None:
        """Free the place at the rejecting rank, which stays taken until the comparison has a result."""
        self._held_place.close()

    def _keep_better(self, rejection: RankRejection) -> None:
        """After a 404, prefer the error of a rank that has the model, which is about the request itself."""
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
        """A watched replica needs none, so that a flood of invalid requests cannot prevent its comparisons."""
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
