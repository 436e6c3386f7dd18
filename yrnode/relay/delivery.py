"""Deliver one inference request: send it, and after a failure send it again or end it with an error.

A new request may first wait for its turn in `fair_queue.py`. Each attempt then passes these steps:

    send       attempt.py         gives the response, or an `AttemptOutcome`
    diagnose   diagnosis.py       waits for a sign of the cause, and gives an `AttemptFailure`
    classify   failure_cause.py   gives a `FailureCause`
    decide     retry_policy.py    gives a `RetryDecision`
    wait       this module        for the retry budget, the backoff and a permit

After a rejection, `comparison.py` decides instead, and nothing waits.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import AbstractContextManager

from aiohttp import web

from yrnode.relay.attempt import RankRejection, RelayAttempt
from yrnode.relay.backoff import RequestBackoff
from yrnode.relay.client import RelayClient
from yrnode.relay.comparison import RejectionComparison
from yrnode.relay.context import RelayContext
from yrnode.relay.diagnosis import START_S, AttemptDiagnosis
from yrnode.relay.errors import RelayError, read_message
from yrnode.relay.failure_cause import ClusterHealth, FailureCause, find_failure_cause
from yrnode.relay.permits import Permit
from yrnode.relay.protocol.outcome import TIMEOUTS, AttemptOutcome
from yrnode.relay.protocol.request_record import CANCELLED, LOST, REFUSED, REJECTED
from yrnode.relay.quarantine import QuarantineState
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_policy import RetryDecision, RetryHistory, decide_retry, should_keep_rank
from yrnode.relay.routes import select_groups, select_limited_model
from yrnode.relay.waiting import RequestWait
from yrnode.util.loop_monitor import get_running_time

MAX_PERMIT_S = 60.0
"""The longest time for which an attempt without progress keeps its permit, and so delays other requests."""


class RelayDelivery:
    """Runs the attempts of one request until it has a response or a final error."""

    def __init__(self, context: RelayContext, client: RelayClient) -> None:
        self._context = context
        self._client = client
        self._model = select_limited_model(context.balancer.table, client.demand, client.access.may_use)
        self._wait = RequestWait(context, self._model)
        self._history = RetryHistory()
        self._backoff = RequestBackoff()
        self._comparison = RejectionComparison(context, client)
        self._permit = Permit()
        self._permit_s = MAX_PERMIT_S if client.is_stream else START_S
        self._was_interrupted = False
        """Whether a rank has failed while it had the request, so that further attempts need a permit."""
        self._dying_group = ""
        """The group whose engine died in the last attempt, if it is not removed yet.

        Its removal is not blamed on the next attempt.
        """
        self._kept_target: Target | None = None
        self._own_error: web.Response | None = None
        """The latest error of a rank that the client may see."""
        self._task = asyncio.current_task()
        self._cancellation: tuple[str, RelayError] | None = None
        """The outcome and the error with which the request is being cancelled."""

    async def run(self) -> web.StreamResponse:
        client = self._client
        self._context.budget.record_request()
        self._context.running[client.trace] = self._cancel
        with self._context.keep_alive.watch(client, self._context.settings.hold_headers):
            try:
                self._context.refuse_if_blocked(client)
                with self._context.bodies.charge_model(self._model, client.demand.size):
                    async with self._context.queue.admit(client):
                        return await self._repeat_attempts()
            except RelayError as e:
                self._record_end(e.status, e.code, is_lost=client.writes > 0 or e.status in (502, 504))
                return await client.end_with(e.create_response(client.request.path))
            except asyncio.CancelledError:
                if self._cancellation is None:
                    raise
                return await self._end_cancelled(*self._cancellation)
            finally:
                self._leave_queues()
                self._comparison.release_place()

    def _cancel(self, error: RelayError | None) -> bool:
        record = self._client.trace.record
        if self._task is None or self._client.is_complete or record.outcome != CANCELLED or record.code:
            return False
        message = f"an operator cancelled request {self._client.short_id}"
        by_operator = RelayError(422, "request_cancelled", message, is_final=True)
        self._cancellation = (LOST, error) if error else (CANCELLED, by_operator)
        return self._task.cancel()

    async def _end_cancelled(self, outcome: str, error: RelayError) -> web.StreamResponse:
        client = self._client
        client.trace.record_end(outcome, error.status, error.code)
        self._leave_queues()
        # The attempt's task ends first, or its fast path could forward an event after the error.
        await asyncio.sleep(0)
        return await client.end_with(error.create_response(client.request.path))

    async def _repeat_attempts(self) -> web.StreamResponse:
        trace = self._client.trace
        # A copy of the request may have crashed an engine while this one was kept.
        self._context.refuse_if_blocked(self._client)
        if self._quarantine_state is not QuarantineState.CLEAR:
            self._wait.check_admission()
            await self._await_next_attempt()
        while True:
            with self._assign_target() as target, self._context.queue.watch_attempt(target):
                attempt = RelayAttempt(
                    self._context,
                    self._client,
                    self._screen_target(target),
                    self._record_progress,
                    was_moved_for_hang=self._history.was_moved_for_hang,
                )
                result = await self._send(attempt)
            if not isinstance(result, AttemptOutcome):
                last = trace.record.attempts[-1]
                trace.record_end(last.outcome, last.status)
                return result
            transport = self._client.request.transport
            if transport is None or transport.is_closing():
                if attempt.target:
                    # A write to a client that has left fails like a read from the rank.
                    trace.record.attempts[-1].outcome = CANCELLED
                return self._client.response
            if result is AttemptOutcome.NOT_STORED:
                continue
            if attempt.rejection and self._comparison.begin(attempt.rejection):
                self._kept_target = None
                continue
            if self._comparison.rejection and (attempt.rejection or not self._client.writes):
                return await self._pass_on_rejection(self._comparison.rejection, attempt, result)
            self._context.queue.hold_failed_place(target, self._client.demand)
            if (error := await self._handle_failure(attempt, result)) is not None:
                self._record_end(error.status, "upstream_error", is_lost=True)
                return await self._client.end_with(error)

    async def _pass_on_rejection(
        self, rejection: RankRejection, attempt: RelayAttempt, outcome: AttemptOutcome
    ) -> web.StreamResponse:
        """End the request with a rank's rejection. The last attempt may be a comparison that has failed otherwise."""
        client = self._client
        if outcome is not AttemptOutcome.REJECTED:
            # The request may have crashed the other replica, which the quarantine must learn.
            self._begin_diagnosis(attempt, outcome)
        status = rejection.response.status
        if rejection.code:
            self._record_end(status, rejection.code, is_lost=client.writes > 0)
        else:
            client.trace.record_end(REJECTED, status)
        return await client.end_with(rejection.response)

    def _choose_target(self) -> Target | None:
        """Return the target that an attempt would get now."""
        client = self._client
        failed = self._backoff.failed_targets
        target = self._context.balancer.choose(client.demand, client.access, failed, self._kept_target)
        return self._screen_target(target)

    def _assign_target(self) -> AbstractContextManager[Target | None]:
        client = self._client
        failed = self._backoff.failed_targets
        return self._context.balancer.assign(client.demand, client.access, failed, self._kept_target)

    def _screen_target(self, target: Target | None) -> Target | None:
        if target is self._context.balancer.router and self._context.updates.lacks_stage(self._client.demand.model):
            # The router would prefill each attempt, whose blocks then stay held until the connector's timeout.
            return None
        return target

    async def _send(self, attempt: RelayAttempt) -> web.StreamResponse | AttemptOutcome:
        if not self._permit.is_held:
            return await attempt.run()
        expiry = asyncio.get_running_loop().call_later(self._permit_s, self._permit.release)
        try:
            return await attempt.run()
        finally:
            expiry.cancel()

    async def _handle_failure(self, attempt: RelayAttempt, outcome: AttemptOutcome) -> web.Response | None:
        """Diagnose a failed attempt, and wait until the next one is due.

        Return None to try again, or the rank's error for the client. Raises RelayError to end the request with an
        error of the relay.
        """
        client = self._client
        failed_at = time.monotonic()
        # A stall of this process must not count as the duration of a fault.
        running_time = get_running_time()
        place = f" (group {attempt.group})" if attempt.group else ""
        client.trace.record.last_failure = outcome.value + place
        if attempt.stream.refusal:
            self._history.refusing_groups |= {attempt.group}
            self._require_another_group(attempt.stream.refusal)
        diagnosis = await self._diagnose(attempt, outcome)
        cause = find_failure_cause(diagnosis.describe_failure(self._history.hung_groups))
        self._record_error(attempt)
        # For a dead engine, the code `stream_lost` shows the client that it may send the request again.
        is_lost = outcome is AttemptOutcome.ENGINE_DEAD and not client.can_continue
        has_error = attempt.error is not None and self._own_error is not None and not is_lost
        decision = decide_retry(
            cause, self._history, running_time, can_continue=client.can_continue, has_error=has_error
        )
        self._history.record_failure(cause, running_time)
        self._prepare_next_attempt(cause, attempt, failed_at)
        if cause is FailureCause.HANG:
            self._history.hung_groups |= {removal["group"] for removal in diagnosis.list_removals()}

        if decision is RetryDecision.PASS_ON:
            return self._own_error
        if decision is RetryDecision.REFUSE:
            raise self._explain_refusal(outcome, cause)
        if decision is RetryDecision.REPLAY or (cause is FailureCause.OUTAGE and diagnosis.reached_rank):
            self._was_interrupted = True
        if decision is RetryDecision.RETRY:
            await self._await_budget(diagnosis)
        elif not client.writes:
            self._wait.check_admission()
        await self._await_backoff(attempt, outcome, failed_at)
        await self._await_next_attempt()
        return None

    def _record_error(self, attempt: RelayAttempt) -> None:
        """Keep the error for the client, preferably that of an attempt which has not resumed the stream."""
        # A rank that has not taken the ticket may quote it.
        if not attempt.is_replay or (self._own_error is None and attempt.stream.is_marked):
            self._own_error = attempt.error

    def _require_another_group(self, refusal: str) -> None:
        """Raise RelayError for a stream that a rank cannot resume, unless another replica may have its weights."""
        groups = select_groups(self._context.balancer.table, self._client.demand, self._client.access.may_use)
        others = set(groups) - self._history.refusing_groups
        if not any(map(self._context.updates.may_keep_model, others)):
            raise RelayError(502, "stream_lost", f"the stream cannot continue: {refusal}")

    async def _diagnose(self, attempt: RelayAttempt, outcome: AttemptOutcome) -> AttemptDiagnosis:
        diagnosis, task = self._begin_diagnosis(attempt, outcome)
        if self._client.can_continue:
            await self._wait.wait_for(asyncio.shield(task))
            self._context.refuse_if_blocked(self._client)
        self._dying_group = diagnosis.find_dying_group()
        return diagnosis

    def _begin_diagnosis(
        self, attempt: RelayAttempt, outcome: AttemptOutcome
    ) -> tuple[AttemptDiagnosis, asyncio.Task[None]]:
        """Start the diagnosis of a failed attempt as a background task, which takes over the permit.

        It continues after the client has left, because that client may send a poison request again.
        """
        diagnosis = AttemptDiagnosis(
            self._context,
            self._client,
            attempt,
            outcome,
            self._dying_group,
            allows_failed_load=self._history.allows_failed_load,
        )
        permit, self._permit = self._permit, Permit()
        work = diagnosis.run(permit, is_retry=self._history.retries > 0, was_interrupted=self._was_interrupted)
        return diagnosis, self._context.run_in_background(work)

    async def _await_budget(self, diagnosis: AttemptDiagnosis) -> None:
        """Wait until the retry budget allows a retry, the daemon removes the rank, or `max_wait` is used up.

        This wait never ends the request by itself.
        """
        budget = self._context.budget
        place = budget.take_place(time.monotonic())
        try:
            await self._context.updates.wait_until(
                lambda: budget.is_due(place, time.monotonic()) or diagnosis.list_removals(), self._wait.left_s
            )
        finally:
            budget.leave_place(place)

    async def _await_backoff(self, attempt: RelayAttempt, outcome: AttemptOutcome, failed_at: float) -> None:
        """Wait for the end of the backoff, or for a new cluster state, which may bring a rank back."""
        may_be_transfer = attempt.has_generation_error or outcome is AttemptOutcome.STUCK
        if attempt.target and attempt.target.prefill and may_be_transfer:
            # Decode reports a failed transfer, but the fault may be at its other end.
            self._backoff.record_failure(attempt.target.prefill, 0.0, failed_at)
        due_at = self._backoff.record_failure(attempt.target, attempt.retry_after_s, failed_at)
        if self._history.last_cause is FailureCause.FAILED_TRANSFER:
            # Each attempt costs a prefill, and an outage of the network fails it at every pair of ranks.
            due_at = max(due_at, self._backoff.record_common_failure(failed_at))
        await self._wait.wait_for(self._context.updates.wait_for_change(due_at - time.monotonic()))

    async def _await_next_attempt(self) -> None:
        self._client.trace.record_repetition(has_output=self._client.writes > 0)
        await self._wait.wait_for(self._acquire_permit())

    async def _acquire_permit(self) -> None:
        """Wait until the request may be sent, and take a permit if it needs one."""
        permits = self._context.permits
        while True:
            await self._context.updates.wait_until(self._may_send, math.inf)
            self._context.refuse_if_blocked(self._client)
            state = self._quarantine_state
            if state.is_suspected:
                await permits.acquire_for_suspect(self._permit, self._client.fingerprint)
            elif self._was_interrupted:
                await permits.acquire_for_replay(self._permit)
            # Meanwhile, a copy of the request or another suspect may have crashed an engine.
            if self._quarantine_state is state and self._may_send():
                self._history.was_in_batch |= self._permit.batch_size > 1
                return
            self._permit.release()

    def _may_send(self) -> bool:
        state = self._quarantine_state
        if state is QuarantineState.HELD:
            return False
        if state.is_suspected and self._context.updates.get_health(self._client.demand.model) is ClusterHealth.DOWN:
            # Some routers would give a suspect to a rank that still starts.
            return False
        return self._backoff.is_open(self._choose_target(), time.monotonic())

    def _explain_refusal(self, outcome: AttemptOutcome, cause: FailureCause) -> RelayError:
        if cause is FailureCause.STUCK:
            return RelayError(504, "request_stuck", outcome.value)
        if outcome in TIMEOUTS:
            return RelayError(504, "answer_timeout", outcome.value)
        if not self._client.can_continue:
            message = "the response was interrupted, and this request cannot be resumed"
            if self._own_error is not None:
                message += f"; the rank's error: {read_message(self._own_error)}"
            return RelayError(502, "stream_lost", message)
        if cause is FailureCause.FAILED_TRANSFER:
            message = (
                f"decode aborted {self._history.failures[cause]} attempts, probably because the KV transfer "
                "from prefill fails; the decode rank's log has the cause"
            )
        elif cause is FailureCause.SECOND_HANG:
            message = "a rank hung with this request twice, so it is not sent again; the request may be the cause"
        else:
            message = f"no rank responded in {self._history.failures.total()} attempts: {outcome.value}"
        code = "stream_lost" if self._client.writes else "no_answer"
        return RelayError(502, code, message, is_final=cause in (FailureCause.HANG, FailureCause.SECOND_HANG))

    def _prepare_next_attempt(self, cause: FailureCause, attempt: RelayAttempt, failed_at: float) -> None:
        self._kept_target = attempt.target if should_keep_rank(cause, self._history) else None
        if cause is FailureCause.HANG and not attempt.stream.events:
            self._history.was_moved_for_hang = True
        if cause is FailureCause.SECOND_HANG:
            # A gateway may repeat the request whatever the response says.
            refuse_for = self._context.settings.refuse_for
            self._context.quarantine.escalate(self._client.fingerprint, QuarantineState.HUNG, refuse_for)
        if cause is FailureCause.OVERLOAD:
            self._wait.record_busy_rank(attempt.retry_after_s)
        if cause is FailureCause.CRASH and not self._client.is_stream:
            # Without events, only time shows that the next attempt has got past the place of the crash.
            self._permit_s = min(MAX_PERMIT_S, START_S + 2 * (failed_at - attempt.began_at))

    def _record_progress(self) -> None:
        """Clear the request's failures and its quarantine, because it has shown that it does not crash the engine."""
        self._context.quarantine.release(self._client.fingerprint, QuarantineState.SUSPECT, QuarantineState.ISOLATED)
        self._comparison.record_acceptance()
        record = self._client.trace.record
        if not (record.was_delayed or record.was_resumed):
            # The request has not failed or waited, so there is nothing else to clear.
            return
        if self._history.retries:
            self._context.budget.record_successful_retry()
        self._history = RetryHistory()
        self._own_error = None
        self._backoff = RequestBackoff()
        self._dying_group = ""
        self._leave_queues()

    def _record_end(self, status: int, code: str, *, is_lost: bool) -> None:
        client = self._client
        end = LOST if is_lost else REFUSED
        client.trace.record_end(end, status, code)
        self._leave_queues()

    def _leave_queues(self) -> None:
        self._wait.end()
        self._permit.release()

    @property
    def _quarantine_state(self) -> QuarantineState:
        return self._context.quarantine.get_state(self._client.fingerprint)
