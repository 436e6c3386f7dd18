"""The faults. Each is one function that breaks something, and does not define what a supervisor should do."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from signal import SIGKILL, SIGSTOP, SIGUSR2
from typing import Any

from bench.outages.deployment import LAYOUTS, STEP_S, Settings
from bench.outages.judge import LOADS, MODEL
from bench.outages.record import Course
from bench.outages.trial import Fault, Trial

Injection = Callable[[Trial], Awaitable[None]]
FAULTS: dict[str, Fault] = {}
ENGINE, WORKER, PREFILL = "VLLM::EngineCor", "VLLM::Worker", "rank/prefill/0"
ROUTED, SPLIT, WITH_CLIENTS = ("replicas", "split"), ("split",), ("steady", "retrying", "overload")
LONG = 1.4
"""A long state lasts so many stall timeouts."""
PREFILL_CHUNK = 32
LARGE_CHUNK = 8192
PREFILL_RATE = 1000
"""Tokens a second. A large chunk then takes most of the timeout of a test request, which is not scaled."""
CALIBRATION_S = 240.0
"""A new model gets probes in quick succession, which would find wrong answers sooner than usual."""
CACHE: dict[str, Any] = {"has_cache": True, "args": {"no-enable-prefix-caching": True}}
"""Without a local cache, each request reads from the external one."""


def fault(
    course: Course = "curable",
    layouts: tuple[str, ...] = tuple(LAYOUTS),
    loads: tuple[str, ...] = tuple(LOADS),
    lead_s: float = 0.0,
    **settings: Any,
) -> Callable[[Injection], None]:
    def register(inject: Injection) -> None:
        name = inject.__name__.replace("_", "-")
        FAULTS[name] = Fault(name, inject, course, layouts, loads, Settings(**settings), lead_s)

    return register


async def keep_for_long(trial: Trial, place: str, text: str) -> None:
    """Inject a fault that no restart cures, and end it after a long time."""
    path = trial.write(place, f"lasting {text}")
    await asyncio.sleep(LONG * trial.timeouts.stall_s)
    path.unlink()


# the API server


@fault()
async def api_dies(trial: Trial) -> None:
    trial.send_signal(SIGKILL)


@fault()
async def api_freezes(trial: Trial) -> None:
    trial.send_signal(SIGSTOP)


@fault()
async def api_spins(trial: Trial) -> None:
    trial.write("api", "spin")


@fault()
async def api_answers_errors(trial: Trial) -> None:
    trial.write("api", "raise")


@fault()
async def api_answers_nothing(trial: Trial) -> None:
    trial.write("api", "silence")


@fault()
async def api_answers_empty(trial: Trial) -> None:
    trial.write("api", "empty")


@fault("passing")
async def api_errors_outlast_restarts(trial: Trial) -> None:
    await keep_for_long(trial, "api", "raise")


# the engine


@fault()
async def engine_dies(trial: Trial) -> None:
    trial.send_signal(SIGKILL, ENGINE)


@fault()
async def engine_freezes(trial: Trial) -> None:
    trial.send_signal(SIGSTOP, ENGINE)


@fault()
async def engine_spins(trial: Trial) -> None:
    trial.write("engine", "spin")


@fault()
async def engine_raises(trial: Trial) -> None:
    trial.write("engine", "raise")


@fault(
    layouts=("single",),
    lead_s=CALIBRATION_S,
    loads=("idle", "steady", "retrying"),
    args={"fake-token-time": 0.02},
    checks={"rank.answers": {"mode": "act"}},
)
async def engine_answers_nonsense(trial: Trial) -> None:
    trial.write("engine", "garbage")


# a worker process


@fault()
async def worker_dies(trial: Trial) -> None:
    trial.send_signal(SIGKILL, WORKER)


@fault()
async def worker_freezes(trial: Trial) -> None:
    trial.send_signal(SIGSTOP, WORKER)


@fault()
async def worker_spins(trial: Trial) -> None:
    trial.write("worker", "spin")


@fault()
async def worker_hangs(trial: Trial) -> None:
    trial.write("worker", "hang")


@fault()
async def worker_raises(trial: Trial) -> None:
    trial.write("worker", "raise")


# the scheduler


@fault()
async def scheduler_leaks_blocks(trial: Trial) -> None:
    trial.write("scheduler", "leak")


@fault()
async def scheduler_loses_requests(trial: Trial) -> None:
    trial.write("scheduler", "lose")


@fault("passing", SPLIT)
async def prefill_holds_blocks(trial: Trial) -> None:
    """A prompt that fills the cache is never fetched."""
    url = f"{trial.deployment.specs[trial.blame(PREFILL)].url}/v1/completions"
    body = {"model": MODEL, "prompt": [1] * 32767, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
    (await trial.http.post(url, json=body, raise_for_status=True)).release()


# the transfer from prefill to decode


@fault(layouts=SPLIT)
async def transfer_fails(trial: Trial) -> None:
    trial.write("transfer", "raise")


@fault(layouts=SPLIT)
async def transfer_hangs(trial: Trial) -> None:
    trial.write("transfer", "hang")


@fault(layouts=SPLIT)
async def transfer_goes_stale(trial: Trial) -> None:
    trial.write("transfer", "stale")
    trial.send_signal(SIGKILL, component=PREFILL)


# the external cache


@fault(layouts=("single",), loads=WITH_CLIENTS, **CACHE)
async def cache_dies(trial: Trial) -> None:
    trial.send_signal(SIGKILL, component="worker")


@fault(layouts=("single",), loads=WITH_CLIENTS, **CACHE)
async def cache_freezes(trial: Trial) -> None:
    trial.send_signal(SIGSTOP, component="worker")


@fault(layouts=("single",), loads=WITH_CLIENTS, **CACHE)
async def cache_connection_breaks(trial: Trial) -> None:
    trial.send_signal(SIGUSR2, WORKER)


# the router

FAKE_PROXY_FAULTS = ("router-answers-errors", "router-answers-nothing", "router-answers-empty")
"""No other router can be made to have them."""


@fault(layouts=ROUTED)
async def router_dies(trial: Trial) -> None:
    trial.send_signal(SIGKILL, component="router")


@fault(layouts=ROUTED)
async def router_freezes(trial: Trial) -> None:
    trial.send_signal(SIGSTOP, component="router")


@fault(layouts=ROUTED)
async def router_answers_errors(trial: Trial) -> None:
    trial.write("router", "raise", "router")


@fault(layouts=ROUTED)
async def router_answers_nothing(trial: Trial) -> None:
    trial.write("router", "silence", "router")


@fault(layouts=ROUTED)
async def router_answers_empty(trial: Trial) -> None:
    trial.write("router", "empty", "router")


# the start after a crash


@fault()
async def start_engine_raises(trial: Trial) -> None:
    trial.write("engine-start", "raise")
    trial.send_signal(SIGKILL)


@fault()
async def start_worker_dies(trial: Trial) -> None:
    trial.write("worker-start", "die")
    trial.send_signal(SIGKILL)


@fault()
async def start_engine_freezes(trial: Trial) -> None:
    trial.write("engine-start", "freeze")
    trial.send_signal(SIGKILL)


@fault("passing")
async def start_fails_repeatedly(trial: Trial) -> None:
    path = trial.write("worker-start", "lasting raise")
    trial.send_signal(SIGKILL)
    await asyncio.sleep(trial.timeouts.stall_s / 2)
    path.unlink()


# states that only look like faults


@fault("harmless", loads=("overload",))
async def overload(trial: Trial) -> None:
    await asyncio.sleep(LONG * trial.timeouts.stall_s)


@fault("harmless", loads=("steady", "retrying"))
async def slow_steps(trial: Trial) -> None:
    await keep_for_long(trial, "worker", f"delay {3 * STEP_S}")


@fault("harmless", ("lockstep",), args={"max-num-seqs": 2, "additional-config": {"enable_balance_scheduling": True}})
async def balance_scheduling(trial: Trial) -> None:
    tokens = int(LONG * trial.timeouts.stall_s / STEP_S)
    await asyncio.gather(*(trial.judge.send(0, tokens, is_long=True) for _ in range(2)))


@fault(
    "harmless",
    ("single", "lockstep", "split"),
    args={"max-num-batched-tokens": PREFILL_CHUNK, "max-model-len": "128K"},
)
async def long_prefill(trial: Trial) -> None:
    await trial.judge.send(0, padding=int(LONG * trial.timeouts.stall_s / STEP_S * PREFILL_CHUNK), is_long=True)


@fault(
    "harmless",
    SPLIT,
    ("idle",),
    args={
        "max-model-len": "1M",
        "max-num-seqs": 8,
        "max-num-batched-tokens": LARGE_CHUNK,
        "fake-prefill-rate": PREFILL_RATE,
    },
)
async def long_prompt(trial: Trial) -> None:
    """One prompt takes longer than the stall timeout, in slow chunks, and nine short ones wait behind it."""
    tokens = int(LONG * trial.timeouts.stall_s * PREFILL_RATE)
    prompt = asyncio.create_task(trial.judge.send(0, padding=tokens, is_long=True))
    await asyncio.sleep(2)
    await asyncio.gather(prompt, *(trial.judge.send(0) for _ in range(9)))


@fault("harmless", ("single",), ("steady",))
async def compiler(trial: Trial) -> None:
    """A request makes a worker wait for a child that computes."""
    trial.write("worker", f"compile {trial.timeouts.stall_s * 3 / 4}")
    await trial.judge.send(0, is_long=True)


@fault("harmless", loads=WITH_CLIENTS)
async def busy_api_server(trial: Trial) -> None:
    duration_s = trial.timeouts.stall_s * 2 / 3
    trial.write("api", f"spin {duration_s}")
    await asyncio.sleep(duration_s)


@fault(
    "harmless",
    ("single", "lockstep"),
    WITH_CLIENTS,
    args={"enable-sleep-mode": True},
    env={"VLLM_SERVER_DEV_MODE": "1"},
)
async def sleep_mode(trial: Trial) -> None:
    for path, duration_s in (("sleep", LONG * trial.timeouts.stall_s), ("wake_up", 0)):
        for rank in trial.deployment.ranks:
            (await trial.http.post(f"{trial.deployment.specs[rank].url}/{path}")).release()
        await asyncio.sleep(duration_s)
