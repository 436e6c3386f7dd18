"""Make both calls of a request to prefill and decode. `rank/handoffs.py` has the protocol.

The caller may cancel or die at any time, because the ranks settle the blocks between themselves.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

import aiohttp
from yarl import URL

from yrnode.relay.rank import handoffs
from yrnode.relay.rank.handoffs import HandoffStage


class StageUnavailable(aiohttp.ClientError):
    """The rank of this stage has not taken the request. The message has the reason."""


@dataclass(frozen=True)
class StageRank:
    url: str
    headers: Iterable[tuple[str, str]]


class HandoffCall:
    """One attempt. `path` is encoded, and includes the query."""

    def __init__(self, http: aiohttp.ClientSession, prefill: StageRank, decode: StageRank, path: str) -> None:
        self.id = secrets.token_hex(16)
        self.stage = HandoffStage.DECODE
        """The stage that the call waits for, and after its end the one that has answered or failed."""
        self._http = http
        self._prefill = prefill
        self._decode = decode
        self._path = path
        self._claim: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._handoffs: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._removal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @asynccontextmanager
    async def open(
        self, body: bytes, on_handoff: Callable[[], None] = lambda: None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield the response of decode, or that of prefill if it has no handoffs, such as an error."""
        decode = asyncio.create_task(self.send(HandoffStage.DECODE, self._produce_decode_body(body)))
        calls = [decode]
        try:
            await self._wait_beside(decode, self._claim)
            self.stage = HandoffStage.PREFILL
            prefill = asyncio.create_task(self._read_prefill(body))
            calls.append(prefill)
            await self._wait_beside(decode, prefill)
            response = prefill.result()
            if response.content_type == handoffs.CONTENT_TYPE:
                self._handoffs.set_result(await response.read())
                self.stage = HandoffStage.DECODE
                on_handoff()
                response = await decode
            yield response
        finally:
            for call in calls:
                call.cancel()
                call.add_done_callback(_release_response)

    async def send(self, stage: HandoffStage, data: bytes | AsyncIterator[bytes]) -> aiohttp.ClientResponse:
        rank, peer = (self._prefill, self._decode) if stage is HandoffStage.PREFILL else (self._decode, self._prefill)
        own = {handoffs.STAGE_HEADER: stage.value, handoffs.ID_HEADER: self.id, handoffs.PEER_HEADER: peer.url}
        response = await self._http.request(
            handoffs.METHOD,
            URL(rank.url + self._path, encoded=True),
            headers=[*rank.headers, *own.items()],
            data=data,
            expect100=stage is HandoffStage.DECODE,
            allow_redirects=False,
        )
        if response.status == HTTPStatus.METHOD_NOT_ALLOWED:
            response.close()
            raise StageUnavailable(f"the {stage.value} rank runs without the handoff")
        return response

    async def _read_prefill(self, body: bytes) -> aiohttp.ClientResponse:
        response = await self.send(HandoffStage.PREFILL, body)
        if response.content_type == handoffs.CONTENT_TYPE:
            await response.read()
        return response

    def give_up_decode(self) -> bool:
        """Make the call fail with StageUnavailable, unless decode has the request. Return whether it does fail."""
        self._removal.cancel()
        return not self._handoffs.done()

    async def _produce_decode_body(self, body: bytes) -> AsyncIterator[bytes]:
        """aiohttp begins to read this after 100 Continue."""
        self._claim.set_result(None)
        yield await asyncio.shield(self._handoffs)
        yield body

    async def _wait_beside(self, decode: asyncio.Task[aiohttp.ClientResponse], step: asyncio.Future[Any]) -> None:
        """Wait for the step, unless decode fails first. Then no rank would fetch the blocks."""
        events: list[asyncio.Future[Any]] = [decode, self._removal, step]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if decode.done() or self._removal.done():
            self.stage = HandoffStage.DECODE
            reason = (decode.exception() or f"HTTP {decode.result().status}") if decode.done() else "it was removed"
            raise StageUnavailable(f"decode did not accept the request: {reason}")


def _release_response(call: asyncio.Task[aiohttp.ClientResponse]) -> None:
    if not call.cancelled() and call.exception() is None:
        call.result().release()
