"""A lab for processes, which have ended after each test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest_asyncio

from tests.process.process_lab import ProcessLab
from tests.support.waiting import until
from yrnode.process.cleanup import orphans


@pytest_asyncio.fixture
async def process_lab(tmp_path: Path) -> AsyncIterator[ProcessLab]:
    found = ProcessLab(tmp_path)
    yield found
    await found.close()
    await until(lambda: not orphans.find_own_processes("", tmp_path))
