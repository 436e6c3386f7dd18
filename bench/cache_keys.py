"""What the access keys add to the calls of the cache. Two clusters with two real workers each take turns."""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support.cache_keys import read_key_variables, write_isolated_dscli
from tests.support.cluster import cluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, RARE_TESTS, cluster_file
from yrnode.model.cache_keys import ACCESS_VARIABLE, SECRET_VARIABLE

BLOCK = bytes(640 * 1024)
BLOCKS = 16
LONG_LOOKUP = 2000


@contextlib.contextmanager
def connect_to_cluster(directory: Path, *, has_keys: bool) -> Iterator[list[Any]]:
    """Start a cluster, and yield a client for each of its workers."""
    from yr.datasystem import KVClient

    file = cluster_file(2, cache=True, checks=RARE_TESTS).changed(DEFAULT_WORKER_TIMES)
    if not has_keys:
        file = file.changed({"bin.dscli": str(write_isolated_dscli(directory))})
    with cluster(file, 2, ready=True) as nodes:
        variables = read_key_variables(nodes["n0"].home)
        keys = (
            {"access_key": variables[ACCESS_VARIABLE], "secret_key": variables[SECRET_VARIABLE]} if has_keys else {}
        )
        clients = [KVClient(node["address"], file["datasystem"]["port"], **keys) for node in file["nodes"].values()]
        for client in clients:
            client.init()
        yield clients
        # A client that outlives its worker waits for it.
        del client
        clients.clear()


def measure_round(writer: Any, reader: Any) -> Iterator[tuple[str, float]]:
    """Yield the seconds of each call. The first load fetches the blocks from the other worker."""
    keys = [uuid.uuid4().hex * 2 for _ in range(LONG_LOOKUP)]
    stored = keys[:BLOCKS]
    calls: dict[str, Callable[[], object]] = {
        f"save {BLOCKS} blocks of 640 KB": lambda: writer.mset(stored, [BLOCK] * BLOCKS),
        f"look up {BLOCKS} keys": lambda: reader.exist(stored),
        f"look up {LONG_LOOKUP} keys": lambda: reader.exist(keys),
        "load them from the other worker": lambda: reader.get(stored),
        "load them from the own worker": lambda: reader.get(stored),
    }
    for name, call in calls.items():
        started_at = time.perf_counter()
        call()
        yield name, time.perf_counter() - started_at
    if reader.get(stored) != [BLOCK] * BLOCKS:
        raise SystemExit("the blocks were not loaded")
    writer.delete(stored)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    rounds = parser.parse_args().rounds
    times: dict[str, dict[bool, list[float]]] = {}
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        os.environ["DATASYSTEM_CLIENT_LOG_DIR"] = directory
        clients = {
            has_keys: stack.enter_context(connect_to_cluster(Path(directory), has_keys=has_keys))
            for has_keys in (False, True)
        }
        for has_keys in (False, True) * rounds:
            for name, seconds in measure_round(*clients[has_keys]):
                times.setdefault(name, {}).setdefault(has_keys, []).append(seconds)
    for name, samples in times.items():
        without, with_keys = (statistics.median(samples[has_keys]) * 1e3 for has_keys in (False, True))
        print(f"{name}: {with_keys:.2f} ms with keys, {without:.2f} ms without, {with_keys / without:.2f} times")


if __name__ == "__main__":
    main()
