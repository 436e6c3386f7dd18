"""Send requests to a node's ranks, and observe their checks and restarts."""

from __future__ import annotations

import json
import re
import threading
import time
import urllib.request
from typing import Any

from tests.support.node import RunningNode, open_url
from yrnode.policy.ranks.calibration import EARLY_RIGHT
from yrnode.process import process_table

RANK = "rank/serve/1"


def url(node: RunningNode, name: str = RANK) -> str:
    return node.component(name)["checks"]["health"]["detail"].partition("/health")[0]


def ask(base: str, seconds: float, *, key: str = "", **body: Any) -> dict[str, Any]:
    request = {"model": "demo", "prompt": f"{time.time_ns()}", "max_tokens": 4, "ignore_eos": True, **body}
    data = json.dumps(request).encode()
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {key}"} if key else {})
    with open_url(urllib.request.Request(f"{base}/v1/completions", data, headers), timeout=seconds) as answer:
        return json.load(answer)


def core(node: RunningNode, name: str = RANK) -> int:
    leader = node.pids()[name]
    return next(p.pid for p in process_table.list_processes() if p.session_id == leader and "EngineCor" in p.comm)


def check(node: RunningNode, name: str, component: str = RANK) -> tuple[str, str]:
    found = node.component(component)["checks"][name]
    return found["status"], found["detail"]


def generation(node: RunningNode) -> int:
    return node.status()["groups"]["serve"]["generation"]


class Watched:
    """Every failing verdict of the ranks' checks while the block runs."""

    def __init__(self, node: RunningNode) -> None:
        self.node = node
        self.failed: set[str] = set()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._done.wait(0.05):
            for name, c in self.node.status()["components"].items():
                bad = [f"{name} {k}: {v['detail']}" for k, v in c["checks"].items() if v["status"] == "fail"]
                self.failed.update(bad)

    def __enter__(self) -> Watched:
        self.before = generation(self.node), self.node.pids()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()
        assert (generation(self.node), self.node.pids()) == self.before, "something was restarted"


def wait_for_first_rounds(node: RunningNode, rank: str) -> None:
    def has_passed() -> bool:
        detail = node.component(rank).get("checks", {}).get("answers", {}).get("detail", "")
        found = re.match(r"calibrating \((\d+)", detail)
        return int(found[1]) >= EARLY_RIGHT if found else detail.startswith("calibrated")

    node.wait("the first rounds of probes", has_passed, 240)
