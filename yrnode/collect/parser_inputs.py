"""The raw output of the driver and of vLLM, with which yrnode's parsers can be compared. All of it is only read."""

import asyncio
import contextlib
import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import aiohttp

from yrnode.collect.collector import Source, SourceUnavailable, read_command
from yrnode.model.spec import ComponentSpec
from yrnode.process import process_table
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.base.preflight.command import run_commands
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.programs.vllm.preflight import ascend_versions, npus
from yrnode.programs.vllm.spec.plugins import TITLE
from yrnode.programs.vllm.spec.rank_spec import create_rank_to_verify
from yrnode.store.http_responses import MAX_PAGE_BYTES, open_session

PAGES = ("metrics", "load", "version")
PAGE_TIMEOUT_S = 5.0


def list_driver_sources(specs: Sequence[ComponentSpec]) -> Iterator[tuple[str, Source]]:
    """Yield the sources for the NPU driver's output, each with the name of its file in the archive."""
    ranks = [spec for spec in specs if spec.kind == "rank"]
    env = ranks[0].env if ranks else os.environ
    tool = npus.find_driver_tool(env, npus.TOOL)
    yield "host/npu-smi", partial(read_command, (tool or npus.TOOL, "info"), env=env if tool else None)
    if link_tool := npus.find_driver_tool(env, npus.LINK_TOOL):
        used = {device for rank in ranks for device in rank.device_shares}
        devices = sorted(set(npus.Driver(env).find_physical_numbers(used).values()))
        yield "host/hccn_tool", partial(_read_links, link_tool, devices, env)
    if files := sorted(map(str, Path("/dev").glob("davinci*"))):
        yield "host/devices", partial(read_command, ("ls", "-ln", *files))
    yield "host/ascend-files", partial(_read_ascend_files, env)


def list_vllm_sources(specs: Sequence[ComponentSpec]) -> Iterator[tuple[str, Source]]:
    yield "host/engine-processes", _list_engine_processes
    for rank in (spec for spec in specs if spec.kind == "rank"):
        for page in PAGES:
            yield f"{rank.name}/{page}", partial(_read_page, rank, page)


def _read_links(tool: str, devices: Sequence[int], env: Mapping[str, str]) -> bytes:
    parts = []
    for build_command in (npus.build_link_command, npus.build_address_command):
        commands = [build_command(tool, device) for device in devices]
        for command, result in zip(commands, run_commands(commands, env), strict=True):
            parts.append(f"--- {shlex.join(command)}\n{result.output}{result.error}\n")
    return "".join(parts).encode()


def _read_ascend_files(env: Mapping[str, str]) -> bytes:
    names = (*ascend_versions.TOOLKIT_FILES, ascend_versions.CFG_FILE)
    of_cann = (home / name for home in ascend_versions.list_cann_homes(Path("/"), env) for name in names)
    parts = []
    for path in dict.fromkeys([Path(npus.ADDRESS_FILE), Path(ascend_versions.DRIVER_INFO), *of_cann]):
        with contextlib.suppress(FileNotFoundError):
            parts.append(b"--- %s\n%s\n" % (bytes(path), path.read_bytes()))
    return b"".join(parts)


def _list_engine_processes() -> bytes:
    """List vLLM's engine processes on this host, also those that yrnode has not started."""
    engines = (process for process in process_table.list_processes() if process.comm.startswith(TITLE))
    return "".join(f"{p}, parent {p.ppid}: {process_table.format_command(p.pid)}\n" for p in engines).encode()


def _read_page(rank: ComponentSpec, page: str) -> bytes:
    try:
        status, body = asyncio.run(_request_page(create_rank_to_verify(rank).server, page))
    except (aiohttp.ClientError, asyncio.TimeoutError) as e:
        raise SourceUnavailable(describe_request_error(e)) from None
    if status != 200:
        raise SourceUnavailable(f"HTTP {status}")
    return body


async def _request_page(server: ModelServer, page: str) -> tuple[int, bytes]:
    async with open_session(ServerConnector(), PAGE_TIMEOUT_S) as http:
        return await send_request(http, "GET", f"{server.url}/{page}", MAX_PAGE_BYTES, headers=server.headers)
