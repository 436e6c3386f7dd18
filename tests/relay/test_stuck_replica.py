"""Stuck requests on a real stack: when they are repeated, and when their rank restarts."""

import json
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.node import open_url
from tests.support.routed_node import routed_file, running
from tests.support.waiting import scale

CHECKS = {"rank.progress": {"period": "1s", "stall_timeout": "15s"}, "rank.canary": {"period": "2s"}}


def read_stream(url, prompt):
    """Return the text of the response, or the error."""
    body = {"model": "demo", "prompt": prompt, "max_tokens": 100, "stream": True}
    headers = {"Content-Type": "application/json", "X-Request-Id": "mine"}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    try:
        with open_url(request, timeout=scale(120)) as response:
            events = [json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data: {")]
    except urllib.error.HTTPError as error:
        events = [json.load(error)]
    return "".join(event["error"]["code"] if "error" in event else event["choices"][0]["text"] for event in events)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_stuck_requests_are_repeated_and_restart_their_group_if_they_are_stuck_again(tmp_path):
    args = {"served-model-name": "demo", "fake-token-time": 0.01, "fake-faults": str(tmp_path)}
    file = routed_file({"blue": {"args": args}}, {"kind": "relay", "groups": ["blue"]}).changed({"checks": CHECKS})
    fault = tmp_path / "0.scheduler"
    prompts = ["one", "two", "three"]
    with ThreadPoolExecutor() as pool, running(file) as node:

        def send(texts):
            return [pool.submit(read_stream, node.router, text) for text in texts]

        def read_problems():
            status = node.status()
            assert status["service"]["state"] == "serving", status["problems"]
            return json.dumps(status["problems"])

        def finish_while_serving(streams):
            node.wait("the responses", lambda: read_problems() and all(stream.done() for stream in streams), 90)
            return [stream.result() for stream in streams]

        node.wait("SERVING", lambda: node.status()["service"]["state"] == "serving")
        expected = finish_while_serving(send(prompts))
        pids = node.pids()

        fault.write_text("skip")
        streams = send(prompts)
        named = ("rank/blue/0", "3 requests are admitted, but not computed", "mine")
        node.wait("the problem", lambda: all(text in read_problems() for text in named))
        fault.unlink()
        assert finish_while_serving(streams) == expected
        assert node.pids() == pids

        fault.write_text("skip")
        send(prompts)
        node.wait("the restart", lambda: node.status()["groups"]["blue"]["generation"] == 2, 90)
        assert "also new attempts" in node.get_restart_cause("blue")
