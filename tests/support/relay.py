"""A relay without a daemon, and a client that joins the events of a stream."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import tempfile
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
from aiohttp import web

from tests.support.ports import allocate_ports
from tests.support.waiting import until
from tests.support.windows import add_windows
from yrnode.config.relay import Relay
from yrnode.model.traffic import sum_relay_counts
from yrnode.programs.relay import program
from yrnode.programs.router.relay_health import exchange_state
from yrnode.relay.access import Access
from yrnode.relay.body_analysis import analyze_body
from yrnode.relay.protocol import ledger, messages
from yrnode.relay.protocol.request_record import RequestRecord
from yrnode.store.codec import load_record


def create_settings(router_url: str, run_dir: str, **changes: object) -> messages.RelaySettings:
    own = {"host": "127.0.0.1", "port": allocate_ports(1), "processes": 1, "sends_tickets": True}
    own |= {"node_run_dir": f"{run_dir}/run", "state_dir": f"{run_dir}/state"}
    if run_dir:
        Path(run_dir, "run", ledger.DIRECTORY).mkdir(parents=True, exist_ok=True)
    values = {key: value for key, value in Relay() if key not in ("router_port", "tls", "fair_queue")} | own | changes
    return messages.RelaySettings(router_url=router_url, run_dir=run_dir, **values)


def create_state(**changes: object) -> dict:
    """Return a daemon's state with the keys that it always sends. Nothing serves."""
    lists = ("groups", "faulty_groups", "lacking_stage", "refused", "avoided", "watched")
    state = {key: [] for key in lists} | {"departures": {}, "versions": {}}
    state |= dict.fromkeys(("is_complete", "has_drain", "has_prefill", "has_substitute"), False)
    return state | {"access": None, "access_log": {"directory": "", "max_bytes": 0}, "certificate": ""} | changes


def build_command(settings: messages.RelaySettings) -> list[str]:
    return ["env", *map("=".join, program.ALLOCATOR.items()), *program.build_command(settings)]


def build_client_arguments(request, body, *, sends_tickets=True, has_router=True):
    """Return the arguments of `RelayClient` for a request without an API key."""
    access = Access()
    analysis = analyze_body(request, body, access, sends_tickets=sends_tickets, has_router=has_router)
    return request, body, access, analysis


@dataclass
class Joined:
    """Two are equal if a client cannot distinguish them. `parts`: the text of each field."""

    status: int
    parts: dict = field(default_factory=lambda: defaultdict(str))
    usage: tuple = ()
    error: dict | None = None
    ids: int = 0
    events: int = field(default=0, compare=False)
    comments: set = field(default_factory=set, compare=False)

    def add_choice(self, choice):
        delta = choice.get("delta") or {}
        texts = {key: delta.get(key) for key in ("role", "content", "reasoning", "reasoning_content")}
        items = [*texts.items(), ("text", choice.get("text")), ("finish", choice.get("finish_reason"))]
        for call in delta.get("tool_calls") or ():
            fields = {**call.get("function", {}), "id": call.get("id") and "one"}
            items += [(f"{key} {call['index']}", text) for key, text in fields.items()]
        for key, text in items:
            if text:
                self.parts[key] += text


async def read_stream(http, url, body, on_event=lambda count: None, **options):
    path = "/v1/chat/completions" if "messages" in body else "/v1/completions"
    body = {"stream": True, "stream_options": {"include_usage": True}, **body}
    async with http.post(url + path, json=body, **options) as response:
        joined = Joined(response.status)
        if response.status != 200:
            joined.error = (await response.json(content_type=None))["error"]
            return joined
        ids = set()
        async for line in response.content:
            if line.startswith(b"data: {"):
                event = json.loads(line[5:])
                joined.events += 1
                joined.error = event.get("error") or joined.error
                ids.add((event.get("id"), event.get("created")))
                if usage := event.get("usage"):
                    joined.usage = usage["prompt_tokens"], usage["completion_tokens"]
                for choice in event.get("choices", ()):
                    joined.add_choice(choice)
                on_event(joined.events)
            elif line.startswith(b":"):
                joined.comments.add(line)
            elif line.strip():
                joined.parts["last"] += line.decode()
    joined.ids = len(ids)
    return joined


def open_client():
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(600))


@dataclass
class RunningRelay:
    settings: messages.RelaySettings
    process: subprocess.Popen
    http: aiohttp.ClientSession
    upstream_url: str = ""
    log: Path | None = None
    state: dict = field(default_factory=create_state)
    records: list = field(default_factory=list)
    """Those of all reports so far."""

    @property
    def url(self):
        return f"http://127.0.0.1:{self.settings.port}"

    def stream(self, on_event=lambda count: None, **body):
        return asyncio.ensure_future(read_stream(self.http, self.url, {"prompt": "a", **body}, on_event))

    async def publish(self, **changes):
        """Do what the daemon does. Return the reports."""
        self.state |= changes
        reports = [await exchange_state(path, self.state) for path in self.settings.list_sockets()]
        samples = (sample for report in reports for sample in report["samples"])
        self.records += [load_record(RequestRecord, record) for sample in samples for record in sample["records"]]
        return reports

    async def wait_for_records(self, count):
        async def have_arrived():
            await self.publish()
            return len(self.records) >= count

        await until(have_arrived)
        return self.records

    async def wait_for_log(self, text):
        """Return its own log, once that has the text."""
        await until(lambda: text in self.log.read_text())
        return self.log.read_text()

    async def read_counts(self):
        return sum_relay_counts([report["counts"] for report in await self.publish()])


def accepts_connections(path):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


@contextlib.asynccontextmanager
async def relay_before(handler, log=None, **changes):
    """`handler` plays the router. `log`: the path of the relay's own log, which is printed at the end."""
    app = web.Application(client_max_size=1 << 30)
    app.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, backlog=4096).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    # A thread may still be saving a file of the ledgers.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as directory:
        settings = create_settings(run_dir=directory, **{"router_url": url, **changes})
        log = log or Path(directory, "relay.log")
        with log.open("ab") as output:
            process = subprocess.Popen(
                build_command(settings),
                stdout=output,
                stderr=output,
                env=add_windows(os.environ),
                start_new_session=True,
            )
        try:
            await until(lambda: all(map(accepts_connections, settings.list_sockets())))
            async with open_client() as http:
                yield RunningRelay(settings, process, http, url, log)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(log.read_text())
            await runner.cleanup()
