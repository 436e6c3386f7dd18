"""Send one request through a prefill and a decode rank. `injected/middleware/handoffs.py` has the protocol.

The caller may cancel or die at any time, because the ranks free the blocks without it.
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

from yrnode.injected.middleware import handoffs
from yrnode.injected.middleware.handoffs import HandoffStage
from yrnode.relay.protocol.sliced_body import SlicedBody

Body = bytes | SlicedBody


class StageUnavailable(aiohttp.ClientError):
    """The prefill or decode rank has not accepted the request. The message has the reason."""


class HandoffRejected(StageUnavailable):
    """The rank responds, but does not take part in a handoff."""


@dataclass(frozen=True)
class StageRank:
    url: str
    headers: Iterable[tuple[str, str]]


class HandoffCall:
    """The calls of one attempt to its prefill and decode ranks. `path` is URL-encoded, and includes the query.

    Use `open`, or call `claim_blocks`, `run_prefill`, `run_decode` and `close`.
    """

    def __init__(self, http: aiohttp.ClientSession, prefill: StageRank, decode: StageRank, path: str) -> None:
        self.id = secrets.token_hex(16)
        self.stage = HandoffStage.DECODE
        """The stage that the call waits for, and after its end the one that has responded or failed."""
        self._http = http
        self._prefill = prefill
        self._decode = decode
        self._path = path
        self._calls: dict[HandoffStage, asyncio.Task[aiohttp.ClientResponse]] = {}
        self._claim: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._handoffs = b""
        self._decode_body: asyncio.Future[Body] = asyncio.get_running_loop().create_future()
        self._removal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @asynccontextmanager
    async def open(
        self, body: Body, on_handoff: Callable[[], None] = lambda: None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield the response of decode, or that of prefill if it has no handoffs, such as an error."""
        try:
            await self.claim_blocks()
            response = await self.run_prefill(body)
            if response is None:
                on_handoff()
                response = await self.run_decode(body)
            yield response
        finally:
            self.close()

    async def claim_blocks(self) -> None:
        """Open the request on decode, and wait until it has recorded its claim."""
        sending = self.send(HandoffStage.DECODE, self._produce_decode_body())
        self._calls[HandoffStage.DECODE] = asyncio.create_task(sending)
        await self._wait_beside_decode(self._claim)

    async def run_prefill(self, body: Body) -> aiohttp.ClientResponse | None:
        """Send the body to prefill and store its handoffs. Return None, or its response if that has no handoffs."""
        self.stage = HandoffStage.PREFILL
        prefill = self._calls[HandoffStage.PREFILL] = asyncio.create_task(self._read_prefill(body))
        await self._wait_beside_decode(prefill)
        response = prefill.result()
        if response.content_type != handoffs.CONTENT_TYPE:
            return response
        self._handoffs = await response.read()
        self.stage = HandoffStage.DECODE
        return None

    async def run_decode(self, body: Body) -> aiohttp.ClientResponse:
        self._decode_body.set_result(body)
        return await self._calls[HandoffStage.DECODE]

    def close(self) -> None:
        while self._calls:
            _, call = self._calls.popitem()
            call.cancel()
            call.add_done_callback(_release_response)

    async def send(
        self, stage: HandoffStage, data: Body | AsyncIterator[bytes | memoryview]
    ) -> aiohttp.ClientResponse:
        rank, peer = (self._prefill, self._decode) if stage is HandoffStage.PREFILL else (self._decode, self._prefill)
        own = {handoffs.STAGE_HEADER: stage.value, handoffs.ID_HEADER: self.id, handoffs.PEER_HEADER: peer.url}
        response = await self._http.request(
            handoffs.METHOD,
            URL(rank.url + self._path, encoded=True),
            headers=[*rank.headers, *own.items()],
            data=data,
            expect100=stage is HandoffStage.DECODE,
            allow_redirects=False,
            # The ranks have certificates for other host names.
            ssl=False,
        )
        if response.status == HTTPStatus.METHOD_NOT_ALLOWED:
            response.close()
            raise HandoffRejected(f"the {stage.value} rank runs without the handoff")
        return response

    async def _read_prefill(self, body: Body) -> aiohttp.ClientResponse:
        response = await self.send(HandoffStage.PREFILL, body)
        if response.content_type == handoffs.CONTENT_TYPE:
            await response.read()
        return response

    def give_up_decode(self) -> bool:
        """Make the call fail with StageUnavailable, unless decode has the body. Return whether it will fail."""
        self._removal.cancel()
        return not self._decode_body.done()

    async def _produce_decode_body(self) -> AsyncIterator[bytes | memoryview]:
        """Yield the handoffs and the client's body for decode, once prefill is done.

        aiohttp begins to read this after 100 Continue, so its start proves that decode has recorded its claim.
        """
        self._claim.set_result(None)
        body = await asyncio.shield(self._decode_body)
        yield self._handoffs
        for data in body.list_slices() if isinstance(body, SlicedBody) else [body]:
            yield data

    async def _wait_beside_decode(self, step: asyncio.Future[Any]) -> None:
        """Wait for the step. Raise StageUnavailable if decode fails first, since no rank would fetch the blocks."""
        decode = self._calls[HandoffStage.DECODE]
        events: list[asyncio.Future[Any]] = [decode, self._removal, step]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if not (decode.done() or self._removal.done()):
            return
        self.stage = HandoffStage.DECODE
        message = "decode did not accept the request"
        if not decode.done():
            raise StageUnavailable(f"{message}: it was removed")
        error = decode.exception()
        if error is None or isinstance(error, HandoffRejected):
            raise HandoffRejected(f"{message}: {error or f'HTTP {decode.result().status}'}")
        raise StageUnavailable(f"{message}: {error}") from error


def _release_response(call: asyncio.Task[aiohttp.ClientResponse]) -> None:
    if not call.cancelled() and call.exception() is None:
        call.result().release()
