"""The traffic check sees requests before they end. A real relay reports them, and blue is the updated group."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

import pytest
from aiohttp import web

from tests.policy.test_traffic_evidence import LONG, SHORT, describe_update
from tests.relay.test_retries import create_error, get_group, relay_before_ranks
from tests.support.streams import TEXT
from tests.support.waiting import until
from yrnode.node.routing.relay_link import RelayLink
from yrnode.policy.revisions import traffic_evidence

VERSIONS = {"blue": {"revision": "2-b", "generation": 2}, "green": {"revision": "1-a", "generation": 1}}
KEY = "sk-of-the-batch-job"


@contextlib.asynccontextmanager
async def hold_rejected_requests(is_stream, message="no tools", status=400):
    """Blue has rejected three requests, whose responses from green last until `may_end` is set."""
    may_end = asyncio.Event()
    rejected, accepted = [], []
    link = RelayLink(None, None, None)

    async def rank(request):
        if get_group(request) == "blue":
            rejected.append(request)
            return create_error(status, message)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        if is_stream:
            await response.prepare(request)
            await response.write(b'data: {"choices": [{"text": "a"}]}\n\n')
        accepted.append(request)
        await may_end.wait()
        if not is_stream:
            return web.json_response({"choices": [{"text": "a"}]})
        await response.write(b"data: [DONE]\n\n")
        return response

    async def send(number):
        body = {"model": "tiny", "prompt": f"prompt {number}", "stream": is_stream}
        headers = {"Authorization": f"Bearer {KEY}", "X-Request-Id": KEY}
        async with relay.http.post(relay.url + TEXT, json=body, headers=headers) as response:
            await response.read()

    async def publish(**changes):
        reports = await exchange(**changes)
        link._record_requests(reports)
        link._reports = reports
        return reports

    def read_evidence(update=None):
        records = traffic_evidence.RelayRecords(link.requests.list_since(0.0), link.requests.running)
        return traffic_evidence.find_evidence(update or describe_update(), records, time.monotonic())

    async with relay_before_ranks(rank) as relay:
        exchange, relay.publish = relay.publish, publish
        await relay.publish(versions=VERSIONS, watched=["blue"])
        clients = []
        try:
            while len(rejected) < 3:
                assert len(clients) < 20
                clients.append(asyncio.create_task(send(len(clients))))
                await until(lambda: len(accepted) == len(clients))
            yield SimpleNamespace(read_evidence=read_evidence, may_end=may_end, link=link)
        finally:
            may_end.set()
            await asyncio.gather(*clients)


def count_errors(evidence):
    return sum(len(error.requests) for error in evidence.errors)


async def test_a_stream_is_evidence_from_its_first_token_and_counts_once():
    async with hold_rejected_requests(is_stream=True) as held:
        await until(lambda: count_errors(held.read_evidence()) == 3)
        assert (held.read_evidence().quiet_s, held.read_evidence().pending_requests) == (0.0, 0)
        assert held.link.requests.list_since(0.0) == []
        assert KEY not in repr(held.link.requests.running)
        held.may_end.set()
        await until(lambda: held.read_evidence().quiet_s)
        assert count_errors(held.read_evidence()) == 3


async def test_a_response_that_is_not_streamed_is_pending_until_its_end():
    async with hold_rejected_requests(is_stream=False) as held:
        await until(lambda: held.read_evidence().pending_requests == 3)
        assert count_errors(held.read_evidence()) == 0
        held.may_end.set()
        await until(lambda: count_errors(held.read_evidence()) == 3)
        assert held.read_evidence().pending_requests == 0


async def test_a_server_error_is_pending_while_the_retry_runs():
    async with hold_rejected_requests(is_stream=True, status=500) as held:
        await until(lambda: held.read_evidence().pending_requests)
        held.may_end.set()
        await until(lambda: held.read_evidence().quiet_s)
        assert (bool(held.read_evidence().errors), held.read_evidence().pending_requests) == (True, 0)


@pytest.mark.parametrize(("validation_s", "after", "pending"), [(0, LONG, 3), (0, SHORT, 0), (3600, LONG, 0)])
async def test_neither_a_lowered_limit_nor_a_new_attempt_is_pending(monkeypatch, validation_s, after, pending):
    monkeypatch.setattr(traffic_evidence, "VALIDATION_S", validation_s)
    async with hold_rejected_requests(False, "This model's maximum context length is 4096 tokens.") as held:
        await until(lambda: len(held.link.requests.running.compared) == 3)
        assert held.read_evidence(describe_update(LONG, after)).pending_requests == pending
