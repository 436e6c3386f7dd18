"""The daemon validates each content of its cluster file once, so that commands need not parse it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.client import hash_cluster_file
from yrnode.config.layout import get_api_settings
from yrnode.config.load import parse_cluster_file
from yrnode.model.errors import UsageError

if TYPE_CHECKING:
    from yrnode.interface.control import LocationJson


class ValidFileReporter:
    """Keeps `valid_file` up to date in the response of `/location`."""

    def __init__(self, location: LocationJson, read_file: Callable[[], Awaitable[str]]) -> None:
        self._location = location
        self._read_file = read_file
        self._text = ""

    async def update(self) -> None:
        text = await self._read_file()
        if text in ("", self._text):
            return
        self._text = text
        file, node = self._location["file"], self._location["node"]
        content = text.encode()
        with contextlib.suppress(UsageError):
            cluster = (await asyncio.to_thread(parse_cluster_file, content, file, Path(file).parent)).cluster
            if node in cluster.nodes:
                api = get_api_settings(cluster, node)
                digest = hash_cluster_file(file, content)
                self._location["valid_file"] = {"digest": digest, "host": api.host, "port": api.port}
