"""Turn on the access log of a relay without a daemon, and read it."""

import json

from tests.support.waiting import until
from yrnode.relay.protocol.access_log import list_log_files

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


async def open_access_log(relay, directory, max_bytes=1 << 28):
    await relay.publish(access_log={"directory": str(directory), "max_bytes": max_bytes})


def read_access_log(directory):
    """Return the entries of all files, oldest first. Each line must be JSON, by any definition of a line."""
    texts = (path.read_text() for path in reversed(list_log_files(directory)) if path.exists())
    return [json.loads(line) for text in texts for line in text[: text.rfind("\n") + 1].splitlines()]


async def wait_for_entries(directory, count):
    await until(lambda: len(read_access_log(directory)) >= count)
    return read_access_log(directory)


async def count_dropped_lines(relay, cause):
    return sum(report["dropped_lines"][cause] for report in await relay.publish())
