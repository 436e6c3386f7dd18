"""With prefill and decode, the relay prevents the faults of a proxy. `check` and the status warn without it."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from aiohttp import web

from tests.injected.middleware.test_resumable_params import SamplingParams
from tests.node.revisions.two_revisions import TwoRevisions, load
from tests.relay.test_routes import ONE, create_balancer, describe_targets
from tests.support.relay import relay_before
from tests.support.streams import CHAT, TEXT
from tests.support.waiting import until
from yrnode.api.config_status import build_config_status
from yrnode.cli.main import main
from yrnode.config.bare_proxy import BARE_PROXY
from yrnode.injected.middleware import marks, switch
from yrnode.injected.middleware.middleware import Resumption
from yrnode.programs.router.preflight_proxy import check_proxy
from yrnode.relay import state_updates

FROM_PREFILL = {"kv_transfer_params": {"do_remote_prefill": True}}


class Rank:
    """An API server and its engine, whose second step ends the response with `stop_reason`."""

    def __init__(self, stop_reason, text="word"):
        self.engine_core = self
        self.state = SimpleNamespace(engine_client=self)
        self._steps = [(text, None, None), ("", "stop", stop_reason)]

    async def add_request_async(self, request):
        pass

    async def generate(self, prompt, params):
        await self.add_request_async(SimpleNamespace(prompt_token_ids=prompt, sampling_params=params))
        for text, finish, reason in self._steps:
            step = SimpleNamespace(text=text, token_ids=[2], finish_reason=finish, stop_reason=reason)
            yield SimpleNamespace(outputs=[step])

    async def serve(self, scope, receive, send):
        fields = json.loads((await receive())["body"])
        outputs = self.generate([1], SamplingParams(stop=fields.get("stop")))
        steps = (vars(output.outputs[0]) async for output in outputs)
        start, body = {"type": "http.response.start", "status": 200}, {"type": "http.response.body"}
        if fields.get("stream"):
            await send({**start, "headers": [(b"content-type", b"text/event-stream")]})
            async for step in steps:
                await send({**body, "body": b"data: %s\n\n" % json.dumps(step).encode(), "more_body": True})
            await send({**body, "body": marks.DONE + b"\n\n"})
        else:
            whole = json.dumps([step async for step in steps]).encode()
            await send({**start, "headers": [(b"content-type", b"application/json")]})
            await send({**body, "body": whole})

    async def request(self, fields, has_ticket=True):
        """Return the status and the body that leave the middleware."""
        sent = []
        ticket = {marks.ARGUMENTS: marks.create_ticket()} if has_ticket else {}

        async def receive():
            return {"type": "http.request", "body": json.dumps(fields | ticket).encode()}

        async def send(message):
            sent.append(message)

        app = SimpleNamespace(state=self.state)
        scope = {"type": "http", "method": "POST", "path": TEXT, "headers": [], "app": app}
        await Resumption(self.serve)(scope, receive, send)
        assert not sent[-1].get("more_body")
        return sent[0]["status"], b"".join(message["body"] for message in sent[1:])


@pytest.fixture
def off_file(tmp_path, monkeypatch):
    monkeypatch.setattr(switch, "_WORKING_DIR", tmp_path)
    monkeypatch.setattr(switch, "read_identity", lambda: ("decode", 1))
    return tmp_path / switch.OFF_FILE


@pytest.mark.parametrize("resumption", ["on", "off", "broken"])
@pytest.mark.parametrize("fields", [{}, {"stream": True}, {"stream": True, "logprobs": 1}], ids=str)
async def test_a_proxy_never_gets_a_preemption(off_file, fields, resumption):
    rank = Rank("recomputed")
    if resumption == "off":
        off_file.touch()
    if resumption == "broken":
        del rank.engine_core
    status, body = await rank.request(fields | FROM_PREFILL)
    assert (status, b"word" in body) == ((200, True) if fields else (503, False))
    assert b"recomputed" not in body
    assert marks.DONE not in body
    assert off_file.exists() == (resumption != "on")


async def test_a_preemption_is_also_recognized_at_the_engine(off_file):
    assert (await Rank("recomputed").request({}))[0] == 503


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("ending", "fields", "has_ticket"),
    [
        ((None, '"stop_reason":"recomputed"'), FROM_PREFILL, True),
        (("recomputed",), {"stop": ["recomputed"]}, True),
        (("recomputed",), FROM_PREFILL, False),
    ],
    ids=["in the text", "a stop string", "without a relay"],
)
async def test_other_responses_with_that_word_pass(off_file, ending, fields, has_ticket, is_stream):
    status, body = await Rank(*ending).request({**fields, "stream": is_stream}, has_ticket)
    assert (status, b"recomputed" in body, marks.DONE in body) == (200, True, is_stream)


@pytest.mark.parametrize("kind", ["ascend-proxy", "layerwise-proxy", "vllm-router", "command"])
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"prompt": ["a", "b"]}, 400),
        ({"prompt": [[1], [2]]}, 400),
        ({"prompt_embeds": ["a", "b"]}, 400),
        ({"prompt": "a", "prompt_embeds": "b"}, 400),
        ({"messages": [[{}], [{}]]}, 400),
        *(({"prompt": "ab", "n": choices}, 400) for choices in (2, 2.0, "2")),
        *(({"prompt": "ab", "n": choices}, "router") for choices in (1, 1.0, None)),
        ({"prompt": ["a"], "prompt_embeds": None}, "router"),
        ({"prompt": [1, 2]}, "router"),
        ({"prompt": [[1, 2]]}, "router"),
        ({"prompt": []}, "router"),
        ({"messages": [{}, {}]}, "router"),
    ],
    ids=str,
)
def test_several_prompts_or_choices_are_refused(kind, fields, expected):
    balancer = create_balancer(kind, ONE, has_stages=True, has_prefill=True)
    assert describe_targets(balancer, {"model": "big", **fields}, TEXT) == expected


@pytest.mark.parametrize("has_encoder", [False, True])
def test_several_prompts_pass_without_prefill(has_encoder):
    balancer = create_balancer("command", ONE, has_stages=has_encoder, has_prefill=False)
    assert describe_targets(balancer, {"prompt": ["a", "b"]}, TEXT) == "router"


async def test_only_tests_and_other_models_pass_while_a_stage_is_down():
    received = []

    async def proxy(request):
        received.append((await request.json())["prompt"])
        event = b'data: {"choices": [{"text": "a"}]}\n\n'
        return web.Response(body=event + marks.DONE + b"\n\n", content_type="text/event-stream")

    async def has_arrived():
        return received or (await relay.read_counts()).waiting

    async with relay_before(proxy) as relay:
        models = {"d": ["big"], "e": ["small"]}
        await relay.publish(router_kind="vllm-router", has_stages=True, models=models, lacking_stage=["p", "d"])
        waiting = relay.stream(model="big", prompt="client")
        await until(has_arrived)
        await relay.stream(model="small", prompt="other")
        await relay.http.post(f"{relay.url}{CHAT}?probe=yrnode", json={"model": "big", "prompt": "test"})
        assert received == ["other", "test"]
        await relay.publish(lacking_stage=[])
        assert (await waiting).parts["text"] == "a"
        assert received == ["other", "test", "client"]


def test_no_stage_is_known_to_be_down_without_the_daemon(monkeypatch):
    updates = state_updates.StateUpdates()
    updates.update({"groups": [], "has_substitute": False, "models": {"d": ["big"]}, "lacking_stage": ["p", "d"]})
    assert updates.lacks_stage("")
    monkeypatch.setattr(state_updates, "STATE_LIFE_S", 0)
    assert not updates.lacks_stage("")


PROXY = {"router": {"node": "a", "script": "/proxy.py", "prefill": "blue", "decode": "green"}}
COMMAND = {"router": {"node": "a", "kind": "command", "argv": ["proxy"], "prefill": "blue", "decode": "green"}}
RELAY = {"router.relay.router_port": 8001}
LAYERWISE = {"router.kind": "layerwise-proxy"}
SCHEDULER = {"recompute_scheduler_enable": True}
RECOMPUTE = {"groups.green.args.additional-config": SCHEDULER}


def list_notices(two):
    return [notice["kind"] for notice in build_config_status(two.create_snapshot())["notices"]]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, []),
        (COMMAND, ["bare-proxy"]),
        (COMMAND | RECOMPUTE, ["bare-proxy"]),
        (COMMAND | RECOMPUTE | RELAY, []),
        (PROXY | RECOMPUTE, []),
        (PROXY | LAYERWISE, []),
        (PROXY | LAYERWISE | RECOMPUTE, []),
    ],
)
def test_check_and_the_status_warn_alike(settings, expected):
    two = TwoRevisions({}, settings)
    assert list_notices(two) == expected
    assert [finding.severity.value for finding in check_proxy(two.loaded[1].cluster)] == ["warning"] * len(expected)


def test_a_warning_lasts_until_the_router_is_rolled_out():
    two = TwoRevisions(RELAY, COMMAND | RECOMPUTE)
    assert set(list_notices(two)) == {"pending", "bare-proxy"}
    two.state.revisions = replace(two.state.revisions, router_revision=two.new)
    assert set(list_notices(two)) == {"pending"}


def test_a_check_of_the_file_alone_warns_and_succeeds(tmp_path, capsys):
    (tmp_path / "cluster.yaml").write_text(load(1, COMMAND).revision.text)
    assert main(["check", "--config", str(tmp_path / "cluster.yaml")]) == 0
    assert BARE_PROXY in capsys.readouterr().out
