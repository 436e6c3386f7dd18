"""Two data-parallel ranks of real vLLM are killed, frozen and adopted.

The checks have their default settings. Each failure restarts both ranks once, which takes most of the time.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support import vllm
from tests.support.forking_vllm import build_forking_env
from tests.support.rank_client import Watched
from tests.support.vllm import READY_S, RealNode, ask, check, generation, member, paths_mapped
from yrnode.process import instance_record, process_table
from yrnode.process.instance import list_instance_processes
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(900)]
RANKS = ("rank/serve/0", "rank/serve/1")
STALL_S = 10.0
"""The progress check reports a stall after this time."""
ERASE = "import setproctitle as s; s.setproctitle(s.getproctitle())"
"""By default vLLM sets titles so late that the end of the environment remains. This overwrites all of it."""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    """With steps of only 4 tokens, so that a prompt takes long. The titles of rank 0 overwrite its mark."""
    site = tmp_path_factory.mktemp("site")
    (site / "sitecustomize.py").write_text(ERASE)
    unmarked = {"env": {"PYTHONPATH": build_forking_env(site)["PYTHONPATH"], "SPT_NOENV": ""}}
    lab = build_forking_env() | {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": "1"}
    args = {"max-model-len": 8192, "max-num-batched-tokens": 4}
    with vllm.running(vllm.real(lab, model="tiny-moe", ranks=2, args=args, per_rank={0: unmarked})) as node:
        yield node


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool


class InjectedFault:
    """The block injects a fault. After it, the group must have been restarted once, without leftovers."""

    def __init__(self, node: RealNode, what: str) -> None:
        self.node, self.what = node, what
        self.ranks: list[str] = node.status()["groups"]["serve"]["members"]

    def __enter__(self) -> InjectedFault:
        node = self.node
        node.wait("all processes known", lambda: all("Worker" in check(node, r, "processes")[1] for r in self.ranks))
        self.n, self.pids, self.seq = generation(node), node.pids(), node.events()[-1]["seq"]
        leaders = {self.pids[r] for r in self.ranks}
        self.old = [p for leader in leaders for p in vllm.session(leader)]
        node.shm.leaders |= leaders
        self.shm = {n for p in self.old for n in paths_mapped(p.pid) if os.path.exists(n)}
        assert len(self.shm) >= 2 * len(leaders)
        return self

    def record_time(self) -> None:
        """Called when the fault is injected."""
        self.at, self.began = time.time(), time.monotonic()

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            return
        node, n, ranks = self.node, self.n, self.ranks
        node.wait("the restart", lambda: generation(node) > n, 90)
        self.cause: str = node.get_restart_cause()
        node.wait("its end", lambda: self._over(node.status()), READY_S)
        took = time.monotonic() - self.began
        (restart,) = self._since("group-restarting", "serve")
        seen = restart["at"] - self.at
        gone = max(e["at"] for e in self._since("stopped", *ranks)) - restart["at"]
        left = node.shm.left()
        print(f"\n{self.what}: detected after {seen:.2f} s, stopped {gone:.1f} s later, ready after {took:.0f} s;")
        print(f"  {len(self.shm)} files of shared memory, {len(left)} left; {self.cause}")
        assert generation(node) == n + 1
        assert sorted(e["target"] for e in self._since("starting")) == ranks, "each once, and no other component"
        kept = [{n: p for n, p in pids.items() if n not in ranks} for pids in (self.pids, node.pids())]
        assert kept[0] == kept[1]
        assert [str(p) for p in self.old if process_table.is_running(p)] == []
        assert not [n for n in self.shm if os.path.exists(n)]
        assert left == set()

    def _over(self, status: dict[str, Any]) -> bool:
        group = status["groups"].get("serve", {})
        assert group.get("state") != "failed", group
        return status["ready"] and group["generation"] > self.n

    def _since(self, what: str, *targets: str) -> list[dict[str, Any]]:
        new = [e for e in self.node.events() if e["seq"] > self.seq and e["type"] == what]
        return [e for e in new if not targets or e["target"] in targets]


class NoFailure(Watched):
    """During the block, no check of a rank may fail, and no component may restart."""

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        assert {line for line in self.failed if line.startswith(RANKS)} == set()


def send_request(base: str, **body: Any) -> socket.socket:
    """Send a request without waiting for the answer."""
    host, _, port = base.partition("//")[2].partition(":")
    words = json.dumps({"model": "tiny", "ignore_eos": True, **body}).encode()
    client = socket.create_connection((host, int(port)))
    head = f"POST /v1/completions HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n"
    client.sendall(f"{head}Content-Length: {len(words)}\r\n\r\n".encode() + words)
    return client


def list_changed_metrics(before: bytes, after: bytes) -> set[str]:
    old, new = vllm.series(before), vllm.series(after)
    return {name.partition("{")[0].removeprefix("vllm:") for name, value in new.items() if old.get(name) != value}


# no hangs


# Each request takes 2,000 steps of the engine, so that it outlasts STALL_S on a fast machine too.
@pytest.mark.parametrize(("prompt_tokens", "tokens"), [(8000, 1), (10, 2000)], ids=["prefill", "generation"])
def test_long_requests_make_measurable_progress(
    pair: RealNode, pool: ThreadPoolExecutor, prompt_tokens: int, tokens: int
) -> None:
    base = vllm.url(pair, RANKS[1])
    prompt = " ".join(str(time.time_ns() + i)[-7:] for i in range(prompt_tokens // 8))
    names: dict[str, int] = {}
    with NoFailure(pair):
        began = time.monotonic()
        call = pool.submit(ask, base, 300, prompt=prompt, max_tokens=tokens)
        pair.wait("the request", lambda: vllm.load(base) >= 1, 30)
        page, stood_since, longest = vllm.page(base), time.monotonic(), 0.0
        while not call.done():
            time.sleep(0.3)
            now = vllm.page(base)
            for name in list_changed_metrics(page, now):
                names[name] = names.get(name, 0) + 1
            longest = max(longest, time.monotonic() - stood_since)
            if parse_engine_metrics(now).has_computed_since(parse_engine_metrics(page)):
                stood_since = time.monotonic()
            page = now
        took = time.monotonic() - began
    usage = call.result()["usage"]
    print(
        f"\n{usage['prompt_tokens']} + {usage['completion_tokens']} tokens in {took:.1f} s, "
        f"longest stall {longest:.1f} s; changed: { {k: v for k, v in names.items() if v > 1} }"
    )
    assert took > STALL_S, "otherwise it could not be mistaken for a stall"
    assert longest < STALL_S


def test_aborted_requests_are_no_hang(pair: RealNode) -> None:
    base = vllm.url(pair, RANKS[1])
    clients = []
    with NoFailure(pair):
        for i, stream in enumerate((False, True, False)):
            clients.append(send_request(base, prompt=f"{i} {time.time_ns()}", max_tokens=4000, stream=stream))
        pair.wait("load", lambda: check(pair, RANKS[1], "progress")[1].startswith("3 in flight"), 30)
        before = vllm.page(base)
        for client in clients:
            client.close()
        began = time.monotonic()
        pair.wait("no load", lambda: vllm.load(base) == 0, 30)
        unloaded = time.monotonic() - began
        pair.wait("idle", lambda: check(pair, RANKS[1], "progress") == ("ok", "idle"), 30)
        first = vllm.page(base)
        pair.wait("longer than a stall", lambda: time.monotonic() - began > STALL_S + 5, 60)
        last = vllm.page(base)
        ask(base, 30)
    print(
        f"\nabort: /load 0 after {unloaded:.2f} s; changed by then: "
        f"{sorted(list_changed_metrics(before, first))}, afterwards: {sorted(list_changed_metrics(first, last))}"
    )


# faults


def test_a_new_daemon_adopts_ranks_with_and_without_marks(pair: RealNode) -> None:
    before, n, seq = pair.pids(), generation(pair), pair.events()[-1]["seq"]
    members = {r: {p.pid for p in vllm.session(before[r])} for r in RANKS}
    assert [{any(process_table.read_marks(pid)) for pid in members[r]} for r in RANKS] == [{False}, {True}]
    pair.kill()
    for rank in RANKS:
        log = pair.dir / f"log/{rank.replace('/', '-')}.log"
        kept = instance_record.load_record(instance_record.get_record_path(pair.dir / "run", rank))
        assert {p.pid for p in list_instance_processes(kept, log)} == members[rank]
    pair.start()
    pair.wait("the adoption", lambda: pair.status()["ready"], 30)
    assert (pair.pids(), generation(pair)) == (before, n)
    pair.wait("its checks", lambda: all(check(pair, r, "canary")[0] == "ok" for r in RANKS), 60)
    known = [check(pair, r, "processes") for r in RANKS]
    assert [(v, "EngineCor" in e) for v, e in known] == [("ok", True)] * len(RANKS)
    assert (pair.pids(), generation(pair)) == (before, n)
    operations = ("starting", "stopping", "cleaning", "group-restarting")
    assert [e for e in pair.events() if e["seq"] > seq and e["type"] in operations] == []
    assert [ask(vllm.url(pair, r), 60)["usage"]["completion_tokens"] for r in RANKS] == [4, 4]


def test_a_frozen_busy_engine_is_restarted(pair: RealNode, pool: ThreadPoolExecutor) -> None:
    with InjectedFault(pair, f"EngineCore of {RANKS[1]} stopped, 4 requests in flight") as fault:
        core = member(pair, RANKS[1], "VLLM::EngineC")
        bases = [vllm.url(pair, r) for r in RANKS]
        calls = [pool.submit(ask, b, 60, max_tokens=4000) for b in bases for _ in range(2)]
        pair.wait("load", lambda: all(vllm.load(b) == 2 for b in bases), 30)
        pair.wait("progress", lambda: all("making progress" in check(pair, r, "progress")[1] for r in RANKS), 30)
        fault.record_time()
        os.kill(core.pid, signal.SIGSTOP)
    assert RANKS[1] in fault.cause
    assert str(core.pid) in fault.cause
    assert not [c for c in calls if c.exception(60) is None and c.result()["choices"][0]["finish_reason"] == "length"]


def test_ranks_that_are_killed_together_with_the_daemon_are_restarted(pair: RealNode) -> None:
    """The next daemon must find their orphans, with and without marks."""
    with InjectedFault(pair, "the daemon and each vllm serve killed together") as fault:
        leaders = [member(pair, rank, "") for rank in RANKS]
        orphans = [member(pair, rank, title) for rank in RANKS for title in ("VLLM::EngineC", "VLLM::Worker")]
        pair.kill()
        for leader in leaders:
            os.kill(leader.pid, signal.SIGKILL)
        assert [p.comm for p in orphans if not process_table.is_running(p)] == []
        fault.record_time()
        pair.start()
        pair.wait("the API", lambda: pair.status()["components"], 30)
    assert any(rank in fault.cause for rank in RANKS)


def test_a_stop_is_graceful_and_leaves_no_processes(pair: RealNode) -> None:
    log = pair.dir / "log/rank-serve-1.log"
    leaders, begin = [pair.pids()[rank] for rank in RANKS], log.stat().st_size
    assert pair.stop(120) == 0
    assert pair.left() == []
    assert [str(p) for leader in leaders for p in vllm.session(leader)] == []
    output = log.read_bytes()[begin:].decode(errors="replace")
    assert output.count("Application shutdown complete") == 1, f"{output}\n{pair.tail()}"
