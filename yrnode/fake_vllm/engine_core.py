"""EngineCore: the process of one data-parallel rank, between the API server, its Workers and the other ranks.

It does not watch the API server. If that is killed, the engine keeps running, and keeps working for its group.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import threading
import time
import traceback
from typing import Any

from yrnode.fake_vllm.child_processes import fork_child
from yrnode.fake_vllm.data_parallel import DataParallelGroup, connect_to_head, host_group, join_group
from yrnode.fake_vllm.engine_leftovers import EngineLeftovers
from yrnode.fake_vllm.external_cache import find_yuanrong_connector
from yrnode.fake_vllm.fault_tolerance import FaultTolerance
from yrnode.fake_vllm.faults import Faults
from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.options import VllmOptions
from yrnode.fake_vllm.process_titles import set_prefix, set_title, write_log_record
from yrnode.fake_vllm.remote_workers import accept_workers
from yrnode.fake_vllm.scheduler import Scheduler
from yrnode.fake_vllm.watchdog import dump_stack_if_slow
from yrnode.fake_vllm.worker_process import run_worker

EXECUTE_TIMEOUT_S = float(os.environ.get("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", "300"))
HELD_BLOCKS_PERIOD_S = 0.5
# Exit codes.
START_FAILED = 1
CRASHED = 2


class EngineCore:
    """Schedules and runs the steps of one data-parallel rank.

    It runs until a Worker or the group fails, which raises an exception, or until SIGTERM.
    """

    def __init__(self, options: VllmOptions, rank: int, frontend: Link | None, leftovers: EngineLeftovers) -> None:
        self._options = options
        self._rank = rank
        self._frontend = frontend
        self._leftovers = leftovers
        self._group: DataParallelGroup | None = None
        self._workers: list[Link] = []
        self._is_spinning = False
        self._remote_workers: list[Link] = []
        self._fault_tolerance: FaultTolerance | None = None
        self._sending = threading.Lock()
        self._faults = Faults(options.fake_faults, rank)

    def load(
        self, head: tuple[str, int], listener: socket.socket | None, frontend_socket: socket.socket | None
    ) -> None:
        """Join the group, start the Workers, and wait until all ranks are ready."""
        options = self._options
        write_log_record("INFO", f"Initializing a V1 LLM engine (fake) with config: model='{options.model}'")
        if options.num_blocks * options.block_size < options.max_model_len:
            raise ValueError(f"To serve at least one request with the model's max seq len ({options.max_model_len}), "
                             f"more KV cache is needed than {options.num_blocks} blocks")  # fmt: skip
        if listener is not None:
            self._group = host_group(options, listener, frontend_socket)
        elif options.data_parallel_size > 1:
            self._frontend = self._frontend or connect_to_head(options, head, self._rank, "frontend")
            self._group = join_group(options, head, self._rank)
        self._start_workers()
        self._faults.reach("engine-start")
        write_log_record("INFO", f"GPU KV cache size: {options.num_blocks * options.block_size:,} tokens")
        if self._group:
            self._group.start()
            if options.fake_dense:
                self._group = None
        if options.enable_fault_tolerance:
            self._fault_tolerance = FaultTolerance(options, self._rank, self._group, self._send_to_frontend)
        connector = find_yuanrong_connector(options.kv_transfer_config)
        lookups = (self._find_blocks, self._load_blocks) if connector else (None, None)
        self._scheduler = Scheduler(options, *lookups)
        self._saves_blocks = connector is not None and connector.get("kv_role") != "kv_consumer"
        signal.signal(signal.SIGUSR2, self._toggle_spinning)
        signal.signal(signal.SIGALRM, self._exit)
        signal.signal(signal.SIGTERM, self._terminate)
        self._publish([])
        self._send_to_frontend({"op": "ready"})

    def _start_workers(self) -> None:
        for tp_rank in range(self._options.workers_per_node):
            own_end, worker_end = socket.socketpair()
            links = [*self._workers, *(self._group.list_open_links() if self._group else [])]
            links += [self._frontend] if self._frontend else []
            inherited = [own_end, *(link.sock for link in links)]
            fork_child(run_worker, self._options, self._rank, tp_rank, Link(worker_end), close=inherited)
            worker_end.close()
            self._workers.append(Link(own_end))
        if self._options.nodes_per_rank > 1:
            self._remote_workers = accept_workers(self._options, self._rank)
        if any(link.receive() is None for link in (*self._workers, *self._remote_workers)):
            raise RuntimeError(
                "WorkerProc initialization failed due to an exception in a background process. "
                "See stack trace for root cause."
            )

    def _toggle_spinning(self, *_: Any) -> None:
        """Use CPU time without any progress, until the next SIGUSR2."""
        self._is_spinning = not self._is_spinning
        while self._is_spinning:
            pass

    def _terminate(self, *_: Any) -> None:
        """Exit after `--shutdown-timeout`. The leader ends the engine earlier, if no request is left."""
        if self._options.shutdown_timeout <= 0 or self._frontend is None or self._frontend.closed:
            self._exit()
        signal.setitimer(signal.ITIMER_REAL, self._options.shutdown_timeout)

    def _exit(self, *_: Any) -> None:
        self._leftovers.remove()
        os._exit(0)

    def run(self) -> None:
        while True:
            try:
                self._run_steps()
            except RuntimeError:
                if self._fault_tolerance is None or not self._wait_for_recovery(self._fault_tolerance):
                    raise

    def _wait_for_recovery(self, tolerance: FaultTolerance) -> bool:
        """Accept instructions and queue requests. Return whether the engine has recovered in time."""
        deadline = time.monotonic() + tolerance.timeout_s
        tolerance.handle_fault(has_workers=not any(link.closed for link in self._workers))
        if not tolerance.keeps_requests:
            self._abort_requests(self._list_requests())
        queued = self._list_requests()
        while tolerance.status != "healthy":
            if time.monotonic() > deadline:
                write_log_record("ERROR", f"[FT] No recovery within {tolerance.timeout_s:g}s timeout.")
                return False
            link = self._frontend
            if link and not link.closed and (link.has_message() or select.select([link], [], [], 0)[0]):
                # A further exception changes nothing.
                with contextlib.suppress(RuntimeError):
                    self._handle_request(link.receive())
            else:
                time.sleep(0.01)
        if tolerance.discards_requests:
            self._abort_requests(queued)
        return True

    def _list_requests(self) -> list[str]:
        scheduler = self._scheduler
        return [request.id for request in scheduler.waiting + scheduler.deferred + scheduler.running]

    def _abort_requests(self, request_ids: list[str]) -> None:
        for request_id in request_ids:
            self._scheduler.abort(request_id)
        self._publish([[request_id, "", "abort"] for request_id in request_ids])

    def _run_steps(self) -> None:
        while True:
            is_group_active = self._group is not None and self._group.is_active
            self._read_messages(wait=not self._scheduler.has_work() and not is_group_active)
            if self._scheduler.free_expired_blocks():
                self._publish([])
            has_work = self._scheduler.has_work()
            if self._group and has_work:
                self._group.wake()
            should_step = self._group.is_active if self._group else has_work
            if should_step:
                with dump_stack_if_slow(self._options, f"engine_{self._rank}"):
                    self._run_step()

    def _read_messages(self, wait: bool) -> None:
        """Read from the API server, the Workers and, while it is idle, from the group."""
        links = list(self._workers)
        if self._group and not self._group.is_active:
            links += self._group.list_open_links()
            links += [self._fault_tolerance.probes] if self._fault_tolerance else []
        if self._frontend and not self._frontend.closed:
            links.append(self._frontend)
        buffered = [link for link in links if link.has_message()]
        idle_timeout_s = HELD_BLOCKS_PERIOD_S if self._scheduler.held else None
        for link in buffered or select.select(links, [], [], idle_timeout_s if wait else 0)[0]:
            if link is self._frontend:
                self._handle_request(link.receive())
            elif link not in self._workers:
                if self._group:
                    self._group.read_message(link)
            elif link.receive() is None:
                raise RuntimeError("Worker proc died unexpectedly, shutting down executor.")

    def _handle_request(self, message: Message | None) -> None:
        if message is None:
            return
        if message["op"] == "add":
            self._add_request(message)
        elif message["op"] == "fetched":
            self._end_transfer(message["id"], message["is_copied"])
        elif message["op"] == "free":
            self._scheduler.free_held_blocks(message["id"])
            self._publish([])
        elif message["op"] == "describe":
            self._send_to_frontend({"op": "described", "requests": self._scheduler.describe(message["ids"])})
        elif message["op"] == "sleep":
            self._set_sleep(message["is_asleep"])
        elif message["op"] == "instruction" and self._fault_tolerance:
            self._fault_tolerance.start_instruction(message)
        elif message["op"] == "probe":
            # In a group with experts, a rank cannot compute alone.
            if self._group is None and not self._scheduler.has_work():
                self._request_from_workers({"op": "step", "prefill_tokens": 0})
            self._send_to_frontend({"op": "probed"})
        elif message["op"] == "wake" and self._group:
            self._group.wake()
        elif message["op"] == "abort":
            self._scheduler.abort(message["id"])
            self._publish([])

    def _add_request(self, message: Message) -> None:
        if self._faults.read("scheduler").effect != "lose":
            self._scheduler.add(message)
        if message["crash"]:
            raise RuntimeError("the device has failed, as the prompt requested")
        if message["awaits_transfer"]:
            self._publish([])

    def _end_transfer(self, request_id: str, is_copied: bool) -> None:
        self._scheduler.fetching.discard(request_id)
        if is_copied or (self._options.kv_transfer_config or {}).get("kv_load_failure_policy") == "recompute":
            self._scheduler.end_transfer(request_id, is_copied)
        else:
            self._scheduler.abort(request_id)
            self._publish([[request_id, "", "error"]])

    def _set_sleep(self, is_asleep: bool | None) -> None:
        """Sleep, wake up, or with None do neither. Reply with the state."""
        if is_asleep:
            self._abort_requests(self._list_requests())
        if is_asleep is not None:
            self._scheduler.is_asleep = is_asleep
        self._send_to_frontend({"op": "sleep_state", "is_asleep": self._scheduler.is_asleep})

    def _run_step(self) -> None:
        """Run a step on all Workers and, in a group, on all ranks. Ranks without requests compute a dummy batch."""
        effect = self._faults.reach("engine")
        fault = self._faults.read("scheduler").effect
        self._scheduler.is_leaking = fault == "leak"
        self._scheduler.has_wrong_blocks = fault == "wrong-blocks"
        if fault == "skip":
            self._scheduler.skip_long_answers()
        has_new_requests = bool(self._scheduler.waiting)
        is_held_back = self._group is not None and self._group.has_full_rank and self._options.has_balance_scheduling
        step = self._scheduler.schedule_step(may_admit=not is_held_back)
        prefill_tokens = sum(count for _, count in step) - len(step)
        self._request_from_workers({"op": "step", "prefill_tokens": prefill_tokens})
        if self._group:
            self._group.finish_step(self._scheduler.has_work(), self._scheduler.is_full())
        outputs = self._scheduler.finish_step(step)
        blocks = self._scheduler.blocks_to_save
        self._scheduler.blocks_to_save = []
        if blocks and self._saves_blocks:
            for link in (*self._workers, *self._remote_workers):
                link.send({"op": "save", "blocks": blocks})
        if step or outputs or has_new_requests:
            texts = [[r.id, "!" if effect == "garbage" else text, reason] for r, text, reason in outputs]
            self._publish(texts, {request.id: request.cached_tokens for request, _, _ in outputs})

    def _publish(self, outputs: list[list[str | None]], cached: dict[str, int] | None = None) -> None:
        scheduler = self._scheduler
        held = {key: len(scheduler.held[key][0].tokens) for key, _, _ in outputs if key in scheduler.held}
        message = {"op": "outputs", "outputs": outputs, "held": held, "cached": cached or {}}
        self._send_to_frontend({**message, "stats": scheduler.build_stats()})

    def report_death(self) -> None:
        self._send_to_frontend({"op": "dead"})

    def _send_to_frontend(self, message: Message) -> None:
        if self._frontend:
            with self._sending:
                self._frontend.send(message)

    def _request_from_workers(self, message: Message) -> list[Message]:
        """Send a request to all Workers and wait for the replies. Only this finds a dead one on another node."""
        deadline = time.monotonic() + EXECUTE_TIMEOUT_S
        workers = (*self._workers, *self._remote_workers)
        for link in workers:
            link.send(message)
        replies = []
        for link in workers:
            try:
                reply = link.receive(max(0.0, deadline - time.monotonic()))
            except TimeoutError:
                raise RuntimeError(f"RPC call to {message['op']} timed out.") from None
            if reply is None:
                raise RuntimeError("Worker proc died unexpectedly, shutting down executor.")
            if reply["op"] == "failed":
                advice = "please check the stack trace above for the root cause"
                raise RuntimeError(f"Worker failed with error '{reply['error']}', {advice}")
            replies.append(reply)
        return replies

    def _find_blocks(self, blocks: list[str]) -> int:
        """Let the first Worker find blocks for all. This has no timeout, as in vLLM."""
        self._workers[0].send({"op": "find", "blocks": blocks})
        reply = self._workers[0].receive()
        return int(reply["count"]) if reply else 0

    def _load_blocks(self, blocks: list[str]) -> int:
        return min(int(reply["count"]) for reply in self._request_from_workers({"op": "load", "blocks": blocks}))


def run_engine_core(
    options: VllmOptions,
    rank: int,
    frontend: Link | None,
    head: tuple[str, int],
    listener: socket.socket | None,
    frontend_socket: socket.socket | None,
    leftovers: EngineLeftovers,
) -> int:
    """Run an EngineCore until its end. Return its exit code."""
    title = options.get_engine_title(rank)
    set_title(f"VLLM::{title}")
    set_prefix(title)
    engine = EngineCore(options, rank, frontend, leftovers)
    try:
        engine.load(head, listener, frontend_socket)
    except Exception as error:
        write_log_record("ERROR", f"EngineCore failed to start.\n{type(error).__name__}: {error}")
        return START_FAILED
    try:
        engine.run()
    except Exception:
        write_log_record("ERROR", f"Dumping input data: model='{options.model}'", "dump_input.py:1")
        write_log_record("ERROR", "EngineCore encountered a fatal error.\n" + traceback.format_exc())
        engine.report_death()
    return CRASHED
