"""After a failed attempt, wait for a sign of its cause, and quarantine the request if it may have caused a crash.

There are two signs: the daemon removes the rank, or the rank responds to another request.

The cause of a crash may stay open for as long as the group cannot stop or restart. So while another replica serves,
a request waits only briefly for it, and then goes on as a suspect. It waits longer only if the cause decides
whether it is refused, and then delays no other request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial

from yrnode.relay.attempt import RelayAttempt
from yrnode.relay.client import RelayClient
from yrnode.relay.context import RelayContext
from yrnode.relay.event_stream import PROOF_EVENTS
from yrnode.relay.failure_cause import AttemptFailure, ClusterHealth
from yrnode.relay.permits import Permit
from yrnode.relay.protocol.messages import BlockedRequest, RemovalCause, RemovedBackend
from yrnode.relay.protocol.outcome import INTERRUPTIONS, TIMEOUTS, AttemptOutcome
from yrnode.relay.quarantine import QuarantineState, choose_state_after_crash
from yrnode.relay.state_updates import SILENT_CAUSES, list_serving_groups
from yrnode.util.loop_monitor import get_running_time

START_S = 2.0
"""The time after which a request without a stream counts as having made progress, since it has no events."""
REMOVAL_S = 2.0
"""How long a failed request waits for the daemon to remove a dead rank. An earlier retry could reach it again."""
SLOW_REMOVAL_S = 5.0
"""The same wait for a possible poison request, which would otherwise crash the next rank before it is a suspect."""
RANK_TEST_S = 15.0
"""The time within which the daemon tests a rank that returns errors, and reports it if it is broken."""
CRASH_REPORT_S = 60.0
"""How long the daemon may take to report a crash and its cause.

An engine may be slow to exit, and the logs of all ranks of its group are compared afterwards.
"""
STATE_SPREAD_S = 1.0
"""The time within which a cluster state that one process of the relay has received reaches all others."""
_NOT_TAKEN = (
    AttemptOutcome.UNAVAILABLE,
    AttemptOutcome.UNACKNOWLEDGED,
    AttemptOutcome.BUSY,
    AttemptOutcome.REPLAY_REJECTED,
)
_SILENT = (AttemptOutcome.IDLE_TIMEOUT, AttemptOutcome.UNDELIVERED)


class AttemptDiagnosis:
    """The diagnosis of one attempt that has just failed.

    `dying_group`: a group whose engine had died before the attempt, although the daemon had not removed it yet.
    """

    def __init__(
        self,
        context: RelayContext,
        client: RelayClient,
        attempt: RelayAttempt,
        outcome: AttemptOutcome,
        dying_group: str,
        *,
        allows_failed_load: bool,
    ) -> None:
        self._context = context
        self._client = client
        self._attempt = attempt
        self._outcome = outcome
        self._dying_group = dying_group
        is_aborted = outcome is AttemptOutcome.RANK_ERROR and attempt.has_generation_error
        self._may_be_failed_load = is_aborted and allows_failed_load
        self._may_be_failed_transfer = is_aborted and attempt.needs_transfer and not attempt.stream.events
        self._presumes_crash = False
        """Whether the failure counts as a crash, because the request has gone on before its cause was known."""
        self._failed_at = time.monotonic()
        self._waiting_since = get_running_time()

    async def run(self, permit: Permit, *, is_retry: bool, was_interrupted: bool) -> None:
        """Wait for a sign of the failure's cause, and quarantine the request if it may have crashed the engine.

        The permit is released only afterwards, or the next suspect would be blamed for this crash.
        """
        try:
            if not self._expects_sign:
                return
            if self._is_early(was_interrupted):
                await self._examine_early_failure(permit)
            else:
                await self._await_sign(REMOVAL_S)
        finally:
            permit.release()
        if is_retry and self._outcome is AttemptOutcome.RANK_ERROR:
            await self._await_sign(RANK_TEST_S)

    def describe_failure(self, hung_groups: Collection[str]) -> AttemptFailure:
        """Return the facts about the failure that are known so far.

        `hung_groups`: the groups whose hang has ended an earlier attempt.
        """
        # A router hides the attempt's group, so the restart for that earlier hang is no sign of a second one.
        may_be_new_hang = self._attempt.group or any(
            each["group"] not in hung_groups for each in self.list_removals()
        )
        return AttemptFailure(
            self._outcome,
            ClusterHealth.DOWN if self._began_in_outage else self._health,
            self._find_removal_cause(),
            reached_rank=self.reached_rank,
            has_progressed=self._attempt.stream.events > 0,
            rank_answers=self._rank_answers(),
            lacks_replica=self._context.updates.lacks_replica(self._client.demand.model),
            was_moved_for_hang=self._attempt.was_moved_for_hang and bool(may_be_new_hang),
            may_be_failed_load=self._may_be_failed_load,
            may_be_failed_transfer=self._may_be_failed_transfer,
        )

    def find_dying_group(self) -> str:
        """Return the group whose engine has died but which the daemon has not removed yet, or an empty string."""
        if self._outcome is AttemptOutcome.ENGINE_DEAD and not self.list_removals():
            return self._attempt.group or self._dying_group
        return ""

    def list_removals(self) -> list[RemovedBackend]:
        """List the removed backends that may explain the failure. One that was removed long before it does not."""
        attempt = self._attempt
        window_s = REMOVAL_S if self._outcome in TIMEOUTS else CRASH_REPORT_S
        removals = self._context.updates.list_removals(
            max(attempt.began_at, self._failed_at - window_s), attempt.group
        )
        return [removal for removal in removals if removal["group"] or not attempt.is_direct]

    @property
    def reached_rank(self) -> bool:
        return self._outcome is AttemptOutcome.ENGINE_DEAD or (
            bool(self._attempt.group) and self._outcome not in _NOT_TAKEN
        )

    @property
    def _health(self) -> ClusterHealth:
        return self._context.updates.get_health(self._client.demand.model)

    @property
    def _began_in_outage(self) -> bool:
        state = self._attempt.state
        return state is not None and not state["groups"] and not self.reached_rank

    @property
    def _expects_sign(self) -> bool:
        if self._outcome in _NOT_TAKEN or self._outcome in _SILENT:
            return False
        if self._may_be_failed_load or self._may_be_failed_transfer:
            return False
        if self._outcome in INTERRUPTIONS.values():
            return False
        if self._health is ClusterHealth.UNKNOWN:
            return self._outcome is AttemptOutcome.RANK_ERROR
        return not (self._began_in_outage and self._health is ClusterHealth.DOWN)

    def _is_early(self, was_interrupted: bool) -> bool:
        """Return whether the attempt has failed so early that the request may have crashed the engine."""
        if self._outcome in TIMEOUTS:
            return False
        if self._client.is_stream:
            return self._attempt.stream.events < PROOF_EVENTS
        return was_interrupted or self._failed_at - self._attempt.began_at < START_S

    async def _examine_early_failure(self, permit: Permit) -> None:
        quarantine = self._context.quarantine
        fingerprint = self._client.fingerprint
        batch_size = permit.batch_size
        quarantine.escalate(fingerprint, QuarantineState.HELD, 2 * CRASH_REPORT_S)
        await self._await_cause(unless=partial(self._may_go_on, was_suspect=batch_size > 0))
        state = choose_state_after_crash(batch_size)
        may_be_refused = state is QuarantineState.BLOCKED or (self._attempt.was_moved_for_hang and self._has_hung)
        if may_be_refused and self._is_cause_open and self._may_go_on(was_suspect=batch_size > 0):
            await self._await_cause_without(permit)
        if crash := self._find_crash():
            quarantine.escalate(fingerprint, state, self._context.settings.refuse_for)
            if state is QuarantineState.BLOCKED:
                self._report_blocked_request(crash)
        elif self._is_cause_open:
            self._presumes_crash = True
            quarantine.escalate(fingerprint, min(state, QuarantineState.ISOLATED), self._context.settings.refuse_for)
        if permit.batch_size and (crash or self._presumes_crash):
            # A process that has not received this removal yet would blame its next batch for it.
            await asyncio.sleep(STATE_SPREAD_S)
        quarantine.release(fingerprint, QuarantineState.HELD)

    async def _await_cause(self, unless: Callable[[], bool] = lambda: False) -> None:
        await self._await_sign(CRASH_REPORT_S if self._is_removal_certain else SLOW_REMOVAL_S, unless)
        await self._context.updates.wait_until(lambda: self._are_causes_known() or unless(), CRASH_REPORT_S)

    async def _await_cause_without(self, permit: Permit) -> None:
        """Let the other requests go on, while this one and its copies wait for the cause."""
        quarantine = self._context.quarantine
        fingerprint = self._client.fingerprint
        earlier = quarantine.get_state(fingerprint)
        quarantine.release(fingerprint, QuarantineState.SUSPECT, QuarantineState.ISOLATED)
        quarantine.escalate(fingerprint, QuarantineState.HELD, 2 * CRASH_REPORT_S)
        await asyncio.sleep(STATE_SPREAD_S)
        permit.release()
        await self._await_cause()
        if earlier.is_suspected:
            quarantine.escalate(fingerprint, earlier, self._context.settings.refuse_for)

    def _may_go_on(self, *, was_suspect: bool) -> bool:
        """Return whether the request has waited long enough for the cause, because another replica serves."""
        state = self._context.updates.state
        if state is None or get_running_time() - self._waiting_since < SLOW_REMOVAL_S:
            return False
        serving = set(list_serving_groups(state, self._client.demand.model))
        if was_suspect and self._attempt.group in serving:
            # The next batch could reach the dying engine, and would be blamed for it.
            return False
        return bool(serving - {self._attempt.group})

    @property
    def _is_cause_open(self) -> bool:
        """Whether the attempt may have crashed an engine, about which the daemon has not reported yet."""
        if self.list_removals():
            return any(removal["cause"] == "unknown" for removal in self._list_blamable_removals())
        return self._is_removal_certain and self._attempt.group != self._dying_group

    @property
    def _is_removal_certain(self) -> bool:
        state = self._attempt.state
        return (
            self._outcome is AttemptOutcome.ENGINE_DEAD
            and state is not None
            and self._attempt.group in state["groups"]
        )

    async def _await_sign(self, patience_s: float, unless: Callable[[], bool] = lambda: False) -> None:
        left_s = self._waiting_since + patience_s - get_running_time()
        await self._context.updates.wait_until(
            lambda: self.list_removals() or self._rank_answers() or unless(), left_s
        )

    def _rank_answers(self) -> bool:
        if self._outcome is AttemptOutcome.ENGINE_DEAD:
            return False
        return self._context.answers.have_all_answered(self._attempt.possible_ranks, since=self._failed_at)

    def _are_causes_known(self) -> bool:
        return all(removal["cause"] != "unknown" for removal in self.list_removals())

    def _list_blamable_removals(self) -> list[RemovedBackend]:
        """List the removals that this attempt may have caused."""
        return [removal for removal in self.list_removals() if removal["group"] != self._dying_group]

    @property
    def _has_hung(self) -> bool:
        return any(removal.get("restarts_for_hang") for removal in self._list_blamable_removals())

    def _find_crash(self) -> RemovedBackend | None:
        return next((removal for removal in self._list_blamable_removals() if removal["cause"] == "raised"), None)

    def _find_removal_cause(self) -> RemovalCause | None:
        if not self.list_removals():
            return "raised" if self._presumes_crash else None
        if self._attempt.stream.events >= PROOF_EVENTS:
            return "other"
        if self._find_crash():
            return "raised"
        if self._has_hung:
            return "hung"
        cause: RemovalCause = next((removal["cause"] for removal in self._list_blamable_removals()), "other")
        return "raised" if self._presumes_crash and cause not in SILENT_CAUSES else cause

    def _report_blocked_request(self, crash: RemovedBackend) -> None:
        client = self._client
        request = BlockedRequest(
            fingerprint=client.fingerprint,
            request_id=client.short_id,
            client=client.trace.record.address,
            incident=crash["incident"],
        )
        self._context.blocked_requests.append((time.monotonic(), request))
