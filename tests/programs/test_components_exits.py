"""The cause of each component's unexpected exit, from its exit code and its real output."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.programs.conftest import by_name
from tests.support.etcd import ETCD_34, ETCD_35, free_port
from tests.support.exits import explain_exit
from tests.support.waiting import scale
from yrnode.model.cause import Cause, Reason
from yrnode.model.limits import MAX_TEXT_LENGTH
from yrnode.process.exit import ProcessExit
from yrnode.programs import specs as node
from yrnode.programs.base.program import UnexpectedExit
from yrnode.programs.base.spec.host import Host

R = Reason

# etcd

INFO = '{"level":"info","ts":"2026-11-29T22:58:28.006Z","caller":"embed/etcd.go:369","msg":"closed etcd server"}'
WARN = (
    '{"level":"warn","msg":"failed to start etcd","error":"listen tcp 127.0.0.1:2379: bind: address already in use"}'
)
BIND = (
    '{"level":"fatal","ts":"2026-11-29T22:58:28.006Z","caller":"etcdmain/etcd.go:203","msg":"discovery failed",'
    '"error":"listen tcp 127.0.0.1:2379: bind: address already in use","stacktrace":"go.etcd.io/etcd/x\\n\\t/tmp"}'
)
ENV_35 = (
    '{"level":"fatal","ts":1795993106.8,"caller":"flags/flag.go:85","msg":"conflicting environment variable is '
    'shadowed by corresponding command-line flag","environment-variable":"ETCD_NAME","stacktrace":"x"}'
)
ENV_34 = (
    '2026-11-29 22:58:26.760179 C | pkg/flags: conflicting environment variable "ETCD_NAME" is shadowed by '
    "corresponding command-line flag (either unset environment variable or disable flag)"
)
CORRUPT = '{"level":"panic","msg":"failed to recover v3 backend from snapshot","error":"no database"}'


@pytest.mark.parametrize(
    ("lines", "ready", "reason", "detail"),
    [
        (
            [INFO, WARN, BIND],
            False,
            R.PORT_IN_USE,
            "discovery failed: listen tcp 127.0.0.1:2379: bind: address",
        ),
        ([INFO, BIND], True, R.EXITED, "discovery failed: listen tcp"),
        (
            [ENV_35],
            False,
            R.CONFIGURATION,
            "conflicting environment variable is shadowed by corresponding command-line flag: ETCD_NAME",
        ),
        ([ENV_34], False, R.CONFIGURATION, 'conflicting environment variable "ETCD_NAME"'),
        (
            ["flag provided but not defined: -nosuch", "Usage:", "", "  etcd [flags]"],
            False,
            R.CONFIGURATION,
            "flag provided but not defined: -nosuch",
        ),
        (
            ['{"level":"warn","msg":"failed to verify flags","error":"--election-timeout[1000ms] is too short"}'],
            False,
            R.CONFIGURATION,
            "failed to verify flags: --election-timeout[1000ms] is too short",
        ),
        (["fatal error: runtime: out of memory"], True, R.EXITED, "fatal error: runtime: out of memory"),
        ([INFO, WARN], True, R.EXITED, ""),
        (["[1, 2]", "7", "null", '"x"', '{"level": null}', "{"], False, R.START_FAILED, ""),
        ([], False, R.START_FAILED, ""),
    ],
)
def test_etcd_exits_with_its_last_error(lines: list[str], ready: bool, reason: Reason, detail: str) -> None:
    found = explain_exit("etcd", ProcessExit(code=1), ready, lines)
    assert (found.reason, found.component) == (reason, "etcd")
    assert "code 1" in found.message
    assert detail in found.detail
    assert bool(found.detail) is bool(detail)
    assert "stacktrace" not in found.detail
    assert len(found.detail) <= 300


@pytest.mark.parametrize("binary", [ETCD_35, ETCD_34], ids=["3.5", "3.4"])
@pytest.mark.parametrize("case", ["shadowed", "unknown", "taken"])
def test_a_real_etcd_that_cannot_start(demo_host: Host, tmp_path: Path, binary: Path, case: str) -> None:
    if not binary.exists():
        pytest.skip(f"no {binary}")
    client, peer = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    changed = {
        "data-dir": str(tmp_path / "data"),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": client if case == "taken" else peer,
    }
    kept = [arg for arg in by_name(demo_host)["etcd"].argv[1:] if arg[2:].partition("=")[0] not in changed]
    argv = [str(binary), *kept, *(f"--{name}={value}" for name, value in changed.items())]
    env = {"PATH": os.defpath}
    if case == "shadowed":
        env["ETCD_NAME"] = "x"
    if case == "unknown":
        argv.append("--no-such-flag=1")
    done = subprocess.run(argv, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=scale(20), check=False)
    found = explain_exit("etcd", ProcessExit(code=done.returncode), False, (done.stdout + done.stderr).splitlines())
    expected = {
        "shadowed": (R.CONFIGURATION, "conflicting environment variable"),
        "unknown": (R.CONFIGURATION, "flag provided but not defined: -no-such-flag"),
        "taken": (R.PORT_IN_USE, "address already in use"),
    }
    reason, part = expected[case]
    assert (found.reason, part in found.detail) == (reason, True), found


# the worker

DSCLI = "[INFO] Log directory configured at: /s/worker/datasystem/logs"
EXITED = "[ERROR] [  FAILED  ] Worker exited with code 1"
PID = "[INFO] Starting worker service with PID: 10846"
ABNORMAL = (
    "[ERROR] [  FAILED  ] Start worker service @ 127.0.0.1:21881 failed: Worker service exited abnormally with code 1"
)
LAST = "[ERROR] Start failed: The worker service exited abnormally"
GLOG = "2026-11-29T22:59:47.201491 | E | zmq_socket_ref.cpp:64 |   | 11393:11393 | 409ac400 |  |  "
IN_USE = "ZMQ bind to tcp://127.0.0.1:21881 unsuccessful: Address already in use"


@pytest.mark.parametrize(
    ("lines", "reason", "detail"),
    [
        (
            [
                DSCLI,
                PID,
                "[ERROR] [  FAILED  ] Worker exited with code 1",
                " output: ERROR: unknown command line flag 'foo_bar'",
                "",
                ABNORMAL,
                LAST,
            ],
            R.CONFIGURATION,
            "ERROR: unknown command line flag 'foo_bar'",
        ),
        (
            [DSCLI, PID, EXITED, " output: Error: illegal value 'abc' specified for int32 flag 'x' ", ABNORMAL, LAST],
            R.CONFIGURATION,
            "Error: illegal value 'abc' specified for int32 flag 'x'",
        ),
        (
            ["[ERROR] Start failed: Param enable_huge_tlb is missing a value"],
            R.CONFIGURATION,
            "[ERROR] Start failed: Param enable_huge_tlb is missing a value",
        ),
        (
            [
                DSCLI,
                "[ERROR] Start failed: Missing required: either etcd_address or metastore_address must be specified",
            ],
            R.WRONG_DATASYSTEM,
            "[ERROR] Start failed: Missing required: either etcd_address or metastore_address must be specified",
        ),
        (
            ["[ERROR] Start failed: [Errno 2] No such file or directory: 'numactl'"],
            R.CONFIGURATION,
            "[ERROR] Start failed: [Errno 2] No such file or directory: 'numactl'",
        ),
        (
            [GLOG + "node_dead_timeout_s must be greater than node_timeout_s", LAST],
            R.CONFIGURATION,
            "node_dead_timeout_s must be greater than node_timeout_s",
        ),
        (
            [
                *(DSCLI, PID, EXITED, f" output: {GLOG}{IN_USE}", "Line of code : 64"),
                *(f"{GLOG}code: [Runtime error], msg: [{IN_USE}", ABNORMAL, LAST),
            ],
            R.PORT_IN_USE,
            IN_USE,
        ),
        (
            [GLOG + "Open /proc/x failed: No such file or directory", LAST],
            R.START_FAILED,
            "Open /proc/x failed: No such file or directory",
        ),
        (
            [DSCLI, PID, "[ERROR] [  FAILED  ] Worker service is not ready within 90 seconds", ABNORMAL, LAST],
            R.START_FAILED,
            "[ERROR] [  FAILED  ] Worker service is not ready within 90 seconds",
        ),
        (["something else"], R.START_FAILED, "something else"),
        (["--- yrnode: worker instance x generation 1", ""], R.START_FAILED, ""),
        ([], R.START_FAILED, ""),
    ],
)
def test_a_worker_that_did_not_start(tmp_path: Path, lines: list[str], reason: Reason, detail: str) -> None:
    found = explain_exit("worker", ProcessExit(code=1), False, lines, None, working_dir=tmp_path)
    assert (found.reason, found.detail, found.component) == (reason, detail, "worker")


def test_a_real_dscli_with_an_unknown_flag(tmp_path: Path, demo_host: Host) -> None:
    dscli = by_name(demo_host)["worker"].argv[0]
    if not Path(dscli).is_absolute():
        pytest.skip("no dscli")
    meeting_place = "--coordinator_address" if by_name(demo_host)["worker"].uses_coordinator else "--etcd_address"
    where = ["--worker_address", f"127.0.0.1:{free_port()}", meeting_place, f"127.0.0.1:{free_port()}"]
    # The default lies below tmp_path, which can be longer than the worker accepts. It ends before it opens a socket.
    sockets = ["--unix_domain_socket_dir", "/tmp"]
    argv = [dscli, "start", "-t", "30", "-d", str(tmp_path), "-w", *where, *sockets, "--foo_bar", "1"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=scale(60), check=False)
    found = explain_exit(
        "worker",
        ProcessExit(code=done.returncode),
        False,
        (done.stdout + done.stderr).splitlines(),
        None,
        working_dir=tmp_path,
    )
    assert found.reason is R.CONFIGURATION
    assert found.detail == "ERROR: unknown command line flag 'foo_bar'"


KILLED = "local node failed time 31200.6 has been reached 10000, need kill local worker"
HEAD = "2026-11-30T01:07:34.012350 | E | etcd_store.cpp:631 |   | {pid}:2655 |  |  |  "


@pytest.fixture
def logs(tmp_path: Path) -> Path:
    (tmp_path / "datasystem/logs").mkdir(parents=True)
    return tmp_path / "datasystem/logs"


def test_a_worker_that_ended_itself(tmp_path: Path, logs: Path) -> None:
    log = logs / "datasystem_worker.INFO.log"
    older = logs / "older.INFO.log"
    older.write_text(HEAD.format(pid=2601) + "ready for passive scaling down\n")
    os.utime(older, (1, 1))
    log.write_text("x\n" * 50000 + HEAD.format(pid=2601) + f"{KILLED}\nlast message\n")
    found = explain_exit("worker", ProcessExit(signal=9), True, [], 2601, working_dir=tmp_path)
    assert "it exited after" in found.message
    assert found.detail.endswith(KILLED)
    unexplained = Cause(R.KILLED, "was killed by SIGKILL", "", "worker", signal=9)
    # All instances write to one file: the last messages of an earlier one do not count.
    for pid in (260, 26011, None):
        assert explain_exit("worker", ProcessExit(signal=9), True, [], pid, working_dir=tmp_path) == unexplained
    log.write_text("another message\n")
    assert explain_exit("worker", ProcessExit(signal=9), True, [], 2601, working_dir=tmp_path) == unexplained
    log.unlink()
    older.unlink()
    assert explain_exit("worker", ProcessExit(signal=9), True, [], 2601, working_dir=tmp_path / "none") == unexplained


def test_a_worker_that_had_stalled_before_it_was_killed(tmp_path: Path, logs: Path) -> None:
    message = "Worker was hanged about 10724.51 ms"
    (logs / "datasystem_worker.INFO.log").write_text(HEAD.format(pid=2601) + f"{message}\n")
    found = explain_exit("worker", ProcessExit(signal=9), True, [], 2601, working_dir=tmp_path)
    assert found.detail.endswith(message)
    assert explain_exit("worker", ProcessExit(signal=9), True, [], 2602, working_dir=tmp_path).detail == ""
    assert explain_exit("worker", ProcessExit(code=0), True, [], 2601, working_dir=tmp_path).detail == ""


# ranks

ARGPARSE = "vllm: error: unrecognized arguments: --no-such-flag"
SERVE_ARGPARSE = "vllm serve: error: argument --port: invalid int value: 'x'"
CORE = "(EngineCore pid=812) ERROR 11-29 10:00:00 [core.py:842] ValueError: No available memory for the cache blocks."
API = "(APIServer pid=801) RuntimeError: Engine core initialization failed. See root cause above."
DEAD = "(APIServer pid=801) ERROR 11-29 10:00:00 [async_llm.py:1] EngineDeadError: EngineCore encountered an issue."
ULIMIT = "(APIServer pid=801) WARNING 11-29 10:00:00 [system_utils.py:255] ulimit: errors like `OSError: [Errno 24]`."
SURVIVED = "(APIServer pid=801) ERROR 11-29 10:00:00 [mxfp4.py:56] Failed to import a kernel. Error: no module"
STARTED = "(APIServer pid=801) INFO:     Application startup complete."
UNCAUGHT = "(APIServer pid=801) ValueError: a setting is wrong"
HEADLINE = "(EngineCore pid=812) ERROR 11-29 10:00:00 [core.py:842] EngineCore encountered a fatal error."
IN_USE_ERROR = "OSError: [Errno 98] Address already in use"
BYE = "(APIServer pid=801) INFO:     Application shutdown complete."


@pytest.mark.parametrize(
    ("process_exit", "ready", "lines", "reason", "detail"),
    [
        (ProcessExit(code=2), False, ["usage: vllm serve [-h]", ARGPARSE], R.CONFIGURATION, ARGPARSE),
        (ProcessExit(code=2), False, [SERVE_ARGPARSE], R.CONFIGURATION, SERVE_ARGPARSE),
        # The root cause comes before the last error of the API server.
        (ProcessExit(code=1), False, ["INFO x", CORE, API, "nanobind leaked"], R.START_FAILED, CORE),
        (
            ProcessExit(code=1),
            False,
            ["Traceback (most recent call last):", IN_USE_ERROR, "[1] nanobind: leaked"],
            R.PORT_IN_USE,
            IN_USE_ERROR,
        ),
        (ProcessExit(code=0), False, [BYE], R.START_FAILED, BYE),
        # Once it was ready, every exit is a failure, also with code 0 or 2.
        (ProcessExit(code=0), True, [DEAD, BYE], R.EXITED, DEAD),
        (ProcessExit(code=2), True, [DEAD], R.EXITED, DEAD),
        # The last message of a killed process does not explain its end.
        (ProcessExit(signal=signal.SIGKILL), True, [BYE], R.KILLED, ""),
        # vLLM logs this warning at every start if the limit of open files is low.
        (ProcessExit(signal=signal.SIGKILL), True, [ULIMIT, BYE], R.KILLED, ""),
        (ProcessExit(signal=signal.SIGTERM), False, ["INFO x"], R.START_FAILED, ""),
        # An error that the server has survived is not the cause.
        (ProcessExit(signal=signal.SIGKILL), True, [STARTED, SURVIVED], R.KILLED, ""),
        (ProcessExit(signal=signal.SIGKILL), True, [SURVIVED, HEADLINE, CORE], R.KILLED, CORE),
        (ProcessExit(signal=signal.SIGSEGV), True, [SURVIVED, STARTED], R.EXITED, ""),
        (ProcessExit(code=0), True, [SURVIVED, STARTED, BYE], R.EXITED, BYE),
        (ProcessExit(code=1), False, [SURVIVED, UNCAUGHT], R.START_FAILED, UNCAUGHT),
        # A crash is no kill.
        (ProcessExit(signal=signal.SIGSEGV), True, [], R.EXITED, ""),
        # It ended while no daemon was running.
        (ProcessExit(), True, ["INFO: GET /load 200"], R.EXITED, ""),
    ],
)
def test_a_rank_exits_with_its_root_cause(
    process_exit: ProcessExit, ready: bool, lines: list[str], reason: Reason, detail: str
) -> None:
    found = explain_exit("rank/serve/0", process_exit, ready, lines)
    assert (found.reason, found.component, bool(found.detail)) == (reason, "rank/serve/0", bool(detail))
    # An exception is shown without the prefix of its line.
    assert found.detail in (detail, re.sub(r"^\(.*?\) (ERROR.*?\] )?", "", detail))


def write_record(process: str, place: str, *lines: str) -> list[str]:
    return [f"({process} pid={len(process)}) ERROR 11-29 10:00:00 [{place}] {line}" for line in lines]


TRACE = ("Traceback (most recent call last):", '  File "/vllm/x.py", line 1, in f', "    raise ValueError(text)")
ROOT = "torch.OutOfMemoryError: vllm kernel error: no memory"
INPUT = write_record("EngineCore", "dump_input.py:72", "Dumping input data", "KeyError: in a prompt")
FATAL = ("EngineCore", "core.py:9", "EngineCore encountered a fatal error.", *TRACE)


@pytest.mark.parametrize(
    "lines",
    [
        [*INPUT, *write_record(*FATAL, ROOT), DEAD],
        [*write_record("APIServer", "serving.py:3", "ValueError: an old vllm error: x"), *write_record(*FATAL, ROOT)],
        write_record(*FATAL, "TimeoutError", "The above exception was the direct cause", *TRACE, ROOT, "more text"),
        [
            *write_record("Worker_TP1", "executor.py:5", "WorkerProc hit an exception.", *TRACE, ROOT),
            *INPUT,
            *write_record(*FATAL, "RuntimeError: Worker failed"),
        ],
        [*INPUT, *write_record("EngineCore", "core.py:9", *TRACE, ROOT), DEAD],
    ],
    ids=["input first", "earlier error", "chain", "worker", "no headline"],
)
def test_the_cause_of_a_failed_engine_is_its_exception(lines: list[str]) -> None:
    assert explain_exit("rank/serve/0", ProcessExit(code=0), True, lines).detail.endswith(ROOT)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        ("ValueError: Free memory on device cuda:0 (2/64 GiB) on startup is less than desired", R.DEVICE_BUSY),
        (
            "AssertionError: Error in memory profiling. Initial free memory 31 GiB, current free memory 50 GiB.",
            R.DEVICE_BUSY,
        ),
        ("OSError: [Errno 12] Cannot allocate memory", R.INSUFFICIENT_MEMORY),
        ("RuntimeError: can't start new thread", R.TASK_LIMIT),
        ("BlockingIOError: [Errno 11] Resource temporarily unavailable", R.TASK_LIMIT),
        ("OSError: [Errno 28] No space left on device", R.DISK_FULL),
        ("ConnectionRefusedError: [Errno 111] Connection refused", R.START_FAILED),
        ("torch.OutOfMemoryError: NPU out of memory", R.START_FAILED),
    ],
)
def test_a_start_that_fails_because_of_the_host_has_its_own_reason(error: str, reason: Reason) -> None:
    assert explain_exit("rank/serve/0", ProcessExit(code=1), False, [error]).reason is reason


def test_the_detail_is_bounded() -> None:
    detail = explain_exit("rank/serve/0", ProcessExit(code=1), False, ["Error " * 1000]).detail
    assert detail.endswith("Error …")
    assert len(detail) <= MAX_TEXT_LENGTH


# the router, and all kinds


def test_a_router_exits_with_its_last_message() -> None:
    lines = ["--- yrnode: router instance x generation 1", "starting", "boom", ""]
    assert explain_exit("router", ProcessExit(code=1), True, lines) == Cause(
        R.EXITED, "exited with code 1", "boom", "router", exit_code=1
    )
    assert explain_exit("router", ProcessExit(signal=9), False, []) == Cause(
        R.START_FAILED, "did not start: killed by SIGKILL", "", "router", signal=9
    )


def test_the_kind_of_a_component_selects_how_its_exit_is_explained(demo_host: Host) -> None:
    specs = by_name(demo_host)
    causes = {
        name: node.explain_exit(UnexpectedExit(spec, ProcessExit(code=2), False, [ARGPARSE]))
        for name, spec in specs.items()
    }
    assert {name: cause.component for name, cause in causes.items()} == {name: name for name in specs}
    assert causes["rank/serve/0"].reason is R.CONFIGURATION
    assert causes["etcd"].reason is causes["worker"].reason is R.START_FAILED


@pytest.mark.parametrize(
    ("status", "line", "is_quoted"),
    [
        (ProcessExit(), "request a of client b refused: 401 invalid_api_key", False),
        (ProcessExit(), "OSError: too many open files", True),
        (ProcessExit(code=1), "cannot listen", True),
    ],
)
def test_a_relay_that_may_have_been_killed_is_explained_only_by_an_exception(
    status: ProcessExit, line: str, is_quoted: bool
) -> None:
    assert explain_exit("router", status, True, [line], is_relay=True).detail == (line if is_quoted else "")
