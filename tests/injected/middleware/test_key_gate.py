"""Which requests a rank with an API key admits. tests/ascend/test_rank_port.py has the real vLLM."""

from types import ModuleType, SimpleNamespace

import pytest

from yrnode.injected.middleware import key_gate
from yrnode.injected.middleware.middleware import Resumption

KEY = [(b"authorization", b"Bearer key")]
SOURCE = """
def Headers(scope):
    return dict(scope["headers"])

class AuthenticationMiddleware:
    def __init__(self, app, tokens):
        self.app = app
        self.values = [f"Bearer {token}".encode() for token in tokens]

    def verify_token(self, headers):
        return headers.get(b"authorization") in self.values

    def __call__(self, scope, receive, send):
        return self.app(scope, receive, send)
"""
"""The shape of vLLM's class. It admits everything, so each refusal is the plug-in's."""


async def respond(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": []})


@pytest.fixture
def rank(monkeypatch):
    monkeypatch.setattr(key_gate, "_verifiers", [])
    monkeypatch.setattr(key_gate, "_keys", set())
    module = ModuleType("authenticate")
    exec(SOURCE, vars(module))
    key_gate._patch_authentication(module)
    return module.AuthenticationMiddleware(respond, tokens=["other", "key"])


async def request(app, line, headers=(), **scope):
    method, path = line.split()
    sent = []

    async def receive():
        raise AssertionError("the body was read")

    async def send(message):
        sent.append(message)

    await app({"type": "http", "method": method, "path": path, "headers": headers, **scope}, receive, send)
    return sent[0].get("status", sent[0]["type"])


@pytest.mark.parametrize(
    "line",
    [
        *("POST /invocations", "POST /tokenize", "POST /pause", "GET /server_info", "GET /docs", "GET /next-release"),
        *("POST /health", "GET /health/../server_info", "GET /healthy", "GET /v1/responses/health", "GET //health"),
        *("POST /yrnode/claims/1", "GET /v1/responses/yrnode/claims/1"),
    ],
)
async def test_a_route_needs_the_key(rank, line):
    wrong = [(b"authorization", b"Bearer wrong")]
    assert [await request(rank, line, headers) for headers in ((), wrong, KEY)] == [401, 401, 200]


@pytest.mark.parametrize(
    "line",
    ["GET /health", "POST /ping", "GET /load", "GET /version", "GET /metrics", "OPTIONS /x", "GET /yrnode/claims/1"],
)
@pytest.mark.parametrize("root", ["", "/v1"])
async def test_a_route_that_only_reports_needs_none(rank, line, root):
    assert await request(rank, line.replace(" ", f" {root}"), root_path=root) == 200


async def test_a_websocket_needs_the_key(rank):
    assert await request(rank, "- /realtime", type="websocket") == "websocket.close"
    assert await request(rank, "- /realtime", KEY, type="websocket") == 200


async def test_the_middleware_does_nothing_for_a_request_without_the_key(rank):
    handoff = [(b"x-yrnode-stage", b"decode")]
    assert await request(Resumption(rank), "POST /v1/completions", handoff) == 401


@pytest.mark.parametrize("own", ["one", "of-the-config-file"])
async def test_the_list_of_the_variable_replaces_the_keys_of_vllm(rank, monkeypatch, own):
    monkeypatch.setattr(key_gate, "_verifiers", [])
    type(rank)(respond, tokens=[own])
    assert not key_gate.has_several_keys()
    monkeypatch.setattr(key_gate, "_verifiers", [])
    monkeypatch.setenv(key_gate.LIST_VARIABLE, '["one", "t,w o"]')
    app = type(rank)(respond, tokens=[own])
    offers = [[(b"authorization", b"Bearer " + key)] for key in (b"one", b"t,w o", b"of-the-config-file")]
    assert [await request(app, "POST /v1/completions", headers) for headers in offers] == [200, 200, 401]
    assert key_gate.has_several_keys()


def test_an_empty_list_leaves_the_key_of_a_wrapper(rank, monkeypatch):
    monkeypatch.setenv(key_gate.LIST_VARIABLE, "[]")
    assert key_gate.choose_keys(["of-a-wrapper"]) == ["of-a-wrapper"]


@pytest.mark.parametrize("keys", [[], ["--api-key", ""], ["--api_key", "one", "two"]])
@pytest.mark.parametrize("variable", [None, "[]", '["own"]'])
def test_the_parser_drops_the_keys_of_the_config_file_if_the_variable_is_set(monkeypatch, keys, variable):
    class FlexibleArgumentParser:
        def load_config_file(self, file_path):
            return ["--seed", "-1", *keys, "--enforce-eager"]

    if variable:
        monkeypatch.setenv(key_gate.LIST_VARIABLE, variable)
    key_gate._patch_parser(SimpleNamespace(FlexibleArgumentParser=FlexibleArgumentParser))
    words = FlexibleArgumentParser().load_config_file("vllm.yaml")
    assert words == ["--seed", "-1", *([] if variable else keys), "--enforce-eager"]


def test_a_rank_without_a_key_admits_everything(monkeypatch):
    monkeypatch.setattr(key_gate, "_verifiers", [])
    assert key_gate.admits({"type": "http", "method": "POST", "path": "/invocations", "headers": []})
