"""`--enable-fault-tolerance` in an EngineCore: after an exception it waits for an instruction instead of exiting.

    healthy -> diagnosing (from 0.34) -> unhealthy -> `retry`, or `scale_down` (from 0.34) -> healthy

An engine is `dead` after the death of its Worker or a failed `scale_down`. Diagnosis and recovery run in threads.
The main thread reads further requests and exits at the time limit.
"""

from __future__ import annotations

import contextlib
import math
import socket
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from yrnode.fake_vllm.data_parallel import DataParallelGroup
from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.options import HAS_SCALE_DOWN, RELEASE, VllmOptions
from yrnode.fake_vllm.process_titles import write_log_record

DIAGNOSIS_S = 0.1
RETRY_S = 0.3
WORKER_ERROR = "Worker failed with error '', please check the stack trace above for the root cause"
Address = tuple[str, int]
ANSWER_TIMEOUT_S = 3.0
POLL_PERIOD_S = 0.02


class FaultTolerance:
    def __init__(
        self, options: VllmOptions, rank: int, group: DataParallelGroup | None, send: Callable[[Message], None]
    ) -> None:
        config = options.fault_tolerance_config or {}
        self.timeout_s = float(config.get("engine_recovery_timeout_sec", 120))
        self.keeps_requests = RELEASE >= (0, 35) and config.get("request_failure_policy") == "recompute"
        self.discards_requests = False
        """Whether the last instruction was `retry` with `abort`."""
        self.status = "healthy"
        self.probes, self._probe_sender = map(Link, socket.socketpair())
        """Receives a message when another rank diagnoses a fault."""
        self._options = options
        self._rank = rank
        self._group = group
        self._send = send
        self._one_instruction = threading.Lock()
        self._attempts = 0
        own = _start_store((group.own_host if group else "127.0.0.1", 0), self._answer_probe)
        stores: list[Any] = group.gather([rank, *own]) if group else [[rank, *own]]
        self._members: dict[int, Address] = {member: (host, port) for member, host, port in stores}
        self._master = self._members[min(self._members)]
        self._own_stores = {own}

    def _answer_probe(self) -> bool:
        self._probe_sender.send({"op": "wake"})
        return self.status != "dead"

    def handle_fault(self, has_workers: bool) -> None:
        write_log_record("WARNING", "[FT] Busy loop raised RuntimeError. Waiting for recovery.")
        if not has_workers:
            self._set_status("dead")
        elif HAS_SCALE_DOWN:
            self._set_status("diagnosing")
            threading.Thread(target=self._diagnose, daemon=True).start()
        else:
            self._set_status("unhealthy", fault_info="RuntimeError")
        if self._group:
            if has_workers:
                self._group.wake()
            self._group.disconnect()

    def _diagnose(self) -> None:
        time.sleep(DIAGNOSIS_S)
        reached = {rank for rank, store in self._members.items() if rank == self._rank or _is_reachable(store)}
        ranks = range(self._options.data_parallel_size)
        workers = range(self._options.tensor_parallel_size)
        mask = [int(rank not in reached) for rank in ranks for _ in workers]
        self._set_status("unhealthy", fault_info="RuntimeError", mask=mask)

    def _set_status(self, status: str, **fields: object) -> None:
        self.status = status
        self._send({"op": "status", "entry": {"status": status, **fields}})
        write_log_record("INFO", f"[FT] Engine {self._rank} status -> {status.upper()}")

    def start_instruction(self, message: Message) -> None:
        arguments = (message["instruction"], message["request_id"], message["params"])
        threading.Thread(target=self._run_instruction, args=arguments, daemon=True).start()

    def _run_instruction(self, instruction: str, request_id: str, params: Message) -> None:
        with self._one_instruction:
            write_log_record("INFO", f"[FT] Instruction {instruction} with request_id {request_id}: {params}")
            try:
                self._recover(instruction, request_id, params)
            except (RuntimeError, OSError) as error:
                write_log_record("WARNING", str(error))
                self._send({"op": "instruction_failed", "request_id": request_id, "error": str(error)})

    def _recover(self, instruction: str, request_id: str, params: Message) -> None:
        """Wait for the other ranks, rebuild the group and vote. Raises RuntimeError with the text of `ft_error`."""
        if self.status != "unhealthy":
            raise RuntimeError(
                f"[FT] Rejecting {instruction} on engine {self._rank}: status is {self.status.upper()}"
            )
        scales_down = instruction == "scale_down"
        members, master = self._plan_scale_down(params) if scales_down else (self._members, self._master)
        self._attempts += 1
        key = request_id if HAS_SCALE_DOWN else str(self._attempts)
        timeout_s = self._options.fake_join_timeout if HAS_SCALE_DOWN else math.inf
        with socket.create_server((members[self._rank][0], 0)) as listener:
            ports = _exchange_values(master, f"join/{key}", self._rank, listener.getsockname()[1], members, timeout_s)
            if ports is None:
                raise RuntimeError(f"[FT] Not all engines joined recovery round {request_id}")
            vote = self._simulate_rebuild(self._options.fake_scale_down_time if scales_down else RETRY_S)
            votes = _exchange_values(master, f"vote/{key}", self._rank, vote, members, timeout_s)
            if votes is None or not all(votes.values()):
                if scales_down:
                    self._set_status("dead")
                raise RuntimeError("[FT] Recovery vote failed" if HAS_SCALE_DOWN else WORKER_ERROR)
            if self._group:
                head = min(members)
                if head == self._rank:
                    sockets = [listener.accept()[0] for _ in range(len(members) - 1)]
                else:
                    sockets = [socket.create_connection((members[head][0], ports[head]))]
                self._group.reconnect(sockets, head == self._rank, len(members) < self._options.data_parallel_size)
        self._members = members
        self._master = master
        self.discards_requests = RELEASE >= (0, 35) and not scales_down and bool(params.get("abort"))
        self._set_status("healthy")

    def _plan_scale_down(self, params: Message) -> tuple[dict[int, Address], Address]:
        """Return the remaining ranks and their store, which this rank starts if it becomes the lowest one."""
        removed = params.get("removed_dp_ranks")
        if (
            not isinstance(removed, list)
            or not all(rank in range(self._options.data_parallel_size) for rank in removed)
            or not any(rank in self._members for rank in removed)
            or self._rank in removed
        ):
            raise RuntimeError(f"[FT] Invalid removed_dp_ranks for engine {self._rank}: {removed}")
        members = {rank: store for rank, store in self._members.items() if rank not in removed}
        if min(members) == min(self._members):
            return members, self._master
        host = params.get("dp_master_ip")
        port = params.get("dp_store_port")
        if not isinstance(host, str) or not isinstance(port, int):
            raise RuntimeError("[FT] dp_master_ip and dp_store_port are required to remove the lowest rank")
        if self._rank == min(members) and (host, port) not in self._own_stores:
            self._own_stores.add(_start_store((host, port), self._answer_probe))
        return members, (host, port)

    def _simulate_rebuild(self, duration_s: float) -> bool:
        """Simulate the rebuild of the group, and return whether it has succeeded.

        The file of `--fake-recovery-file` can make it hang or fail.
        """
        time.sleep(duration_s)
        with contextlib.suppress(OSError):
            while (outcome := Path(self._options.fake_recovery_file).read_text().strip()) == "hang":
                time.sleep(0.05)
            return outcome != "fail"
        return True


def _start_store(address: Address, answer_probe: Callable[[], bool]) -> Address:
    """Serve the store through which the ranks find each other again after a fault, and return its address.

    It runs in a thread until the process ends, and keeps the values of old attempts.
    """
    listener = socket.create_server(address)
    values: dict[str, dict[int, Any]] = {}

    def serve() -> None:
        while True:
            with contextlib.suppress(OSError, ValueError), listener.accept()[0] as sock:
                link = Link(sock)
                match link.receive(ANSWER_TIMEOUT_S):
                    case {"op": "probe"}:
                        link.send({"is_alive": answer_probe()})
                    case {"key": key, "rank": rank, "value": value}:
                        values.setdefault(key, {})[rank] = value
                        link.send({"values": list(values[key].items())})

    threading.Thread(target=serve, daemon=True).start()
    return address[0], listener.getsockname()[1]


def _is_reachable(store: Address) -> bool:
    return bool(_request(store, {"op": "probe"}).get("is_alive"))


def _exchange_values(
    store: Address, key: str, rank: int, value: Any, ranks: Collection[int], timeout_s: float
) -> dict[int, Any] | None:
    """Store the value of one rank, and return those of all ranks. Return None if one is missing after the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        values = dict(_request(store, {"key": key, "rank": rank, "value": value}).get("values", ()))
        if values.keys() >= set(ranks):
            return values
        time.sleep(POLL_PERIOD_S)
    return None


def _request(store: Address, message: Message) -> Message:
    try:
        with socket.create_connection(store, ANSWER_TIMEOUT_S) as sock:
            link = Link(sock)
            link.send(message)
            return link.receive(ANSWER_TIMEOUT_S) or {}
    except OSError:
        return {}
