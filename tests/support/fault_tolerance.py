"""Groups with vLLM's fault tolerance: of the fake vLLM on two nodes behind a router, and of the real one."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support import vllm
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import NO_PROBES, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode
from tests.support.rank_client import ask
from tests.support.routed_node import FAKE_PROXY, list_proxy_servers
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

ALL = (0, 1, 2, 3)
ENGINE, WORKER, API_SERVER = "EngineCor", "Worker", ""


class TolerantCluster(RunningCluster):
    """n1 has the ranks 0 and 1. n0 has the ranks 2 and 3, etcd, the router, and the prefill rank that it requires."""

    def __init__(self, version: str, args: dict[str, Any], **keys: Any) -> None:
        first = free_everywhere(2, 8)
        flags = {"enable-fault-tolerance": True, "enable-eplb": True, "fake-token-time": 0.02, **args}
        groups = {
            "prefill": fake_group({"n0": 1}, first + 7, devices={"n0": [2]}),
            "serve": fake_group({"n1": 2, "n0": 2}, first + 4, args=flags, env={"FAKE_VLLM_VERSION": version}),
        }
        router = {"node": "n0", "script": FAKE_PROXY, "port": first + 6, "prefill": "prefill", "decode": "serve"}
        file = cluster_file(2, first=first, groups=groups, router=router, checks=NO_PROBES, **keys)
        file = file.changed({"bin.python": "python", "router.args.fake-v018": True})
        super().__init__(file, ["n0", "n1"])
        self.outcome = self.dir / "outcome"
        """Write `fail` or `hang` to it."""
        self["n0"].config.write_text(str(file.changed({"groups.serve.args.fake-recovery-file": self.outcome})))
        self.router = f"http://127.0.0.2:{first + 6}"
        self._prefill = f"127.0.0.2:{first + 7}"
        self.urls = [f"http://127.0.0.{host}:{first + 4 + at}" for host in (3, 2) for at in (0, 1)]

    def find_process(self, rank: int, title: str) -> int:
        return vllm.member(self["n1" if rank < 2 else "n0"], f"rank/serve/{rank}", title).pid

    def kill_process(self, rank: int, title: str) -> None:
        os.kill(self.find_process(rank, title), signal.SIGKILL)

    def list_processes(self, ranks: tuple[int, ...]) -> list[int]:
        return [self.find_process(rank, title) for rank in ranks for title in (API_SERVER, ENGINE, WORKER)]

    def raise_exception(self) -> None:
        ask(self.urls[2], 60, prompt="[fake:crash]")

    def start_request(self, rank: int, tokens: int = 30000) -> Future[dict[str, Any]]:
        """Return when the rank generates tokens for it."""
        url, pool = self.urls[rank], ThreadPoolExecutor(1)

        def count_tokens() -> float:
            return sum(float(v) for k, v in vllm.series(vllm.page(url)).items() if "generation_tokens_total" in k)

        before, answer = count_tokens(), pool.submit(ask, url, 120, max_tokens=tokens)
        pool.shutdown(wait=False)
        self.wait("tokens", lambda: count_tokens() > before + 5)
        return answer

    def wait_serving(self, generation: int, ranks: tuple[int, ...] = ALL) -> None:
        """Wait until all running daemons and the router agree that exactly these ranks serve, and ask each."""
        lost = {f"rank/serve/{rank}" for rank in ALL if rank not in ranks}
        servers = {self.urls[rank].removeprefix("http://") for rank in ranks} | {self._prefill}

        def agrees(node: RunningNode) -> bool:
            status = node.status()
            group = status["groups"].get("serve")
            assert not group or group["generation"] <= generation, node.tail()
            return bool(
                group
                and (group["generation"], set(group["lost_ranks"])) == (generation, lost)
                and status["service"]["state"] == ("reduced" if lost else "serving")
                and all(c["state"] == ("stopped" if n in lost else "ready") for n, c in status["components"].items())
            )

        running = [node for node in self.nodes.values() if node.process and node.process.poll() is None]
        self.wait(f"ranks {ranks} of generation {generation}", lambda: all(map(agrees, running)), 80)
        self.wait(f"ranks {ranks} in the router", lambda: list_proxy_servers(self["n0"]) == servers)
        for url in (*(self.urls[rank] for rank in ranks), self.router):
            assert ask(url, 30)["choices"][0]["finish_reason"] == "length"


@contextlib.contextmanager
def run_tolerant_cluster(version: str, args: dict[str, Any] | None = None, **keys: Any) -> Iterator[TolerantCluster]:
    with contextlib.closing(TolerantCluster(version, args or {}, **keys)) as cluster:
        cluster.start()
        cluster.wait_serving(1)
        yield cluster


def is_answering(url: str, model: str) -> bool:
    try:
        return bool(ask(url, 60, model=model, max_tokens=1)["choices"][0]["finish_reason"] == "length")
    except (OSError, ValueError):
        return False


def time_real_retry(node: RunningNode, trigger: Path) -> float:
    """Return the seconds from an exception until both ranks have answered. No process may be replaced."""
    ranks = ("rank/serve/0", "rank/serve/1")

    def list_processes() -> set[int]:
        return {process.pid for rank in ranks for process in vllm.session(node.pids()[rank])}

    def count_tokens() -> float:
        return parse_engine_metrics(vllm.page(urls[0])).tokens

    urls, processes = [vllm.url(node, rank) for rank in ranks], list_processes()
    recoveries = len(node.find_events("group-recovered"))
    with ThreadPoolExecutor(1) as pool:
        # The number of running requests would also count yrnode's own short ones.
        tokens = count_tokens()
        running = pool.submit(vllm.ask, urls[0], 120, max_tokens=400)
        node.wait("a running request", lambda: count_tokens() > tokens + 40)
        began = time.monotonic()
        trigger.touch()
        assert running.result()["choices"][0]["finish_reason"] == "abort"
    node.wait("answers", lambda: all(is_answering(url, "tiny") for url in urls))
    took_s = time.monotonic() - began
    node.wait("the recovery", lambda: len(node.find_events("group-recovered")) == recoveries + 1)
    node.wait("service", lambda: node.status()["service"]["state"] == "serving")
    assert list_processes() == processes
    return took_s
