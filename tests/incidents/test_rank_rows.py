"""What every node shows when a rank or the router fails."""

from __future__ import annotations

import contextlib
import secrets
import signal
import time
from pathlib import Path

import pytest

from tests.incidents.lab import DECODE, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import NO_PROBES, Settings
from tests.support.rank_client import wait_for_first_rounds
from tests.support.revisions import edit_file
from yrnode.config.load import load_cluster
from yrnode.programs.vllm.lifecycle.devices import READ_PERIOD_S

SETTINGS = Settings(
    """checks:
  rank.progress: {period: 500ms, stall_timeout: 12s}
  rank.canary: {period: 4s, timeout: 4s}
  rank.cache: {period: 4s, timeout: 4s}
""",
    checks=NO_PROBES,
)
RANK, CULPRIT = "rank/decode/1", "rank/decode/1 on n2"
ROLES = (
    ("ascend_store: {}", "mooncake: {}, ascend_store: {}"),
    ("prefill: {", "prefill: {role: producer, peer: decode, "),
    ("decode: {", "decode: {role: consumer, peer: prefill, "),
)


@row("a rank exits")
def test_a_killed_rank(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"):
        lab["n2"].send_signal(RANK)
        lab.expect("not-serving", Incident("killed", CULPRIT, "decode"))
    lab.expect_recovery(*DECODE)


@row("a rank exits")
def test_an_exception_of_an_engine(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"), lab["n0"].send_request("[fake:crash]"):
        lab.expect("not-serving", Incident("exited", "rank/prefill/0 on n0", "prefill", text="the device has failed"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("a rank exits")
def test_a_dead_rank_under_a_pause_is_not_ready(lab: ObservedMachines) -> None:
    lab.run("n0", "pause")
    lab["n0"].send_signal("rank/prefill/0")
    lab.expect("not-serving", Problem("killed", "rank/prefill/0 on n0", action_needed=True))
    with lab.hold_starts("vllm"):
        lab.run_advice("n1", "yrnode resume")
        lab.expect("not-serving", Incident("killed", "rank/prefill/0 on n0", "prefill"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("a rank hangs (its processes are frozen)", has_timeout=True)
def test_a_frozen_rank(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"):
        lab["n2"].send_signal(RANK, signal.SIGSTOP, "EngineCor")
        lab.expect("not-serving", Incident("hung", CULPRIT, "decode"))
    lab.expect_recovery(*DECODE)


@row("a rank uses CPU, but generates nothing", has_timeout=True)
def test_a_busy_rank_without_progress(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"):
        lab["n0"].send_signal("rank/prefill/0", signal.SIGUSR2, "EngineCor")
        lab.expect("not-serving", Incident("hung", "rank/prefill/0 on n0", "prefill"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("one request never ends, as after a lost KV transfer", has_timeout=True)
def test_a_stuck_request(lab: ObservedMachines) -> None:
    with lab["n0"].send_request("[fake:stuck]"):
        lab.expect("serving", Problem("check-warning", "rank/prefill/0 on n0", text="stuck"))
    lab.expect_recovery()


@row("a rank loses its connection to the cache: only requests with cache hits hang", has_timeout=True)
def test_a_lost_connection_to_the_cache(lab: ObservedMachines) -> None:
    prompts = [" ".join(secrets.token_hex(3) for _ in range(200)) for _ in range(3)]
    for prompt in prompts:
        lab["n0"].complete(prompt)
        lab["n1"].complete(prompt)
    with lab.hold_starts("vllm"), contextlib.ExitStack() as requests:
        lab["n2"].send_signal(RANK, signal.SIGUSR2, "Worker")
        requests.enter_context(lab["n2"].send_request(prompts[0]))
        lab.expect("serving", Problem("check-warning", CULPRIT, text="stuck"))
        for prompt in prompts[1:]:
            requests.enter_context(lab["n2"].send_request(prompt))
        lab.expect("not-serving", Incident("hung", CULPRIT, "decode", text="cache"))
    lab.expect_recovery(*DECODE)


@row("the memory of an NPU is still in use")
def test_a_busy_device(lab: ObservedMachines) -> None:
    marker = lab["n1"].root / "bin/npu-smi.busy"
    marker.touch()
    time.sleep(READ_PERIOD_S)  # an earlier result of npu-smi is valid for so long
    lab["n2"].send_signal(RANK)
    lab.expect("not-serving", Incident("killed", CULPRIT, "decode", "device-busy on n1", text="pid 4711"))
    marker.unlink()
    lab.expect_recovery(*DECODE)


@row("the router exits or hangs")
@pytest.mark.parametrize(("number", "kind"), [(signal.SIGKILL, "killed"), (signal.SIGSTOP, "hung")])
def test_a_failed_router(lab: ObservedMachines, number: int, kind: str) -> None:
    with lab.hold_starts("python"):
        lab["n0"].send_signal("router", number)
        lab.expect("not-serving", Incident(kind, "router on n0", "router on n0"))
    lab.expect_recovery("n0 router")


@row("vLLM rejects its configuration")
def test_a_rejected_flag(lab: ObservedMachines) -> None:
    """After the tests that kill: the signal that ends an adopted process is not known."""
    # As after an upgrade of vLLM. After a rollout, the group would return to its previous revision.
    program = Path(load_cluster(lab["n2"].config).bin.vllm[0])
    program.write_text(
        program.read_text().replace("sys.argv[1:]", "[{'16': 'many'}.get(a, a) for a in sys.argv[1:]]")
    )
    lab.run("n1", "restart", "decode")
    lab.expect("not-serving", Incident("configuration", CULPRIT, "decode", action_needed=True, text="max-num-seqs"))
    edit_file(lab["n2"], "max-num-seqs: 16", "max-num-seqs: 8")
    lab.run_advice("n2", "yrnode")
    lab.expect_recovery(*DECODE)


@row(
    "a rank gives wrong answers",
    changes=(("shutdown-timeout: 1}", "shutdown-timeout: 1, fake-faults: .}"),),
    checks={},
)
def test_wrong_answers(lab: ObservedMachines) -> None:
    wait_for_first_rounds(lab["n0"], "rank/prefill/0")
    (lab["n0"].home / "rank-prefill-0/0.engine").write_text("garbage")
    lab.expect("not-serving", Problem("wrong-answers", "rank/prefill/0 on n0", action_needed=True, text="!!!"))
    lab.run_advice("n1", "yrnode restart")
    lab.expect_recovery("n0 rank/prefill/0")


@row("one request never ends, as after a lost KV transfer", has_timeout=True, changes=ROLES)
def test_a_lost_transfer(lab: ObservedMachines) -> None:
    with lab["n2"].send_request("[fake:stuck]"):
        lab.expect("serving", Problem("check-warning", CULPRIT, text="prefill"))
    lab.expect_recovery()
