"""Start the proxies that the benchmarks compare, each in front of one rank, and read what they use."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import ssl
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import asdict, dataclass, fields
from functools import partial
from pathlib import Path

import aiohttp
import psutil

from tests.support.certs import make_certs
from tests.support.ports import allocate_ports
from tests.support.relay import accepts_connections, build_command, create_settings, create_state
from tests.support.releases import build_release
from tests.support.waiting import until
from yrnode.config.certificates import read_relay_certificate
from yrnode.programs.relay.program import ALLOCATOR
from yrnode.programs.router.relay_health import exchange_state
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, hash_key
from yrnode.relay.protocol.messages import RelaySettings

PATH = "/v1/chat/completions"
KEY = "sk-of-the-benchmark"
NAMED_KEYS = 1000
REPORT_PERIOD_S = 0.5
_NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 8192; }}
http {{
    access_log access.log combined buffer=64k;
    {temporary_paths}
    keepalive_requests 1000000;
    upstream rank {{ server {rank}; keepalive 64; keepalive_requests 1000000; }}
    server {{
        listen 127.0.0.1:{port} backlog=4096;
        client_max_body_size 4m;
        client_body_buffer_size 4m;
        location / {{
            proxy_pass http://rank;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_buffering off;
        }}
    }}
}}
"""


@dataclass(frozen=True)
class MeasuredProxy:
    port: int
    process: psutil.Process
    keys: Iterator[str]
    """The API keys with which its clients take turns."""
    log_dir: Path = Path()
    tls: ssl.SSLContext | None = None

    def read_cpu_s(self) -> float:
        return read_cpu_s(self.process)

    def read_mb(self) -> float:
        """Return the proportional memory of all its processes."""
        return sum(process.memory_full_info().pss for process in _list_tree(self.process)) / 1e6

    def read_worker_mb(self) -> float:
        """Return the resident memory of a relay's process, which other users of its libraries do not change."""
        return self.process.children()[0].memory_info().rss / 1e6


@dataclass(frozen=True)
class Baseline:
    """An earlier relay."""

    name: str
    python: Path
    source: Path


def read_checkout(checkout: Path) -> Baseline:
    return Baseline(checkout.name, checkout / ".venv/bin/python", checkout)


@contextlib.contextmanager
def run_program(argv: Sequence[str]) -> Iterator[psutil.Process]:
    process = psutil.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        for each in reversed(_list_tree(process)):
            # The relay ends its other processes as soon as one is killed.
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


def _list_tree(process: psutil.Process) -> list[psutil.Process]:
    return [process, *process.children(recursive=True)]


def read_own_cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of a process's threads. Unlike `cpu_times`, this is not rounded to 10 ms."""
    # This is what `clock_getcpuclockid` returns, which Python lacks.
    clock = ~process.pid << 3 | 2
    return time.clock_gettime(clock)


def read_cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of a process and its children, also of those that have ended."""
    total_s = 0.0
    for each in _list_tree(process):
        times = each.cpu_times()
        total_s += read_own_cpu_s(each) + times.children_user + times.children_system
    return total_s


async def is_listening(port: int) -> bool:
    with contextlib.suppress(aiohttp.ClientError):
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/health"):
            return True
    return False


def build_earlier_command(settings: RelaySettings, commit: str) -> list[str]:
    programs = build_release(commit)
    return build_relay_command(settings, programs / "python", programs.parent / "source")


def build_relay_command(settings: RelaySettings, python: Path, source: Path) -> list[str]:
    """Return the command of another relay. It leaves out the settings at their default, which it may lack."""
    defaults = {field.name: field.default for field in fields(settings)}
    known = {name: value for name, value in asdict(settings).items() if value != defaults[name]}
    if not (source / "yrnode/relay/ledger_keeper.py").exists():
        del known["node_run_dir"], known["state_dir"]
    variables = map("=".join, {**ALLOCATOR, "PYTHONPATH": ""}.items())
    script = source / "yrnode/relay/__main__.py"
    return ["env", *variables, str(python), "-s", str(script), json.dumps(known)]


async def announce_rank(settings: RelaySettings, url: str) -> None:
    """Send what the daemon sends with `router.kind: relay`."""
    state = create_state(groups=["serve"], is_complete=True)
    routes = {"router_kind": "relay", "models": {"serve": ["demo"]}, "backends": [{"url": url, "group": "serve"}]}
    await exchange_state(settings.list_sockets()[0], state | routes)


def build_state(rank_url: str, log_dir: Path) -> dict[str, object]:
    """Return what the daemon sends with `router.kind: relay`, an API key and a gateway on this host."""
    keys = {"models": ["demo"], "keys": [KEY], "next_keys": [KEY], "generation": "1"}
    access = {"is_guarded": True, "groups": {"serve": keys}, "has_outdated_router": False, "health_path": "/health"}
    # The relays of the baselines need `node_addresses`.
    access |= {"further_paths": [], "node_secrets": [], "node_addresses": [], "gateways": ["127.0.0.1"]}
    access |= {"prefill_groups": {}, "test_sources": [], "shares_cache": False}
    backend = {"url": rank_url, "group": "serve", "rank": "rank/serve/0", "capacity": 1024, "max_load": 1280}
    state = create_state(groups=["serve"], is_complete=True)
    state |= {"router_kind": "relay", "models": {"serve": ["demo"]}, "backends": [backend], "access": access}
    log = {"directory": str(log_dir), "max_bytes": 256 << 20}
    return state | {"versions": {"serve": {"revision": "1-a", "generation": 1}}, "access_log": log}


@contextlib.asynccontextmanager
async def run_relay(
    rank_url: str, earlier: Baseline | None = None, named_keys: int = NAMED_KEYS, *, has_tls: bool = False
) -> AsyncIterator[MeasuredProxy]:
    """Run this checkout's relay, or the earlier one, and play its daemon. Without `named_keys`, clients use `KEY`."""

    async def play_daemon() -> None:
        while True:
            await asyncio.sleep(REPORT_PERIOD_S)
            await exchange_state(settings.list_sockets()[0], state)

    keys = [f"{NAMED_KEY_PREFIX}{number:043}" for number in range(named_keys)]
    by_hash = {hash_key(key): {"name": f"team-{number}", "models": []} for number, key in enumerate(keys)}
    with tempfile.TemporaryDirectory() as directory:
        settings = create_settings("", directory, awaits_rules=True, has_tls=has_tls)
        state = build_state(rank_url, Path(directory))
        tls = None
        if has_tls:
            certs = make_certs(Path(directory))
            state["certificate"] = read_relay_certificate(certs.cert("server"), certs.key("server"))
            tls = ssl.create_default_context(cafile=certs.ca)
        argv = build_relay_command(settings, earlier.python, earlier.source) if earlier else build_command(settings)
        with run_program(argv) as process:
            await until(partial(accepts_connections, settings.list_sockets()[0]))
            update = {"by_hash": by_hash, "digest": "1", "sent_at": 0.0}
            await exchange_state(settings.list_sockets()[0], state | {"named_keys": update})
            daemon = asyncio.create_task(play_daemon())
            try:
                yield MeasuredProxy(settings.port, process, itertools.cycle(keys or [KEY]), Path(directory), tls)
            finally:
                daemon.cancel()


@contextlib.asynccontextmanager
async def run_vllm_router(rank_url: str, program: str, *flags: str) -> AsyncIterator[MeasuredProxy]:
    port = allocate_ports(2)
    argv = [program, "--host=127.0.0.1", f"--port={port}", f"--worker-urls={rank_url}", *flags]
    argv += ["--prometheus-host=127.0.0.1", f"--prometheus-port={port + 1}"]
    with run_program(argv) as process:
        await until(partial(is_listening, port))
        yield MeasuredProxy(port, process, itertools.repeat(KEY))


@contextlib.asynccontextmanager
async def run_nginx(rank_url: str, program: str) -> AsyncIterator[MeasuredProxy]:
    port = allocate_ports(1)
    paths = " ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    with tempfile.TemporaryDirectory() as directory:
        text = _NGINX.format(temporary_paths=paths, rank=rank_url.removeprefix("http://"), port=port)
        Path(directory, "nginx.conf").write_text(text)
        with run_program([program, "-e", "stderr", "-p", directory, "-c", "nginx.conf"]) as process:
            await until(partial(is_listening, port))
            yield MeasuredProxy(port, process, itertools.repeat(KEY))


def report_ratio(name: str, ratio: float, limit: float) -> bool:
    print(f"{name}: {ratio:.2f}, at most {limit:.2f}: {'met' if ratio <= limit else 'MISSED'}", flush=True)
    return ratio <= limit
