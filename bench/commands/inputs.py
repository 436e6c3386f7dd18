"""The inputs of the commands: a running node with its cluster file, its events and its logs."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from tests.support.cluster_file import REMOVED, ClusterFile, cluster_file, fake_group, free_everywhere, name_nodes
from tests.support.node import RunningNode, manage, open_url
from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.relay.protocol import access_log

SMALL = 1
LARGE = 10
"""The scales. The following amounts are those of the small input, and the large one reaches the default limits."""
NODES = 12
EVENTS = 200
ACCESS_LOG_BYTES = 25_600_000
OUTPUT_BYTES = 5_000_000

NODE = "n0"
"""The only node that runs. It has etcd, a rank and the relay."""
RANK = "rank/g0/0"
REQUEST_ID = f"{1000:016x}"
_GROUP_SIZE = 4
_DAY_S = 86400
_CLIENTS = 200
_OUTPUT_LINE = '(APIServer pid=7) INFO:     10.0.0.{}:{} - "POST /v1/chat/completions HTTP/1.1" 200 OK\n'


@contextlib.contextmanager
def start_node(scale: int) -> Iterator[RunningNode]:
    with manage(RunningNode(_build_cluster_file(NODES * scale), NODE)) as node:
        node.wait("the rank", lambda: node.component(RANK).get("state") == "ready", 120)
        node.wait_for_etcd()
        _fill_access_log(node, ACCESS_LOG_BYTES * scale)
        _fill_output(node, OUTPUT_BYTES * scale)
        client = connect(node)
        for number in range(EVENTS * scale):
            client.post("/control/cleaned", {"target": "yrnode", "reason": f"file {number}"})
        yield node


def connect(node: RunningNode) -> DaemonClient:
    return DaemonClient(locate_daemon(argparse.Namespace(config=node.config, node=NODE)), timeout=60)


def _build_cluster_file(nodes: int) -> ClusterFile:
    """The group g0 is on the running node. The last node is a spare, and the others form groups of four."""
    first_port = free_everywhere(nodes, 6)
    rank_port, router_port = first_port + 4, first_port + 5
    names = name_nodes(nodes)
    _, *others, spare = names
    members = [[NODE], *(others[at : at + _GROUP_SIZE] for at in range(0, len(others), _GROUP_SIZE))]
    groups = {f"g{at}": fake_group(dict.fromkeys(each, 1), rank_port) for at, each in enumerate(members)}
    router = {"node": NODE, "port": router_port, "groups": list(groups)}
    file = cluster_file(nodes, first=first_port, groups=groups, router=router, spares={"nodes": [spare]})
    # As on real hosts, all nodes have the same directories.
    directories = {key: file["nodes"][NODE][key] for key in ("state_dir", "run_dir", "log_dir")}
    return file.changed(directories | {f"nodes.{name}.{key}": REMOVED for name in names for key in directories})


def _fill_access_log(node: RunningNode, size: int) -> None:
    """Fill all files of the log with copies of a real record, which are spread over the last day."""
    files = access_log.list_log_files(node.dir / NODE / "log" / access_log.DIRECTORY)
    node.wait("a response", lambda: _send_request(node))
    record = json.loads(node.wait("a record", lambda: files[0].exists() and files[0].read_text()).splitlines()[-1])
    form = json.dumps(record | {"id": "%016x", "time": "TIME", "address": "10.0.0.%d"}, separators=(",", ":"))
    form = form.replace('"TIME"', "%.3f") + "\n"
    per_file = size // len(files) // len(form % (0, time.time(), _CLIENTS))
    period_s = _DAY_S / len(files) / per_file
    beginning = time.time() - _DAY_S
    for at, path in enumerate(reversed(files)):
        numbers = range(at * per_file, (at + 1) * per_file)
        with path.open("w") as file:
            file.writelines(form % (number, beginning + number * period_s, number % _CLIENTS) for number in numbers)
        end = beginning + numbers.stop * period_s
        os.utime(path, (end, end))


def _send_request(node: RunningNode) -> bool:
    body = json.dumps({"model": "demo", "prompt": "a", "max_tokens": 2}).encode()
    url = f"{node.status()['router']['url']}/v1/completions"
    with contextlib.suppress(OSError):
        open_url(urllib.request.Request(url, body, {"Content-Type": "application/json"}), timeout=30).close()
        return True
    return False


def _fill_output(node: RunningNode, size: int) -> None:
    count = size // len(_OUTPUT_LINE.format(_CLIENTS, 65535))
    with Path(node.dir, NODE, "log", f"{RANK.replace('/', '-')}.log").open("a") as file:
        file.writelines(_OUTPUT_LINE.format(number % _CLIENTS, 32768 + number % 28000) for number in range(count))
