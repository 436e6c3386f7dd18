"""A client that streams answers one after another, and measures them itself."""

import bisect
import contextlib
import http.client
import json
import statistics
import time
import urllib.request

import pytest

from tests.support.node import open_url
from tests.support.waiting import scale
from yrnode.model.traffic import WINDOW_S

PERIOD_S = 0.5
VLLM_BUCKETS_S = (0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10, 20, 40)


def stream_answer(endpoint, tokens):
    """Return the seconds until the first token."""
    body = {"model": endpoint["models"][0], "prompt": f"{time.time_ns()} " * 8, "max_tokens": tokens}
    data = json.dumps({**body, "stream": True, "ignore_eos": True}).encode()
    request = urllib.request.Request(f"{endpoint['url']}/completions", data, {"Content-Type": "application/json"})
    sent_at = time.monotonic()
    with open_url(request, timeout=scale(120)) as answer:
        answer.readline()
        first_token_s = time.monotonic() - sent_at
        assert b"[DONE]" in answer.read()
    return first_token_s


@contextlib.contextmanager
def open_request(base, **body):
    """Request a completion. The client leaves after the block, without reading the answer."""
    data = json.dumps({"model": "demo", "ignore_eos": True, **body})
    with contextlib.closing(
        http.client.HTTPConnection(base.removeprefix("http://"), timeout=scale(120))
    ) as connection:
        connection.request("POST", "/v1/completions", data, {"Content-Type": "application/json"})
        yield


def read_traffic(node):
    return json.loads(node.wait("the traffic", lambda: node.get("/traffic")[1]))


def compare_with_client(node, tokens=8, window_s=WINDOW_S):
    """Send requests for longer than the window, require yrnode's rates within 10 %, and return its traffic.

    Shorten the window only without probes. During a calibration, a sample may hold back six of the client's requests
    until the next one (see `RequestLedger`). At an edge of the window, that is 5 % of a minute's requests.
    """
    endpoint = read_traffic(node)["endpoints"][0]
    end = time.monotonic() + window_s + 15
    answers = []
    while (sent_at := time.monotonic()) < end:
        first_token_s = stream_answer(endpoint, tokens)
        answers.append((time.monotonic(), first_token_s))
        time.sleep(max(0, sent_at + PERIOD_S - time.monotonic()))
    waits = [wait for at, wait in answers if at > time.monotonic() - window_s]
    traffic = read_traffic(node)
    total = traffic["total"]
    rate = len(waits) / window_s
    medians = statistics.median(waits), total["first_token_s"]
    buckets = [bisect.bisect_left(VLLM_BUCKETS_S, seconds) for seconds in medians if seconds is not None]
    print(f"\nclient: {rate:.3f} requests/s; first token {medians}, buckets {buckets}; {total}; {traffic['groups']}")
    assert (total["requests_per_s"], total["tokens_per_s"]) == pytest.approx((rate, rate * tokens), rel=0.1)
    assert total["errors_per_s"] == 0
    return traffic
