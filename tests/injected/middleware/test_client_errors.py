"""A client's mistake gets 400, also where vLLM reports it with 500 or within a stream."""

import json
from types import SimpleNamespace

import pytest
from aiohttp import web

from tests.relay.test_proxy_protection import Rank
from tests.relay.test_retries import relay_before_ranks
from tests.support.streams import MESSAGES
from tests.support.text_client import APIS
from yrnode.injected.middleware import marks, switch
from yrnode.injected.middleware.client_errors import hook_handlers
from yrnode.injected.middleware.vllm_engine import CURRENT_EXCHANGE


class RaisingHandler:
    async def create_messages(self, error):
        raise error

    count_tokens = create_chat_completion = create_completion = create_responses = create_messages

    def create_error_response(self, error):
        code = 400 if isinstance(error, ValueError) else 500
        return SimpleNamespace(error=SimpleNamespace(code=code, type="BadRequestError", message=str(error)))


class RaisingRank(Rank):
    """Breaks its stream at an exception, as /v1/responses does."""

    def __init__(self, error, *, reaches_engine=False):
        super().__init__(None)
        self.state.openai_serving_chat = RaisingHandler()
        self._error = error
        self._reaches_engine = reaches_engine

    async def generate(self, prompt, params):
        if self._reaches_engine:
            yield await anext(super().generate(prompt, params))
        raise self._error


@pytest.fixture(autouse=True)
def identity(tmp_path, monkeypatch):
    monkeypatch.setattr(switch, "_WORKING_DIR", tmp_path)
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))


def hook_method(api, method):
    handlers = {"openai_serving_chat": RaisingHandler(), api: RaisingHandler()}
    hook_handlers(SimpleNamespace(**handlers))
    return getattr(handlers[api], method)


@pytest.mark.parametrize(
    ("api", "method", "kind"),
    [
        ("anthropic_serving_messages", "create_messages", "invalid_request_error"),
        ("anthropic_serving_messages", "count_tokens", "invalid_request_error"),
        ("openai_serving_chat", "create_chat_completion", "BadRequestError"),
        ("openai_serving_completion", "create_completion", "BadRequestError"),
        ("openai_serving_responses", "create_responses", "BadRequestError"),
    ],
)
async def test_only_a_mistake_in_a_request_of_the_relay_becomes_400(api, method, kind):
    call = hook_method(api, method)
    with pytest.raises(ValueError, match="direct"):
        await call(ValueError("direct"))
    CURRENT_EXCHANGE.set(SimpleNamespace(request_ids=[]))
    assert vars((await call(ValueError("top_p"))).error) == {"code": 400, "type": kind, "message": "top_p"}
    with pytest.raises(RuntimeError):
        await call(RuntimeError())


async def test_an_invalid_tool_call_of_the_model_is_not_blamed_on_the_client():
    CURRENT_EXCHANGE.set(SimpleNamespace(request_ids=["a"]))
    with pytest.raises(json.JSONDecodeError):
        await hook_method("anthropic_serving_messages", "create_messages")(json.JSONDecodeError("", "", 0))


async def test_a_stream_that_vllm_rejects_after_its_headers_gets_400_after_one_comparison():
    errors = []

    async def rank(request):
        _, body = await RaisingRank(errors.pop()).request({"stream": True})
        return web.Response(body=body, content_type="text/event-stream")

    async with relay_before_ranks(rank, max_wait=5) as relay:
        for path in APIS:
            errors += [ValueError("invalid\n\nschema"), ValueError("invalid\n\nschema")]
            response = await relay.http.post(relay.url + path, json={"stream": True})
            assert (response.status, errors) == (400, [])
            error = (await response.json())["error"]
            assert (error["code"], error["message"]) == ("invalid_request", "invalid schema")
            assert (error["type"] == "invalid_request_error") == (path == MESSAGES)


@pytest.mark.parametrize(("error", "reaches_engine"), [(RuntimeError("dead"), False), (ValueError("bug"), True)])
async def test_a_fault_of_the_engine_is_not_blamed_on_the_client(error, reaches_engine):
    with pytest.raises(type(error)):
        await RaisingRank(error, reaches_engine=reaches_engine).request({"stream": True})


async def test_a_resumed_stream_is_not_blamed_because_another_rank_has_accepted_it():
    fields = {"stream": True, marks.ARGUMENTS: marks.create_ticket(b',[0,[[1]],[0,0],""]')}
    with pytest.raises(ValueError, match="other limits"):
        await RaisingRank(ValueError("other limits")).request(fields, has_ticket=False)
