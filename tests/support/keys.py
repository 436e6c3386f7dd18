"""Read and change yrnode's keys in etcd without yrnode's client."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import re
import threading
import time
from collections.abc import Iterator
from typing import Any

from tests.support.background_thread import run_in_thread
from tests.support.etcd import encoded, post
from tests.support.node import RunningNode
from tests.support.waiting import scale


def etcd_url(node: RunningNode) -> str:
    """The URL of etcd, which runs on the first node of the cluster file in all tests."""
    text = node.config.read_text()
    address, port = (re.search(rf"{key}: ([0-9.]+)", text) for key in ("address", "client_port"))
    assert address
    assert port
    return f"http://{address[1]}:{port[1]}"


def record_key(node: RunningNode, group: str) -> str:
    return f"/yrnode/{node.status()['cluster']}/groups/{group}/record"


def stored(node: RunningNode, group: str) -> dict[str, Any]:
    """The group's record in etcd, or an empty dictionary."""
    found = post(etcd_url(node), "kv/range", {"key": encoded(record_key(node, group))}).get("kvs")
    return json.loads(base64.b64decode(found[0]["value"])) if found else {}


def reset_failures(node: RunningNode, group: str = "serve") -> None:
    """Reset the failure count, as 10 min of being ready do. A third failure would mark the group as failed."""
    url, key = etcd_url(node), encoded(record_key(node, group))

    def swap_record() -> bool:
        # Just after a group has become ready, the nodes close its incident and mark its revision as good.
        (old,) = post(url, "kv/range", {"key": key})["kvs"]
        record = json.loads(base64.b64decode(old["value"])) | {"failures": 0}
        unchanged = {"key": key, "target": "MOD", "mod_revision": old["mod_revision"]}
        put = {"request_put": {"key": key, "value": encoded(json.dumps(record))}}
        return bool(post(url, "kv/txn", {"compare": [unchanged], "success": [put]}).get("succeeded"))

    node.wait("the new record", swap_record)
    node.wait("reset", lambda: node.status()["groups"][group]["failures"] == 0)


@contextlib.contextmanager
def hold_worker_state(node: RunningNode, state: str) -> Iterator[None]:
    """Set the state in the worker's own key again and again, since the worker writes `ready` within a second."""
    address = node.component("worker")["checks"]["registration"]["detail"].rpartition(": ")[0]

    def hold(over: threading.Event) -> None:
        connection = http.client.HTTPConnection(etcd_url(node).removeprefix("http://"), timeout=scale(5))
        while not over.wait(0.002):
            value = f"{time.time_ns()};{state}"
            body = {
                "key": base64.b64encode(address.encode()).decode(),
                "value": base64.b64encode(value.encode()).decode(),
            }
            connection.request("POST", "/v3/kv/put", json.dumps(body))
            connection.getresponse().read()
        connection.close()

    with run_in_thread(hold):
        yield
