"""Check whether the worker stores values: set, get and delete a key through the datasystem's SDK.

Each key belongs to one worker of the cluster, and fails while that worker does. Up to datasystem 0.8 the helper can
choose a key of this node's worker. For later versions, a key is used until it fails, and then another one.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import subprocess
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, cast

from yrnode.model.check_params import WorkerParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown, untestable
from yrnode.model.message import Message
from yrnode.process.python_command import build_isolated_command
from yrnode.process.spawn import spawn_process
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.util.threads import wait_until_done

HELPER = Path(__file__).with_name("kv_helper.py")
VALUE_BYTES = 1024
TTL_S = 30
SDK_LOAD_TIMEOUT_S = 30.0
"""A helper that has not loaded the SDK by then is replaced."""


@dataclass(frozen=True)
class ClientKeys:
    """Tells the checks how to authenticate. `find_variables` returns None until the node has the cluster's keys."""

    find_variables: Callable[[], Mapping[str, str] | None] = dict


class SdkCheck(Check):
    """A check with a client of the worker."""

    params: WorkerParams
    request_share = 0.8
    """The part of the probe's timeout that one request may take."""

    _helper: KvHelper | None = None
    _starting: Future[KvHelper] | None = None
    _key_variables: Mapping[str, str] | None = None

    async def probe(self, subject: CheckSubject) -> CheckResult:
        python = self.params["python"]
        log = Path(self.params["log"])
        keys = self.context.get_shared(ClientKeys).find_variables()
        if keys is None:
            return unknown(Message("this node has not received the access keys yet", "本节点尚未收到访问密钥"))
        if keys != self._key_variables:
            # A worker that has other keys then fails the check, and restarts with these.
            await self.close()
            self._key_variables = keys
        if self._helper is None or not self._helper.usable:
            if self._starting is None:
                await self.close()
                args = int(self.spec.timeout_s * 1000 * self.request_share), TTL_S, self.params["address"]
                self._starting = self.lane.submit(KvHelper, python, args, {**self.params["env"], **keys}, log)
            if not await wait_until_done(self._starting, self.spec.timeout_s / 4):
                return unknown(Message("the SDK helper is still loading", "SDK 辅助进程仍在加载"))
            started = self._starting
            self._starting = None
            try:
                self._helper = started.result()
            except OSError as e:
                return untestable(
                    Message(
                        "cannot start the SDK helper with {}: {}",
                        "无法用 {} 启动 SDK 辅助进程：{}",
                        python,
                        e.strerror,
                    )
                )
            self.helper_pid = self._helper.pid
        error = await self._helper.wait_until_loaded(self.spec.timeout_s / 2)
        if error is None:
            return unknown(Message("the SDK helper is still loading", "SDK 辅助进程仍在加载"))
        if error:
            return untestable(Message("cannot load the SDK: {}", "无法加载 SDK：{}", error))
        return await self.probe_worker(self._helper)

    @abstractmethod
    async def probe_worker(self, helper: KvHelper) -> CheckResult: ...

    async def test_key(self, helper: KvHelper, key: str, suffix: str = "") -> CheckResult:
        """Set and get a key through the SDK.

        `suffix`: see `RingMember`. Without it, the key is one of this node's worker if possible.
        """
        answer = await self.send_request(helper, {"call": "check", "key": key, "size": VALUE_BYTES, "suffix": suffix})
        if isinstance(answer, CheckResult):
            return answer
        return (
            fail(Message("KV: {}", "KV：{}", answer["error"]))
            if "error" in answer
            else ok(Message("KV: set and get of a key", "KV：读写测试成功"))
        )

    async def send_request(self, helper: KvHelper, request: dict[str, Any]) -> dict[str, Any] | CheckResult:
        """Return the helper's answer, or the result of the probe if the SDK could not make the call."""
        answer = await helper.send_request(request)
        if answer is None:
            return unknown(
                Message(
                    "no response from the SDK helper; see {}", "SDK 辅助进程无响应；请查看 {}", self.params["log"]
                ),
                no_verdict=1,
            )
        if answer.get("incompatible"):
            return untestable(
                Message(
                    "this version of the SDK does not accept yrnode's call: {}",
                    "此版本的 SDK 不接受 yrnode 的调用：{}",
                    answer["error"],
                )
            )
        return answer

    async def close(self) -> None:
        if self._starting is not None:
            self._starting.add_done_callback(
                lambda started: None if started.exception() else started.result().discard()
            )
            self._starting = None
        if self._helper is not None:
            helper = self._helper
            self._helper = None
            self.helper_pid = None
            await helper.close()


class WorkerKvCheck(SdkCheck):
    _working_key = ""

    async def probe(self, subject: CheckSubject) -> CheckResult:
        result = await super().probe(subject)
        # Without the SDK, only the ring shows that a start is complete, and it may still list the previous worker.
        if result.passes_gate and not subject.is_ready and not await is_listening(self.params["address"]):
            return unknown(Message("the worker does not listen yet; {}", "worker 尚未监听；{}", result.detail))
        return result

    async def probe_worker(self, helper: KvHelper) -> CheckResult:
        key = self._working_key or create_key()
        self._working_key = ""
        result = await self.test_key(helper, key)
        if result.status is CheckStatus.OK:
            self._working_key = key
        return result


async def is_listening(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


def create_key() -> str:
    return f"yrnode-probe-{secrets.token_hex(8)}"


class KvHelper:
    """A child process that runs `kv_helper.py`. OSError if it cannot be started.

    `usable` is False after a request without an answer: a late one would be taken for the answer to the next request.
    """

    def __init__(self, python: str, args: Sequence[object], env: Mapping[str, str], log: Path) -> None:
        log.parent.mkdir(parents=True, exist_ok=True)
        argv = build_isolated_command(python, HELPER, *map(str, args))
        pipe = subprocess.PIPE
        with open(log, "ab") as stderr:
            self._child = spawn_process(argv, bufsize=0, stdin=pipe, stdout=pipe, stderr=stderr, env=dict(env))
        self.pid = self._child.pid
        self._log = log
        self._stdin, self._stdout = cast("IO[bytes]", self._child.stdin), cast("IO[bytes]", self._child.stdout)
        self._transport: asyncio.BaseTransport | None = None
        self._greeting: asyncio.Task[dict[str, Any] | None] | None = None
        self._load_deadline = time.monotonic() + SDK_LOAD_TIMEOUT_S
        self.usable = False

    async def wait_until_loaded(self, timeout_s: float) -> str | None:
        """Wait for the SDK to load, before the first request.

        Return an empty string if the SDK is loaded, None while it loads, or why it cannot be loaded.
        """
        if self._greeting is None:
            self._reader = asyncio.StreamReader()
            # Not a part of the creation: if that were cancelled here, the child would not be known, and never closed.
            self._transport, _ = await asyncio.get_running_loop().connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(self._reader), self._stdout
            )
            self._greeting = asyncio.create_task(self._read_answer())
            self.usable = True
        await asyncio.wait({self._greeting}, timeout=timeout_s)
        if not self._greeting.done():
            self.usable = time.monotonic() < self._load_deadline
            return None
        greeting = self._greeting.result() or {}
        self.usable = bool(greeting.get("hello"))
        return (
            ""
            if self.usable
            else str(
                greeting.get("error", Message("the helper exited; see {}", "辅助进程已退出；请查看 {}", self._log))
            )
        )

    async def send_request(self, request: dict[str, Any]) -> dict[str, Any] | None:
        """Return the answer, or None if the helper has exited or printed something else."""
        self.usable = False
        try:
            # Much smaller than the pipe's buffer, so this does not block on a hung helper.
            self._stdin.write(json.dumps(request).encode() + b"\n")
        except OSError:
            return None
        answer = await self._read_answer()
        self.usable = answer is not None
        return answer

    async def _read_answer(self) -> dict[str, Any] | None:
        try:
            answer = json.loads(await self._reader.readline())
        except ValueError:
            return None
        return answer if isinstance(answer, dict) else None

    def discard(self) -> None:
        """End a helper that was never used, from any thread. It is reaped like an orphan."""
        self._child.kill()
        self._stdout.close()
        self._stdin.close()

    async def close(self) -> None:
        self._child.kill()
        if self._greeting is not None:
            self._greeting.cancel()
        (self._transport or self._stdout).close()
        self._stdin.close()
        await asyncio.to_thread(self._child.wait, 10)
