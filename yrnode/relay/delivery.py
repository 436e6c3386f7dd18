"""Get one request answered: wait, send, and send again."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import ExitStack

from aiohttp import web

from yrnode.relay import verdict
from yrnode.relay.attempt import PROOF_EVENTS, RelayAttempt
from yrnode.relay.client import RelayClient, RelayError
from yrnode.relay.context import RelayContext
from yrnode.relay.messages import Departure
from yrnode.relay.news import SILENT_CAUSES
from yrnode.relay.quarantine import Standing

MIN_DELAY_S = 0.1
MAX_DELAY_S = 4.0
HELD_PERIOD_S = 0.2
MAX_FAILURES = 10
"""With one cause, and without progress in between."""
RANK_ERROR = "rank-error"
"""A living rank has answered with an error. More than one repetition would make it look broken to the daemon."""
LOWER_LIMITS = {RANK_ERROR: 2, "raised": 3, "hung": 3, verdict.UNEXPLAINED: 5}
DIAGNOSIS_S = 10.0
"""Before a client gets a rank's error, the daemon has this time to find that the rank is at fault."""
START_S = 2.0
"""A request without a stream shows no progress, so it counts as begun after this time."""
MAX_TURN_S = 60.0
SUBSTITUTE_WAIT_S = 60.0
"""A client waits no longer for this node's router while another one serves."""


class RelayDelivery:
    def __init__(self, context: RelayContext, client: RelayClient) -> None:
        self._context = context
        self._client = client
        self._news = context.news
        self._turn = ExitStack()
        self._failures: Counter[str] = Counter()
        self._outcomes: set[str] = set()
        self._waited_s = 0.0
        self._is_waiting = False
        self._is_broken = False
        self._is_trial = False
        self._turn_s = START_S

    async def run(self) -> web.StreamResponse:
        client = self._client
        with ExitStack() as stack:
            stack.enter_context(self._turn)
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
        if self._standing is not Standing.CLEAR:
            await self._wait(None)
        while True:
            was_complete = self._is_complete
            attempt = RelayAttempt(client, self._acquit)
            if (response := await self._send(attempt)) is not None:
                self._acquit()
                self._context.counts.update(("answered", *self._outcomes))
                return response
            if client.request.transport is None or client.request.transport.is_closing():
                return client.response
            finding = self._begin_verdict(attempt, was_complete)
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

        def leave(departure: Departure) -> None:
            is_there = attempt.group == departure["group"]
            if self._client.can_continue and departure["cause"] in SILENT_CAUSES:
                is_there |= not attempt.group
            # A group that hangs may still finish what no other one can.
            if is_there and (self._client.can_continue or departure["cause"] == "lost"):
                task.cancel()

        self._news.on_silence.add(leave)
        try:
            if self._is_broken or self._is_trial:
                await asyncio.wait([task], timeout=MAX_TURN_S if self._client.is_stream else self._turn_s)
                if not task.done():
                    self._end_turn()
            await asyncio.wait([task])
            return None if task.cancelled() else task.result()
        finally:
            task.cancel()
            self._news.on_silence.remove(leave)

    async def _wait(self, finding: asyncio.Task[str] | None) -> bool:
        """Return whether there is another attempt. `finding`: gives the cause of the last one's failure."""
        counts = self._context.counts
        settings = self._context.settings
        is_new = not self._outcomes and not self._client.writes
        if is_new and counts["waiting"] >= settings.divide(settings.max_waiting):
            raise RelayError(503, "too_many_waiting", "too many requests wait for a rank")
        if not self._client.writes and min(self._waited_s, self._news.measure_bypassed_s()) > SUBSTITUTE_WAIT_S:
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

    def _begin_verdict(self, attempt: RelayAttempt, was_complete: bool) -> asyncio.Task[str]:
        task = asyncio.create_task(self._find_cause(attempt, was_complete, self._turn.pop_all()))
        self._context.verdicts.add(task)
        task.add_done_callback(self._context.verdicts.discard)
        return task

    async def _find_cause(self, attempt: RelayAttempt, was_complete: bool, turn: ExitStack) -> str:
        """Empty if the attempt does not count, because the service is known to be down."""
        survived_s = time.monotonic() - attempt.began_at
        is_early = attempt.events < PROOF_EVENTS and (
            self._client.is_stream or self._is_broken or survived_s < START_S
        )
        had_rank = bool(attempt.group) or attempt.saw_dead_engine
        board = self._news.board
        with turn:
            if board is None:
                self._is_broken |= had_rank
                return "raised" if attempt.saw_dead_engine else "error" if had_rank or attempt.has_rank_error else ""
            if not attempt.was_taken or not (had_rank or was_complete or board["groups"]):
                return "error" if self._is_complete else ""
            if is_early:
                cause = await verdict.judge(self._context, self._client, attempt, turn, is_trial=self._is_trial)
            else:
                cause = await verdict.await_removal(self._news, attempt)
        self._is_broken |= had_rank or cause != verdict.UNEXPLAINED
        if cause == "raised":
            self._turn_s = min(MAX_TURN_S, START_S + 2 * survived_s)
        if attempt.events >= PROOF_EVENTS:
            return ""
        return await self._classify_unexplained(attempt) if cause == verdict.UNEXPLAINED else cause

    async def _classify_unexplained(self, attempt: RelayAttempt) -> str:
        """Such a failure counts only while the daemon knows of no fault."""
        is_rank_error = attempt.has_rank_error and not attempt.saw_dead_engine
        if is_rank_error and self._failures[RANK_ERROR]:
            await self._news.wait_until(lambda: not self._is_complete, DIAGNOSIS_S)
        if not self._is_complete:
            return ""
        return RANK_ERROR if is_rank_error else verdict.UNEXPLAINED

    async def _await_next_attempt(self, finding: asyncio.Task[str] | None) -> bool:
        if finding is not None:
            due_at = time.monotonic() + min(MAX_DELAY_S, MIN_DELAY_S * 2 ** min(self._failures.total(), MAX_FAILURES))
            cause = await asyncio.shield(finding)
            self._reject_deadly()
            self._failures[cause] += 1
            if cause and self._failures[cause] >= LOWER_LIMITS.get(cause, MAX_FAILURES):
                return False
            board = self._news.board
            await self._news.wait_until(lambda: self._news.board != board, due_at - time.monotonic())
        await self._take_turn()
        return True

    async def _take_turn(self) -> None:
        while True:
            self._reject_deadly()
            standing = self._standing
            self._is_trial = standing is Standing.SUSPECT
            # Some routers would give a suspect to a rank that still starts.
            if standing is Standing.HELD or (self._is_trial and self._news.has_no_group):
                await asyncio.sleep(HELD_PERIOD_S)
                continue
            if self._is_trial or self._is_broken:
                await self._context.quarantine.take_turn(self._turn, alone=self._is_trial)
            if self._standing is standing and not (self._is_trial and self._news.has_no_group):
                return
            self._turn.close()

    def _end_turn(self) -> None:
        self._is_trial = False
        self._turn.close()

    def _acquit(self) -> None:
        if self._standing is Standing.SUSPECT:
            self._context.quarantine.set_standing(self._client.fingerprint, Standing.CLEAR)
        self._failures.clear()
        self._waited_s = 0.0
        self._count_as_waiting(is_waiting=False)
        self._end_turn()

    def _reject_deadly(self) -> None:
        board = self._news.board
        if self._standing is Standing.DEADLY or (board and self._client.fingerprint in board["refused"]):
            name = verdict.get_request_id(self._client)
            raise RelayError(
                422, "deadly_request", f"request {name} is refused: it has crashed the engine repeatedly"
            )

    @property
    def _standing(self) -> Standing:
        return self._context.quarantine.get_standing(self._client.fingerprint)

    @property
    def _is_complete(self) -> bool:
        return self._news.board is not None and self._news.board["is_complete"]
