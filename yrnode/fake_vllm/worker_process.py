"""A Worker process: the computation of one tensor-parallel rank, simulated by sleeping, and its external cache."""

from __future__ import annotations

import os
import signal
import time
import traceback

from yrnode.fake_vllm.child_processes import end_with_parent
from yrnode.fake_vllm.external_cache import ExternalCache, find_yuanrong_connector
from yrnode.fake_vllm.faults import Faults, use_cpu
from yrnode.fake_vllm.link import Link
from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import set_prefix, set_title, write_line, write_log_record
from yrnode.fake_vllm.remote_workers import connect_to_engine
from yrnode.fake_vllm.watchdog import dump_stack_if_slow

SHARDS = 4


def simulate_prefill(duration_s: float) -> None:
    """Use the CPU as a prefill does. This is a function of its own, because stack dumps show its name."""
    use_cpu(duration_s)


def simulate_loading(options: VllmOptions) -> None:
    write_log_record("INFO", f"Starting to load model {options.model}...")
    for done in range(SHARDS + 1):
        time.sleep(options.fake_load_time / SHARDS if done else 0)
        write_line(f"Loading safetensors checkpoint shards: {done / SHARDS:4.0%} Completed | {done}/{SHARDS}\n")
    write_log_record("INFO", f"Loading weights took {options.fake_load_time:.2f} seconds")


class Worker:
    """Serves its EngineCore until that ends. It ignores SIGTERM."""

    def __init__(self, options: VllmOptions, rank: int, tp_rank: int, link: Link) -> None:
        self._options = options
        self._link = link
        self._tp_rank = tp_rank
        title = options.get_worker_title(rank, tp_rank)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        set_title(f"VLLM::{title}")
        set_prefix(title)
        if os.path.exists(options.fake_busy_file):
            raise ValueError(
                "Free memory on device (2.9/64.0 GiB) on startup is less than desired GPU memory utilization"
            )
        is_last = tp_rank == options.tensor_parallel_size - 1
        self._faults = Faults(options.fake_faults if is_last else "", rank)
        self._faults.reach("worker-start")
        self._cache = None
        if find_yuanrong_connector(options.kv_transfer_config):
            self._cache = ExternalCache(options, tp_rank)
            signal.signal(signal.SIGUSR2, self._toggle_connection)
        simulate_loading(options)

    def _toggle_connection(self, *_: object) -> None:
        if self._cache:
            self._cache.connection_lost = not self._cache.connection_lost

    def run(self) -> None:
        self._link.send({"op": "ready"})
        while (message := self._link.receive()) is not None:
            match message["op"]:
                case "step":
                    self._run_step(message["prefill_tokens"])
                case "save" if self._cache:
                    self._cache.save(message["blocks"])
                case "find" if self._cache:
                    self._link.send({"op": "count", "count": self._cache.find(message["blocks"])})
                case "load" if self._cache:
                    self._link.send({"op": "count", "count": self._cache.load(message["blocks"])})

    def _run_step(self, prefill_tokens: int) -> None:
        try:
            self._faults.reach("worker")
        except RuntimeError as error:
            # As in vLLM, it stays alive, and only the Worker that returns the output reports to the engine.
            write_log_record("ERROR", "WorkerProc hit an exception.\n" + traceback.format_exc())
            if self._tp_rank == 0:
                self._link.send({"op": "failed", "error": str(error)})
            return
        if prefill_tokens:
            with dump_stack_if_slow(self._options, f"worker_{self._tp_rank}"):
                simulate_prefill(prefill_tokens / self._options.fake_prefill_rate)
        time.sleep(self._options.fake_token_time)
        self._link.send({"op": "done"})


def run_worker(options: VllmOptions, rank: int, tp_rank: int, link: Link) -> int:
    """Run a Worker until its end. Return its exit code."""
    try:
        worker = Worker(options, rank, tp_rank, link)
    except Exception as error:
        write_log_record("ERROR", f"WorkerProc failed to start.\n{type(error).__name__}: {error}")
        return 1
    worker.run()
    return 0


def run_remote_worker(options: VllmOptions, tp_rank: int) -> int:
    """Run a Worker whose EngineCore is on another node. It outlives that, but not its own `vllm serve`."""
    end_with_parent()
    [rank] = options.local_ranks
    code = run_worker(options, rank, tp_rank, connect_to_engine(options, rank))
    while code == 0:
        signal.pause()
    return code
