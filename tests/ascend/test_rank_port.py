"""The own port of a real rank with an API key."""

import json
import urllib.error
import urllib.request

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import MODEL, READY_S, build_group
from tests.support.node import open_url
from tests.support.relayed_node import relayed
from tests.support.waiting import scale

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200)]
KEY = "key-of-the-rank"
COMPLETION = {"model": MODEL, "prompt": "Hello", "max_tokens": 2}
CLOSED = {
    "/v1/completions": COMPLETION,
    "/invocations": COMPLETION,
    "/tokenize": {"prompt": "Hello"},
    "/reset_prefix_cache": {},
    "/server_info": None,
}
"""The last two exist only in vLLM's development mode, which several guides turn on."""
OPEN = ("/health", "/ping", "/load", "/version", "/metrics")


def send(url, body=None, key=""):
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {key}"} if key else {})
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers)
    try:
        with open_url(request, timeout=scale(120)) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def test_it_serves_nothing_without_the_key(lab):
    env = RANK_ENV | lab.quick_env | {"VLLM_API_KEY": KEY, "VLLM_SERVER_DEV_MODE": "1"}
    group = build_group(lab, {}, env=env)
    with relayed({"serve": group}, programs={"vllm": lab.vllm, "python": lab.python}) as node:
        node.wait_ready(READY_S)
        url = node.get_rank_url("serve")
        for key, status in (("", 401), ("wrong", 401), (KEY, 200)):
            assert {path: send(url + path, body, key) for path, body in CLOSED.items()} == dict.fromkeys(
                CLOSED, status
            )
        assert send(f"{url}/pause", {}) == 401
        assert {path: send(url + path) for path in OPEN} == dict.fromkeys(OPEN, 200)
        assert send(f"{node.url}/invocations", COMPLETION, KEY) == 200
        assert node.cli("verify").returncode == 0
        assert node.status()["problems"] == []
