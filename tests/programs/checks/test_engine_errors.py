"""The first error of a failure is found in the mixed output of a rank's processes."""

from __future__ import annotations

import random
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from yrnode.injected.middleware.handoff_terms import OTHER_PROMPT, OTHER_WEIGHTS, REFUSAL
from yrnode.model.known_errors import KNOWN_ERRORS, name_error
from yrnode.process.exit import ProcessExit
from yrnode.process.instance_output import BLOCK_BYTES, format_header, read_blocks_backwards
from yrnode.programs.vllm.logs import engine_errors
from yrnode.programs.vllm.logs.engine_errors import (
    find_fatal_exception,
    find_last_exception,
    find_lasting_error,
    find_root_cause,
    read_failure_output,
)

API, CORE = "(APIServer pid=10) ", "(EngineCore_DP0 pid=11) "
FIRST, SECOND = "(Worker_TP0 pid=20) ", "(Worker_TP1 pid=21) "
FRAMES = ("Traceback (most recent call last):", '  File "/x/runner.py", line 5, in step', "    raise KeyError(name)")
OWN, GLOO = "IndexError: no such block", "RuntimeError: [gloo/pair.cc:1] Connection closed by peer [192.0.2.1]:9"
DEVICE = "RuntimeError: copy:build/depend.ts:7 NPU function error: aclrtMemcpy, error code is {}"
SHORT = "RuntimeError: NPU function error: aclrtMemcpy, error code is {}"
STAMP = "[ERROR] 2031-01-01-10:00:00 (PID:20, Device:5, RankID:-1) ERR00100 PTA call acl api failed"
NO_MEMORY = "EL0004: [PID: 20] 2031-01-01-10:00:00.1.2 No memory is left."
INNER = (
    "RuntimeError: The Inner error is reported as above. The process exits for this inner error, and the current "
    "working operator name is aclnnAdd."
)
LAST_WORDS = f"{API}[ERROR] 2031-01-01-10:00:00 (PID:10, Device:-1, RankID:-1) ERR99999 UNKNOWN applicaiton exception"


def log(process: str, *lines: str, level: str = "ERROR", place: str = "x.py:1", at: str = "10:00:00") -> list[str]:
    return [f"{process}{level} 01-01 {at} [{place}] {line}" for line in lines]


def step(process: str, *lines: str, at: str = "10:00:00") -> list[str]:
    return log(process, "WorkerProc hit an exception.", *FRAMES, *lines, place="executor.py:9", at=at)


def engine(*lines: str, at: str = "10:00:00") -> list[str]:
    return log(CORE, "EngineCore encountered a fatal error.", *FRAMES, *lines, place="core.py:9", at=at)


def uncaught(process: str, *lines: str) -> list[str]:
    return [process + line for line in (*FRAMES, *lines)]


def report(rate: float, number: int = 0) -> list[str]:
    text = f"Engine {number:03}: Avg prompt throughput: 0.0 tokens/s, Avg generation throughput: {rate} tokens/s"
    return log(API, text, level="INFO")


def mix(*outputs: list[str]) -> list[str]:
    return [line for lines in zip(*outputs, strict=True) for line in lines]


DEAD = log(API, "A request failed.", *FRAMES, "vllm.EngineDeadError: see above", place="serving.py:3")
DIED_TEXT = "Worker proc VllmWorker-1 died unexpectedly, shutting down executor."
DIED, CANCELLED = log(CORE, DIED_TEXT, place="executor.py:2"), engine("RuntimeError: cancelled")
ENDING = log(FIRST, "Parent process exited, terminating worker", level="INFO")
TRANSFER = log(FIRST, "A transfer failed.", *FRAMES, "RuntimeError: no blocks were read", place="connector.py:4")
NO_START = [*uncaught(API, "RuntimeError: Engine core initialization failed. See root cause above."), LAST_WORDS]
ABORT = ["terminate called after throwing an instance of 'c10::Error'", "  what():  a queue is closed"]
NATIVE = "[rank0]:[E101 10:00:00.1 depend.ts:1] "
TIMEOUT = f"{NATIVE}HCCL watchdog thread terminated with exception: collective operation timeout"
CHAINED = ("", "The above exception was the direct cause of the following exception:", "", *FRAMES)
OUTPUT_THREAD = "Exception in thread WorkerAsyncOutputCopy:"

FATAL = {
    "a worker before its engine": ([*step(FIRST, OWN), *engine("RuntimeError: Worker failed"), *DEAD], OWN),
    "a worker that stays alive": ([*step(FIRST, OWN), *report(3.0), *report(0.0), *report(0.0)], OWN),
    "mixed workers": (mix(step(FIRST, OWN), step(SECOND, "KeyError: 1")), OWN),
    "mixed workers without a prefix": (mix(step("", OWN), step("", "KeyError: 1")), OWN),
    "lines that are joined": (["".join(step(FIRST, OWN))], OWN),
    "colours and two prefixes": (step(f"\x1b[1;36m{CORE.strip()}\x1b[0;0m {FIRST}", OWN), OWN),
    "another log format": ([f"{FIRST}[E] WorkerProc hit an exception.", *uncaught(FIRST, OWN)], OWN),
    "an exception with another name": (engine("torch.exc.Unsupported: a graph"), "torch.exc.Unsupported: a graph"),
    "no message": (engine("AssertionError"), "AssertionError; raised in step (runner.py:5)"),
    "only a key": (engine("KeyError: 'w1'"), "KeyError: 'w1'; raised in step (runner.py:5)"),
    "a message below a heading": (engine("a.CompileError:", "pass one:", "no kernel"), "a.CompileError: no kernel"),
    "the errors of a compiler": (
        engine("a.CompileError:", "compiling", "k.mlir:1: error: Failed to run a pass", "k.mlir:2: error: no room"),
        "a.CompileError: no room",
    ),
    "a message below": (engine("a.CompileError:", "-------", "no kernel"), "a.CompileError: no kernel"),
    "a chain": (engine("OSError: a", *CHAINED, "ValueError: b"), "ValueError: b; after OSError: a"),
    "a chain with a known root": (
        engine("ImportError: a", *CHAINED, "OSError: b"),
        "ImportError: a; then OSError: b",
    ),
    "a reason below": (
        step(FIRST, DEVICE.format(507013), STAMP, "[Error]: A copy failed.", NO_MEMORY),
        f"{SHORT.format(507013)}; EL0004: No memory is left. (device 5)",
    ),
    "a reason below, without a prefix": (
        [*step(FIRST, DEVICE.format(507013)), STAMP, NO_MEMORY],
        f"{SHORT.format(507013)}; EL0004: No memory is left.",
    ),
    "a reason above": (
        [f"{NATIVE}NPU function error: x, error code is 207001", NO_MEMORY, *step(FIRST, INNER)],
        "RuntimeError: inner error in operator aclnnAdd; error code is 207001; EL0004: No memory is left.",
    ),
    "the known one of several reasons": (
        step(
            FIRST,
            DEVICE.format(507011),
            "EE9999: Inner Error!",
            "  a task failed[FUNC:A]",
            "  notify wait timeout[FUNC:B]",
        ),
        f"{SHORT.format(507011)}; notify wait timeout",
    ),
    "the reason of another worker": (
        mix(step(FIRST, OWN, "a note"), step(SECOND, DEVICE.format(507013), NO_MEMORY)),
        OWN,
    ),
    "an abort": (
        [*ABORT, *DIED, *CANCELLED],
        "terminate called after throwing an instance of 'c10::Error' a queue is closed",
    ),
    "a segmentation fault": (
        ["Fatal Python error: Segmentation fault", *DIED, *CANCELLED, *DEAD],
        "Fatal Python error: Segmentation fault",
    ),
    "a silent death": ([*TRANSFER, *DIED, *CANCELLED, *DEAD], DIED_TEXT),
    "a death that is logged first": ([*DIED, *step(SECOND, OWN), *CANCELLED], OWN),
    "a crash while it ends": ([*engine(OWN), *ABORT, *DIED], OWN),
    "a lost peer": ([*step(FIRST, GLOO), *engine("KeyError: 1"), *DIED], GLOO),
    "a lost peer ends a worker": ([TIMEOUT, *ABORT, *DIED], TIMEOUT.partition("] ")[2]),
    "the lost peer is another worker": ([*step(FIRST, GLOO), *step(SECOND, OWN), *engine(GLOO)], OWN),
    "the lost peer is a dead worker": ([*step(FIRST, GLOO), *DIED, *engine(GLOO)], DIED_TEXT),
    "a peer that is lost while it ends": ([*ENDING, *step(SECOND, GLOO), *DEAD], ""),
    "an exception before a timeout": (
        [*step(FIRST, OWN), *engine("TimeoutError: RPC call to a timed out.", at="11:00:00")],
        OWN,
    ),
    "survived, since it has worked": ([*step(FIRST, "KeyError: 1"), *report(3.0), *report(0.1), *engine(OWN)], OWN),
    "one report of each engine": ([*step(FIRST, OWN), *report(3.0), *report(3.0, 1)], OWN),
    "survived for long": ([*step(FIRST, "KeyError: 1"), *engine(OWN, at="10:05:00")], OWN),
    "survived in the start": ([*ABORT, f"{API}INFO:     Application startup complete.", *DEAD], ""),
    "a failed transfer": ([*TRANSFER, *engine(OWN)], OWN),
    "a printed traceback": (uncaught(FIRST, OWN), ""),
    "a thread": ([f"{FIRST}Exception in thread Thread-1:", *uncaught(FIRST, OWN), *DEAD], ""),
    "the output thread": ([f"{FIRST}{OUTPUT_THREAD}", *uncaught(FIRST, OWN)], OWN),
    "the output thread and its process": (
        [f"{FIRST}{OUTPUT_THREAD}", *uncaught(FIRST, OWN), *DIED, *CANCELLED, *DEAD],
        OWN,
    ),
    "the output thread of a worker that has lost its peer": (
        [f"{FIRST}{OUTPUT_THREAD}", *uncaught(FIRST, GLOO), *step(SECOND, OWN)],
        OWN,
    ),
    "a thread that a client names": ([f"{API}{OUTPUT_THREAD}", *uncaught(API, OWN)], ""),
    "a thread that a record quotes": (log(CORE, OUTPUT_THREAD, *FRAMES, OWN), ""),
    "a warning": (log(FIRST, "WorkerProc hit an exception.", *FRAMES, OWN, level="WARNING"), ""),
    "a prompt": (log(CORE, "WorkerProc hit an exception.", OWN, place="dump_input.py:1"), ""),
}


@pytest.mark.parametrize(("output", "expected"), FATAL.values(), ids=FATAL)
def test_the_fatal_exception(output: list[str], expected: str) -> None:
    assert find_fatal_exception(output) == expected


WORK = log(API, "Loading the model", level="INFO")
REJECTED = (
    "pydantic.ValidationError: 1 validation error for Config",
    "  Value error, too long [type=a, input_value=b]",
)
EXITS = {
    "the API server": ([*uncaught(API, OWN), LAST_WORDS, "corrupted size vs. prev_size"], OWN),
    "a validation": (uncaught(API, *REJECTED), f"{REJECTED[0]} Value error, too long"),
    "after a survived traceback": ([*uncaught(API, "ImportError: a"), *WORK, *uncaught(API, OWN)], OWN),
    "a worker that could not be imported": ([*uncaught("", OWN), *WORK, *NO_START], OWN),
    "an engine that was killed": ([*TRANSFER, *NO_START], NO_START[-2].removeprefix(API)),
    "helpers that end too": ([*engine(OWN), "Process ForkServerProcess-1:", *uncaught("", "OSError: a")], OWN),
    "the loader": (
        ["vllm: error while loading shared libraries: a.so"],
        "vllm: error while loading shared libraries: a.so",
    ),
    "no exception": (["the license is missing", LAST_WORDS], "the license is missing"),
}


@pytest.mark.parametrize(("output", "expected"), EXITS.values(), ids=EXITS)
def test_the_cause_of_an_exit(output: list[str], expected: str) -> None:
    assert find_root_cause(output, ProcessExit(code=1)) == expected


def test_a_rank_that_answers_with_errors_has_its_last_exception() -> None:
    request = ["ERROR:    Exception in ASGI application", *uncaught("", OWN)]
    assert find_last_exception([*TRANSFER, *request, *DEAD]) == OWN
    assert find_last_exception([*request, *report(1.0), *report(1.0)]) == ""


UNEQUAL = f"{REFUSAL}: {OTHER_WEIGHTS}"


@pytest.fixture
def at_ten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_errors, "time", SimpleNamespace(strftime=lambda _: "01 10:00:00"))


def refuse(text: str = UNEQUAL, at: str = "09:59:30") -> list[str]:
    return [*log(CORE, text, place="handoff_terms.py:1", at=at), *log(API, "A request failed", at=at)]


@pytest.mark.usefixtures("at_ten")
def test_unequal_weights_explain_a_failure_unless_they_are_old_or_the_rank_has_crashed() -> None:
    assert name_error(UNEQUAL) == "unequal-weights"
    assert find_lasting_error([*TRANSFER, *refuse(), *report(0.0), *report(0.0)]) == UNEQUAL
    assert find_last_exception([*TRANSFER, *refuse()]) == UNEQUAL
    assert find_fatal_exception(refuse()) == ""
    assert find_lasting_error([*refuse(), *step(FIRST, OWN)]) == OWN
    assert find_lasting_error([*refuse(), *report(1.0), *report(1.0)]) == ""
    assert find_lasting_error(refuse(at="09:58:30")) == ""
    assert find_lasting_error([*TRANSFER, *refuse(f"{REFUSAL}: {OTHER_PROMPT}")]) == ""


@pytest.mark.usefixtures("at_ten")
def test_the_text_of_a_client_is_no_refusal_of_weights() -> None:
    quote = f"ValueError: an invalid value: {UNEQUAL}"
    assert name_error(quote) == "other"
    assert find_lasting_error(log(API, "A request failed.", *FRAMES, quote)) == ""
    assert find_lasting_error(log(API, "An invalid value:", UNEQUAL)) == ""


def test_damaged_output_raises_nothing() -> None:
    rng, lines = random.Random(1), [line for output, _ in (*FATAL.values(), *EXITS.values()) for line in output]
    for _ in range(500):
        output = [line[rng.choice((0, 0, 0, 20)) : rng.choice((None, None, 70))] for line in rng.sample(lines, 30)]
        assert "\n" not in find_root_cause(output, ProcessExit(code=1)) + find_last_exception(output)


def write_log(path: Path, *outputs: list[str], header: str = "") -> None:
    text = "".join(f"{line}\n" for output in outputs for line in output)
    path.write_bytes((format_header("rank", header, 1) if header else b"") + text.encode())


def repeat(lines: list[str], size: int) -> list[str]:
    return lines * (size // len("\n".join(lines)))


@pytest.fixture
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_errors, "MAX_SEARCH_S", 600.0)


@pytest.mark.usefixtures("unhurried")
@pytest.mark.parametrize("later", [DEAD, step(SECOND, GLOO)], ids=["requests", "workers"])
def test_the_error_is_found_behind_megabytes_and_a_rotation(tmp_path: Path, later: list[str]) -> None:
    write_log(tmp_path / "log.2", engine("KeyError: of an earlier instance"), header="old")
    write_log(tmp_path / "log.1", repeat(TRANSFER, 10**6), step(FIRST, OWN), repeat(later, 4 * 10**6), header="new")
    write_log(tmp_path / "log", repeat(later, 4 * 10**6), ["the end"])
    output = read_failure_output(tmp_path / "log", "new")
    assert (find_fatal_exception(output), output[-1]) == (OWN, "the end")
    assert len("".join(output)) <= (engine_errors.MAX_KEPT_BLOCKS + 1) * BLOCK_BYTES


@pytest.mark.usefixtures("unhurried")
def test_the_search_ends_where_the_rank_last_worked(tmp_path: Path) -> None:
    filler = repeat(TRANSFER, 2 * 10**6)
    write_log(tmp_path / "log", step(FIRST, "KeyError: 1"), filler, report(1.0) * 2, filler, engine(OWN), filler)
    assert find_fatal_exception(read_failure_output(tmp_path / "log", "a")) == OWN


@pytest.mark.parametrize("size", [0, 100, BLOCK_BYTES - 20, BLOCK_BYTES, 3 * BLOCK_BYTES])
def test_the_blocks_are_the_whole_output_of_one_instance(tmp_path: Path, size: int) -> None:
    text = "".join(f"{number:9}\n" for number in range(size // 10))
    (tmp_path / "log").write_bytes(b"earlier\n" + format_header("rank", "a", 1) + text.encode())
    assert "".join(reversed(list(read_blocks_backwards(tmp_path / "log", "a")))) == text
    assert read_failure_output(tmp_path / "missing", "a") == []


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (f"{SHORT.format(507013)}; EL0004: No memory is left.", "npu-memory"),
        (f"{SHORT.format(507011)}; notify wait timeout", "hccl-timeout"),
        ("RuntimeError: a tensor has 507011 elements", "other"),
        ("TypeError: HeteroClient.__init__() got an unexpected keyword argument 'req_timeout_ms'", "cache-client"),
        ("RuntimeError: code: [RPC unavailable], msg: [[RPC_RECV_TIMEOUT] Rpc service", "cache-connection"),
        (
            "RuntimeError: the client of datasystem 0.10.1 cannot connect to its worker: Connection reset by peer",
            "cache-connection",
        ),
        ("torch.distributed.DistNetworkError: cannot listen: EADDRINUSE", "port-in-use"),
        ("RuntimeError: [gloo/device.cc:1] Unable to find address for: eth9", "network-interface"),
        (GLOO, "lost-peer"),
        (DIED_TEXT, "process-died"),
        ("RuntimeError: Layerwise transfer failed; refusing incomplete KV/state", "cache-copy"),
        ("RuntimeError: KVCacheStoreLayerRecvingThread failed during asynchronous transfer", "cache-copy"),
        ("RuntimeError: MemCache copy failed: result=-1", "cache-copy"),
        ("vllm.EngineDeadError: see above", ""),
        ("exited: VLLM::EngineCore (pid 11)", ""),
    ],
)
def test_the_name_of_an_error(text: str, name: str) -> None:
    assert name_error(text) == name


def test_each_code_names_its_row_in_both_languages() -> None:
    for error in KNOWN_ERRORS.values():
        assert {name_error(SHORT.format(code)) for code in error.codes.split()} <= {error.name}
        assert not (error.is_victim and error.prevents_start)
        for english, chinese in (error.meaning, error.cure):
            assert english.isascii()
            assert not chinese.isascii()
            assert not re.search("[,;:()]", chinese)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("EI0007: Failed to allocate resource[stream]", "npu-streams"),
        ("EI0007: Failed to allocate resource[qp]", "hccl-memory"),
        ("EI0007: Failed to allocate resource[notify]", "hccl-resources"),
        ("EI0009: no transport", "hccl-connect"),
        ("EI0009: no transport. The network port is down.", "npu-port-down"),
        ("MLIRCompilationError: ub overflow", "kernel-buffer"),
    ],
)
def test_the_reason_counts_more_than_its_code(text: str, name: str) -> None:
    assert name_error(text, is_start=True) == name
