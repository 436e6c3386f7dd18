"""Ranks with the real middleware, in front of a stand-in for vLLM whose scheduler the test controls."""

import asyncio
import contextlib
import importlib
import itertools
import json
import sys
import time
import uuid
from importlib.machinery import SourceFileLoader
from types import SimpleNamespace
from unittest.mock import patch

from aiohttp import web

from tests.support.releases import build_release
from yrnode.injected import middleware as rank_package
from yrnode.programs.vllm.spec.rank_packages import build_package_files, write_package_files

CACHED_TOKENS = 3
_CODE_BY_SOURCE = {}


class ScheduledRequest(SimpleNamespace):
    def move(self, status, computed=0, tokens_per_step=0):
        self.tokens_per_step = tokens_per_step
        self.status = SimpleNamespace(name=status)
        self.num_computed_tokens = computed

    def is_finished(self):
        return self.status.name.startswith("FINISHED")


class RequestState:
    def __init__(self):
        self.num_cached_tokens = 0
        self.parent_req = None
        self.logprobs_processor = SimpleNamespace()
        self.result = asyncio.get_running_loop().create_future()

    def make_request_output(self, text):
        return {"text": text, "cached": self.num_cached_tokens}


class StageRank:
    """Prefill's blocks are the text of the prompt, and decode answers with the blocks that it was given."""

    def __init__(self, directory, group, source=rank_package):
        self.group = group
        self.directory = directory
        self.is_paused = False
        """New sequences stay in the queue."""
        self.pause_state = "UNPAUSED"
        self.step_s = 0
        self.fails_transfers = False
        self.clock_lead_s = 0
        """How far the engine's clock is ahead of the server's."""
        self.reverses_prompts = False
        """The prompts of a request reach the engine in the opposite order."""
        self.received_ids = set()
        self.template = ""
        self.key = ""
        self.traceparent = ""
        self.further_params = {}
        self.submitted = []
        self.released = []
        self.requests = {}
        self._states = {}
        self.package = _import_copy(directory, source)
        self.package.exchange.MIN_POLL_PERIOD_S = 0.02
        self.package.stall_watch.PERIOD_S = 0.02
        self.package.stall_watch.MAX_ROUND_S = 0.02
        self.package.connectors.release_blocks = self._release
        self.package.plugin.reaches_engines = lambda _: True
        self.client = self._create_client()
        self.middleware = self.package.middleware.Resumption(self._serve_api)
        self.questions = 0
        """How often the middleware has asked the scheduler."""

    def _create_client(self):
        return SimpleNamespace(
            engine_core=SimpleNamespace(add_request_async=self._add, core_engines=[0], _call_utility_async=self._ask),
            output_processor=SimpleNamespace(request_states=self._states, process_outputs=self._process),
            abort=self._abort,
            vllm_config=SimpleNamespace(
                kv_transfer_config=SimpleNamespace(kv_connector_extra_config={}),
                cache_config=SimpleNamespace(block_size=10, num_gpu_blocks=100, enable_prefix_caching=True),
                parallel_config=SimpleNamespace(decode_context_parallel_size=1, prefill_context_parallel_size=1),
            ),
        )

    def list_claims(self):
        return list(self.directory.glob("claim-*"))

    def finish(self, request, stop_reason=None):
        self.compute(request, stop_reason)()

    def compute(self, request, stop_reason=None):
        """Finish the sequence in the engine. Return a function with which the server reads its output."""
        given = request.sampling_params.extra_args.get("kv_transfer_params", {})
        params = None
        if given.get("do_remote_decode"):
            request.move("FINISHED_LENGTH_CAPPED")
            self.requests[request.request_id] = request
            blocks = request.content
            params = {"do_remote_prefill": True, "remote_block_ids": blocks, "remote_request_id": request.request_id}
            params |= self.further_params
        else:
            self.requests.pop(request.request_id, None)
        output = SimpleNamespace(
            request_id=request.request_id,
            new_token_ids=given.get("remote_block_ids", b"?"),
            finish_reason=0,
            stop_reason=stop_reason,
            kv_transfer_params=params,
            prefill_stats=SimpleNamespace(num_cached_tokens=CACHED_TOKENS if params else 1000),
        )
        timestamp = time.monotonic() + self.clock_lead_s
        return lambda: self.client.output_processor.process_outputs([output], timestamp, None)

    async def _add(self, request):
        request.move("WAITING")
        self.requests[request.request_id] = request
        self.submitted.append(request)
        if not self.is_paused:
            self.finish(request)

    def _process(self, outputs, timestamp, stats):
        for output in outputs:
            if state := self._states.pop(output.request_id, None):
                # As in vLLM 0.18, each step sets the count again.
                for text in ("", bytes(output.new_token_ids).decode()):
                    state.num_cached_tokens = output.prefill_stats.num_cached_tokens
                    result = state.make_request_output(text)
                state.result.set_result(result)

    async def _abort(self, request_ids, internal):
        for request_id in request_ids:
            self._states.pop(request_id).result.set_result({"text": "aborted"})
            request = self.requests.pop(request_id, None)
            if request and request.status.name == "WAITING_FOR_REMOTE_KVS":
                request.move("FINISHED_ABORTED")
                self.requests[request_id] = request

    async def _ask(self, method, request_ids, engine):
        self.questions += 1
        await asyncio.sleep(self.step_s)
        scheduler = SimpleNamespace(
            requests=self.requests,
            running=[request for request in self.requests.values() if request.status.name == "RUNNING"],
            finished_recving_kv_req_ids=self.received_ids,
            pause_state=SimpleNamespace(name=self.pause_state),
        )
        for request in scheduler.running:
            request.num_computed_tokens += request.tokens_per_step
        return self.package.plugin.describe_sequences(SimpleNamespace(scheduler=scheduler), request_ids)

    def _release(self, params):
        self.released.append(params["remote_request_id"])
        del self.requests[params["remote_request_id"]]

    async def _serve_api(self, scope, receive, send):
        asgi = self.package.asgi
        if scope["path"] == "/health":
            return await asgi.send_response(send, 200, {}, b"")
        if scope["method"] != "POST":
            return await asgi.send_error(send, 405, "wrong method")
        body = json.loads((await asgi.read_body(receive))["body"])
        self.traceparent = asgi.read_header(scope, "traceparent")
        if self.key and asgi.read_header(scope, "authorization") != f"Bearer {self.key}":
            return await asgi.send_error(send, 401, "wrong key")
        if self.fails_transfers:
            return await asgi.send_error(send, 500, "Internal server error")
        if "messages" in body:
            body["prompt"] = body["messages"][0]["content"]
        if body.get("echo") and body.get("prompt_logprobs") is None:
            body["prompt_logprobs"] = 0 if "messages" in body else body.get("logprobs")
        if "prompt" not in body:
            return await asgi.send_error(send, 400, "the rank's own text")
        if not body.get("stream"):
            answer = json.dumps({"choices": await self._generate(body)}).encode()
            return await asgi.send_response(send, 200, {"content-type": "application/json"}, answer)
        headers = [(b"content-type", b"text/event-stream")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        event = json.dumps({"choices": await self._generate(body)})
        return await send({"type": "http.response.body", "body": f"data: {event}\n\ndata: [DONE]\n\n".encode()})

    async def _generate(self, body):
        sampling = SimpleNamespace(extra_args={}, max_tokens=9, prompt_logprobs=body.get("prompt_logprobs"))
        prompts = body["prompt"] if isinstance(body["prompt"], list) else [body["prompt"]]
        requests = [
            ScheduledRequest(
                request_id=uuid.uuid4().hex,
                external_req_id=f"cmpl-{self.group}-{index}",
                sampling_params=sampling,
                **self._render(prompt),
            )
            for index, prompt in list(enumerate(prompts)) * body.get("n", 1)
        ]
        states = {request.request_id: RequestState() for request in requests}
        for request in reversed(requests) if self.reverses_prompts else requests:
            self._states[request.request_id] = states[request.request_id]
            await self.client.engine_core.add_request_async(request)
        return await asyncio.shield(asyncio.gather(*(state.result for state in states.values())))

    def _render(self, prompt):
        """A prompt is a text, `{"image": TEXT}` or `{"embeddings": TEXT}`."""
        if isinstance(prompt, str):
            tokens = list((self.template + prompt).encode())
            return {"content": tokens, "prompt_token_ids": tokens}
        [(kind, text)] = prompt.items()
        content = list(text.encode())
        if kind == "image":
            return {"content": content, "prompt_token_ids": [0] * len(content), "mm_features": [text]}
        return {"content": content, "prompt_token_ids": None, "prompt_embeds": content}

    async def _handle(self, request):
        """Play uvicorn."""
        response = web.StreamResponse()

        async def receive():
            if "Expect" in request.headers:
                request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            return {"type": "http.request", "body": await request.read()}

        async def send(message):
            if "status" in message:
                response.set_status(message["status"])
                response.headers.update((name.decode(), value.decode()) for name, value in message["headers"])
                await response.prepare(request)
            await response.write(message.get("body", b""))

        headers = [(name.lower(), value) for name, value in request.raw_headers]
        app = SimpleNamespace(state=SimpleNamespace(engine_client=self.client))
        scope = {"method": request.method, "path": request.path, "headers": headers, "app": app}
        await (self.middleware or self._serve_api)(scope, receive, send)
        return response

    async def start(self):
        self._runner = web.ServerRunner(web.Server(self._handle, handler_cancellation=True), shutdown_timeout=0.01)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self):
        await self._runner.cleanup()


def _compile_once(_loader, source, path, *_):
    if source not in _CODE_BY_SOURCE:
        _CODE_BY_SOURCE[source] = compile(source, path, "exec", dont_inherit=True)
    return _CODE_BY_SOURCE[source]


def _import_copy(directory, source):
    """The name is a part of the source, so later tests use it again, and need not compile their copy."""
    names = (f"stage_rank_{number}" for number in itertools.count())
    name = next(name for name in names if name not in sys.modules)
    write_package_files(directory / "python", build_package_files(source, name))
    settings = {"group": "", "model": "m", "revision": "", "run_dir": str(directory)}
    (directory / "resumption.json").write_text(json.dumps(settings))
    with (
        patch.multiple(sys, path=[*sys.path, str(directory / "python")], dont_write_bytecode=True),
        patch.object(SourceFileLoader, "source_to_code", _compile_once),
    ):
        importlib.import_module(f"{name}.middleware")
    return sys.modules[name]


def _forget_copy(package):
    for name in [name for name in sys.modules if name.partition(".")[0] == package.__name__]:
        del sys.modules[name]


@contextlib.asynccontextmanager
async def running_ranks(directory, *groups, releases=None):
    """`releases`: by group, the commit of an earlier yrnode that has started its rank."""
    sources = dict.fromkeys(groups, rank_package)
    for group, commit in (releases or {}).items():
        folder = build_release(commit).parent / "source/yrnode/injected/middleware"
        sources[group] = SimpleNamespace(__name__=rank_package.__name__, __path__=[folder])
    async with contextlib.AsyncExitStack() as stack:
        ranks = [StageRank(directory / group, group, sources[group]) for group in groups]
        for rank in ranks:
            stack.callback(_forget_copy, rank.package)
            await rank.start()
            stack.push_async_callback(rank.stop)
        yield ranks
