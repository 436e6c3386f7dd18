"""The API server's connections to the engines: requests go out, tokens and statistics come back."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.metrics_page import EngineMetrics
from yrnode.fake_vllm.options import HAS_SCALE_DOWN, RELEASE, VllmOptions


class EngineDeadError(RuntimeError):
    """The engine is gone; the client gets status 500."""

    LOGGED = "EngineCore encountered an issue. See stack trace (above) for the root cause."
    SENT = "The server had an error while processing your request." if RELEASE >= (0, 35) else LOGGED

    def __init__(self) -> None:
        super().__init__(self.SENT)


@dataclass
class PendingRequest:
    engine: EngineConnection
    prompt_tokens: int
    max_tokens: int
    started: bool = False
    cached_tokens: int = 0
    waiting_since: float = field(default_factory=time.monotonic)
    outputs: asyncio.Queue[tuple[str, str | None] | Exception] = field(default_factory=asyncio.Queue)
    """Texts with a finish reason, or the exception that ends the request."""

    def end_wait(self) -> float:
        """Return how long the request has waited for this token, and begin the wait for the next one."""
        since, self.waiting_since = self.waiting_since, time.monotonic()
        return self.waiting_since - since


@dataclass
class EngineConnection:
    metrics: EngineMetrics
    writer: asyncio.StreamWriter
    is_local: bool
    """Whether the engine runs below this API server.

    Its death is then detected, and that of a headless one is not.
    """
    request_count: int = 0
    probe: asyncio.Future[None] | None = None
    sleep_calls: deque[asyncio.Future[bool]] = field(default_factory=deque)
    describe_calls: deque[asyncio.Future[Message]] = field(default_factory=deque)
    pending_requests: dict[str, PendingRequest] = field(default_factory=dict)
    status_entry: Message = field(default_factory=lambda: {"status": "healthy"})
    """The engine's entry in the status of fault tolerance."""

    def send(self, message: Message) -> None:
        """Send without waiting, so that a frozen engine does not block the API server."""
        with contextlib.suppress(OSError):
            self.writer.write(json.dumps(message).encode() + b"\n")


class Frontend:
    """All engines of one API server."""

    def __init__(self, options: VllmOptions, on_engine_death: Callable[[], None]) -> None:
        self.engines: list[EngineConnection] = []
        self.is_dead = False
        self.is_stopping = False
        self.on_output: Callable[[str, str, int, int], None] | None = None
        """A callback for each output, also of an aborted request.

        It gets the request's ID, the text, the length of the prompt if its blocks are now held, and its cache hits.
        """
        self._options = options
        self._on_engine_death = on_engine_death
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def has_faulted(self) -> bool:
        return any(engine.status_entry["status"] != "healthy" for engine in self.engines)

    async def connect(self, links: dict[int, Link]) -> None:
        """Use the connections of the leader from now on."""
        for rank, link in sorted(links.items()):
            link.sock.setblocking(False)
            reader, writer = await asyncio.open_connection(sock=link.sock, limit=1 << 26)
            engine = EngineConnection(EngineMetrics(rank), writer, rank in self._options.local_ranks)
            self.engines.append(engine)
            self._tasks.append(asyncio.create_task(self._read_outputs(engine, reader)))

    async def _read_outputs(self, engine: EngineConnection, reader: asyncio.StreamReader) -> None:
        has_reported_death = False
        with contextlib.suppress(OSError):
            while line := await reader.readline():
                message = json.loads(line)
                if message["op"] == "outputs":
                    self._deliver_outputs(engine, message)
                elif message["op"] == "dead":
                    has_reported_death = True
                elif message["op"] == "probed" and engine.probe:
                    engine.probe.set_result(None)
                    engine.probe = None
                elif message["op"] == "sleep_state":
                    engine.sleep_calls.popleft().set_result(message["is_asleep"])
                elif message["op"] == "described":
                    engine.describe_calls.popleft().set_result(message["requests"])
                elif message["op"] == "status":
                    engine.status_entry = message["entry"]
                elif message["op"] == "instruction_failed":
                    engine.status_entry.update({"ft_state": "failed"} if HAS_SCALE_DOWN else {})
                    engine.status_entry.update(last_ft_request_id=message["request_id"], ft_error=message["error"])
        # During a shutdown, vLLM expects its engines to exit, and learns only of their exceptions.
        if engine.is_local and not self.is_dead and (has_reported_death or not self.is_stopping):
            self.is_dead = True
            self.end_requests(EngineDeadError())
            self._on_engine_death()

    def _deliver_outputs(self, engine: EngineConnection, message: Message) -> None:
        engine.metrics.stats = message["stats"]
        prompt_tokens = 0
        generated_tokens = 0
        errors = 0
        for request_id, text, reason in message["outputs"]:
            cached_tokens = message["cached"].get(request_id, 0)
            if self.on_output:
                self.on_output(request_id, text, message["held"].get(request_id, 0), cached_tokens)
            pending = engine.pending_requests.get(request_id)
            if pending is None:
                continue
            errors += reason == "error"
            if (text or reason == "error") and not pending.started:
                pending.started = True
                pending.cached_tokens = cached_tokens
                engine.metrics.observe("time_to_first_token_seconds", pending.end_wait())
                prompt_tokens += pending.prompt_tokens if text else 0
            elif text:
                engine.metrics.observe("inter_token_latency_seconds", pending.end_wait())
            token, finish_reason = ("", "stop") if text and not self._options.samples_tokens else (text, reason)
            generated_tokens += bool(token)
            if finish_reason:
                engine.metrics.finished[finish_reason] += 1
                engine.metrics.observe("request_params_max_tokens", pending.max_tokens)
                del engine.pending_requests[request_id]
            pending.outputs.put_nowait((token, finish_reason))
        if prompt_tokens or generated_tokens or errors:
            engine.metrics.count_step(prompt_tokens, generated_tokens)

    async def probe_engines(self, timeout_s: float) -> list[int]:
        """Probe all engines, and return the ranks that do not respond in time. An engine has one probe at a time."""
        probes = {}
        for engine in self.engines:
            if engine.probe is None:
                engine.probe = asyncio.get_running_loop().create_future()
                engine.send({"op": "probe"})
            probes[engine.metrics.rank] = engine.probe
        await asyncio.wait(probes.values(), timeout=timeout_s)
        return [rank for rank, probe in probes.items() if not probe.done()]

    async def call_sleep(self, is_asleep: bool | None) -> bool:
        """Make all engines sleep, wake up, or with None do neither. Return whether they sleep."""
        calls: list[asyncio.Future[bool]] = [asyncio.get_running_loop().create_future() for _ in self.engines]
        for engine, call in zip(self.engines, calls, strict=True):
            engine.sleep_calls.append(call)
            engine.send({"op": "sleep", "is_asleep": is_asleep})
        await asyncio.wait(calls)
        return calls[0].result()

    async def describe_requests(self, request_ids: list[str]) -> Message:
        calls: list[asyncio.Future[Message]] = [asyncio.get_running_loop().create_future() for _ in self.engines]
        for engine, call in zip(self.engines, calls, strict=True):
            engine.describe_calls.append(call)
            engine.send({"op": "describe", "ids": request_ids})
        await asyncio.wait(calls)
        return {request_id: state for call in calls for request_id, state in call.result().items()}

    def submit_request(self, message: Message, rank: int | None) -> PendingRequest:
        """Send a request to the engine of a rank, counted from this server's first one, or to the least loaded one.

        Raises EngineDeadError, RuntimeError while stopping, or LookupError if the rank does not exist.
        """
        if self.is_dead:
            raise EngineDeadError
        if self.is_stopping:
            raise RuntimeError("cannot schedule new futures after shutdown")
        count = len(self.engines)
        candidates = [engine for index, engine in enumerate(self.engines) if count == 1 or rank in (None, index)]
        if not candidates:
            raise LookupError(f"data_parallel_rank {rank} is out of range [0, {count}).")
        engine = min(candidates, key=lambda e: (len(e.pending_requests), e.request_count))
        engine.request_count += 1
        pending = PendingRequest(engine, len(message["tokens"]), message["max_tokens"])
        engine.pending_requests[message["id"]] = pending
        engine.send({"op": "add", **message})
        # All engines step if one has work, even if that one has died.
        for other in self.engines:
            if other.is_local and other is not engine:
                other.send({"op": "wake"})
        return pending

    def abort_request(self, request_id: str, pending: PendingRequest) -> None:
        """Cancel a request whose client is gone, unless it has finished."""
        if pending.engine.pending_requests.pop(request_id, None):
            pending.engine.send({"op": "abort", "id": request_id})

    def end_requests(self, output: tuple[str, str | None] | Exception = ("", "abort")) -> None:
        """End all requests, by default with the text that they have."""
        for engine in self.engines:
            for pending in engine.pending_requests.values():
                pending.outputs.put_nowait(output)
            engine.pending_requests.clear()


async def read_output(pending: PendingRequest) -> tuple[str, str | None]:
    output = await pending.outputs.get()
    if isinstance(output, Exception):
        raise output
    return output
