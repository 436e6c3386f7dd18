"""Get one request answered: wait, send, and send again."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import ExitStack

from aiohttp import web

from yrnode.relay import failure_cause
from yrnode.relay.attempt import RelayAttempt
from yrnode.relay.client import RelayClient, RelayError
from yrnode.relay.context import RelayContext
from yrnode.relay.event_stream import PROOF_EVENTS
from yrnode.relay.messages import RemovedBackend
from yrnode.relay.quarantine import QuarantineState
from yrnode.relay.state_updates import SILENT_CAUSES

MIN_DELAY_S = 0.1
MAX_DELAY_S = 4.0
HELD_PERIOD_S = 0.2
MAX_FAILURES = 10
"""With one cause, and without progress in between."""
RANK_ERROR = "rank-error"
"""A living rank has answered with an error. More than one repetition would make it look broken to the daemon."""
LOWER_LIMITS = {RANK_ERROR: 2, "raised": 3, "hung": 3, failure_cause.UNEXPLAINED: 5}
DIAGNOSIS_S = 10.0
"""Before a client gets a rank's error, the daemon has this time to find that the rank is at fault."""
START_S = 2.0
"""A request without a stream shows no progress, so it counts as begun after this time."""
MAX_PERMIT_S = 60.0
SUBSTITUTE_WAIT_S = 60.0
"""A client waits no longer for this node's router while another one serves."""


class RelayDelivery:
    def __init__(self, context: RelayContext, client: RelayClient) -> None:
        self._context = context
        self._client = client
        self._updates = context.updates
        self._permit = ExitStack()
        self._failures: Counter[str] = Counter()
        self._outcomes: set[str] = set()
        self._waited_s = 0.0
        self._is_waiting = False
        self._is_broken = False
        self._is_isolated = False
        self._permit_s = START_S

    async def run(self) -> web.StreamResponse:
        client = self._client
        with ExitStack() as stack:
            stack.enter_context(self._permit)
            stack.callback(self._count_as_waiting, is_waiting=False)
            if client.is_stream:
                stack.callback(asyncio.create_task(client.keep_alive(self._context.settings.hold_headers)).cancel)
            try:
                return await self._repeat_attempts()
            except RelayError as e:
                self._context.counts["lost" if client.writes or e.status == 502 else "refused"] += 1
                return await client.end_with(e.create_response())

    async def _repeat_attempts(self) -> web.StreamResponse:
        client = self._client
        self._reject_deadly()
        if self._quarantine_state is not QuarantineState.CLEAR:
            await self._wait(None)
        while True:
            was_complete = self._is_complete
            attempt = RelayAttempt(client, self._release)
            if (response := await self._send(attempt)) is not None:
                self._release()
                self._context.counts.update(("answered", *self._outcomes))
                return response
            if client.request.transport is None or client.request.transport.is_closing():
                return client.response
            finding = self._begin_diagnosis(attempt, was_complete)
            if not client.can_continue:
                raise RelayError(502, "stream_lost", "the answer broke off, and this request cannot be resumed")
            if not await self._wait(finding):
                break
        # The error of a resumed request may quote its ticket.
        if attempt.error is None or client.writes:
            code = "stream_lost" if client.writes else "no_answer"
            raise RelayError(502, code, f"no rank has answered in {self._failures.total()} attempts")
        self._context.counts["lost"] += 1
        return await client.end_with(attempt.error)

    async def _send(self, attempt: RelayAttempt) -> web.StreamResponse | None:
        task = asyncio.create_task(attempt.run(self._context.http))

        def leave(removal: RemovedBackend) -> None:
            is_there = attempt.stream.group == removal["group"]
            if self._client.can_continue and removal["cause"] in SILENT_CAUSES:
                is_there |= not attempt.stream.group
            # A group that hangs may still finish what no other one can.
            if is_there and (self._client.can_continue or removal["cause"] == "lost"):
                task.cancel()

        self._updates.on_silence.add(leave)
        try:
            if self._is_broken or self._is_isolated:
                await asyncio.wait([task], timeout=MAX_PERMIT_S if self._client.is_stream else self._permit_s)
                if not task.done():
                    self._return_permit()
            await asyncio.wait([task])
            return None if task.cancelled() else task.result()
        finally:
            task.cancel()
            self._updates.on_silence.remove(leave)

    async def _wait(self, finding: asyncio.Task[str] | None) -> bool:
        """Return whether there is another attempt. `finding`: gives the cause of the last one's failure."""
        counts = self._context.counts
        settings = self._context.settings
        is_new = not self._outcomes and not self._client.writes
        if is_new and counts["waiting"] >= settings.divide(settings.max_waiting):
            raise RelayError(503, "too_many_waiting", "too many requests wait for a rank")
        if not self._client.writes and min(self._waited_s, self._updates.measure_bypassed_s()) > SUBSTITUTE_WAIT_S:
            raise RelayError(503, "wait_exceeded", "this router does not work, but another one does")
        self._outcomes.add("resumed" if self._client.writes else "delayed")
        began_at = time.monotonic()
        self._count_as_waiting(is_waiting=True)
        try:
            return await asyncio.wait_for(self._await_next_attempt(finding), settings.max_wait - self._waited_s)
        except asyncio.TimeoutError:
            raise RelayError(503, "wait_exceeded", f"no rank took the request in {settings.max_wait:g} s") from None
        finally:
            self._waited_s += time.monotonic() - began_at

    def _count_as_waiting(self, *, is_waiting: bool) -> None:
        """A request keeps its place during further attempts, or new ones would take it and exceed the limit."""
        self._context.counts["waiting"] += is_waiting - self._is_waiting
        self._is_waiting = is_waiting

    def _begin_diagnosis(self, attempt: RelayAttempt, was_complete: bool) -> asyncio.Task[str]:
        task = asyncio.create_task(self._find_cause(attempt, was_complete, self._permit.pop_all()))
        self._context.diagnoses.add(task)
        task.add_done_callback(self._context.diagnoses.discard)
        return task

    async def _find_cause(self, attempt: RelayAttempt, was_complete: bool, permit: ExitStack) -> str:
        """Empty if the attempt does not count, because the service is known to be down."""
        survived_s = time.monotonic() - attempt.began_at
        is_early = attempt.stream.events < PROOF_EVENTS and (
            self._client.is_stream or self._is_broken or survived_s < START_S
        )
        had_rank = bool(attempt.stream.group) or attempt.saw_dead_engine
        state = self._updates.state
        with permit:
            if state is None:
                self._is_broken |= had_rank
                return "raised" if attempt.saw_dead_engine else "error" if had_rank or attempt.has_rank_error else ""
            if not attempt.was_taken or not (had_rank or was_complete or state["groups"]):
                return "error" if self._is_complete else ""
            if is_early:
                cause = await failure_cause.diagnose(
                    self._context, self._client, attempt, permit, is_isolated=self._is_isolated
                )
            else:
                cause = await failure_cause.await_removal(self._updates, attempt)
        self._is_broken |= had_rank or cause != failure_cause.UNEXPLAINED
        if cause == "raised":
            self._permit_s = min(MAX_PERMIT_S, START_S + 2 * survived_s)
        if attempt.stream.events >= PROOF_EVENTS:
            return ""
        return await self._classify_unexplained(attempt) if cause == failure_cause.UNEXPLAINED else cause

    async def _classify_unexplained(self, attempt: RelayAttempt) -> str:
        """Such a failure counts only while the daemon knows of no fault."""
        is_rank_error = attempt.has_rank_error and not attempt.saw_dead_engine
        if is_rank_error and self._failures[RANK_ERROR]:
            await self._updates.wait_until(lambda: not self._is_complete, DIAGNOSIS_S)
        if not self._is_complete:
            return ""
        return RANK_ERROR if is_rank_error else failure_cause.UNEXPLAINED

    async def _await_next_attempt(self, finding: asyncio.Task[str] | None) -> bool:
        if finding is not None:
            due_at = time.monotonic() + min(MAX_DELAY_S, MIN_DELAY_S * 2 ** min(self._failures.total(), MAX_FAILURES))
            cause = await asyncio.shield(finding)
            self._reject_deadly()
            self._failures[cause] += 1
            if cause and self._failures[cause] >= LOWER_LIMITS.get(cause, MAX_FAILURES):
                return False
            state = self._updates.state
            await self._updates.wait_until(lambda: self._updates.state != state, due_at - time.monotonic())
        await self._take_permit()
        return True

    async def _take_permit(self) -> None:
        while True:
            self._reject_deadly()
            quarantine_state = self._quarantine_state
            self._is_isolated = quarantine_state is QuarantineState.SUSPECT
            # Some routers would give a suspect to a rank that still starts.
            if quarantine_state is QuarantineState.HELD or (self._is_isolated and self._updates.has_no_group):
                await asyncio.sleep(HELD_PERIOD_S)
                continue
            if self._is_isolated or self._is_broken:
                await self._context.quarantine.take_permit(self._permit, alone=self._is_isolated)
            if self._quarantine_state is quarantine_state and not (self._is_isolated and self._updates.has_no_group):
                return
            self._permit.close()

    def _return_permit(self) -> None:
        self._is_isolated = False
        self._permit.close()

    def _release(self) -> None:
        if self._quarantine_state is QuarantineState.SUSPECT:
            self._context.quarantine.set_state(self._client.fingerprint, QuarantineState.CLEAR)
        self._failures.clear()
        self._waited_s = 0.0
        self._count_as_waiting(is_waiting=False)
        self._return_permit()

    def _reject_deadly(self) -> None:
        state = self._updates.state
        if self._quarantine_state is QuarantineState.DEADLY or (
            state and self._client.fingerprint in state["refused"]
        ):
            name = failure_cause.get_request_id(self._client)
            raise RelayError(
                422, "deadly_request", f"request {name} is refused: it has crashed the engine repeatedly"
            )

    @property
    def _quarantine_state(self) -> QuarantineState:
        return self._context.quarantine.get_state(self._client.fingerprint)

    @property
    def _is_complete(self) -> bool:
        return self._updates.state is not None and self._updates.state["is_complete"]
