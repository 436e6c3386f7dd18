"""What every node shows when a rank or the router fails."""

from __future__ import annotations

import contextlib
import re
import secrets
import signal
import time
from pathlib import Path

import pytest

from tests.incidents.lab import ALL_DECODE, DECODE, ONE_MACHINE, Incident, ObservedMachines, Problem, row
from tests.incidents.machines import RANK_PORT, Settings
from tests.support.cluster_file import NO_PROBES
from tests.support.prometheus import Prometheus
from tests.support.rank_client import check, wait_for_first_rounds
from tests.support.revisions import change_file
from tests.support.waiting import scale, scale_timeout
from yrnode.config.load import load_cluster
from yrnode.programs.vllm.lifecycle.group_members import READ_PERIOD_S

STALL_LIMIT_S, TEST_TIMEOUT_S = 12, 4
SETTINGS = Settings(
    {
        ("checks", "rank.progress"): {"period": "500ms", "stall_timeout": scale_timeout(STALL_LIMIT_S)},
        ("checks", "rank.canary"): {"period": "4s", "timeout": scale_timeout(TEST_TIMEOUT_S)},
        ("checks", "rank.cache"): {"period": "4s", "timeout": scale_timeout(TEST_TIMEOUT_S)},
    },
    checks=NO_PROBES,
)
RANK, CULPRIT = "rank/decode/1", "rank/decode/1 on n2"
ROLES = {
    f"groups.{group}.{key}": value
    for group, role, peer in (("prefill", "producer", "decode"), ("decode", "consumer", "prefill"))
    for key, value in {"role": role, "peer": peer, "kv_connector.mooncake": {}}.items()
}


@row("a rank exits")
def test_a_killed_rank(lab: ObservedMachines) -> None:
    generation = lab.get_running_generation("decode")
    with lab.hold_starts("vllm"):
        lab["n2"].send_signal(RANK)
        lab.expect("not-serving", Incident("killed", CULPRIT, "decode"))
    lab.expect_recovery(*DECODE)
    assert lab.get_running_generation("decode") == generation + 1
    assert lab.list_restarts("decode").count(generation + 1) == 1
    for name in ("n1", "n2"):
        assert all(part in lab[name].get_restart_cause("decode") for part in (RANK, "SIGKILL"))


@row("a rank exits")
def test_an_exception_of_an_engine(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"), lab["n0"].send_request("[fake:crash]"):
        lab.expect("not-serving", Incident("exited", "rank/prefill/0 on n0", "prefill", text="the device has failed"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("a rank exits")
def test_a_dead_rank_under_a_pause_is_not_ready(lab: ObservedMachines, alerts: Prometheus) -> None:
    lab.run("n0", "pause")
    alerts.wait("YrnodePausedForLong")
    lab["n0"].send_signal("rank/prefill/0")
    lab.expect("not-serving", Problem("killed", "rank/prefill/0 on n0", action_needed=True))
    with lab.hold_starts("vllm"):
        lab.run_advice("n1", "yrnode resume")
        lab.expect("not-serving", Incident("killed", "rank/prefill/0 on n0", "prefill"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("a rank hangs (its processes are frozen)")
def test_a_frozen_rank(lab: ObservedMachines, alerts: Prometheus) -> None:
    with lab.hold_starts("vllm"):
        lab["n2"].send_signal(RANK, signal.SIGSTOP, "EngineCor")
        lab.expect("not-serving", Incident("hung", CULPRIT, "decode"))
    lab.expect_recovery(*DECODE)
    alerts.wait("YrnodeRankHung", node="n2", component=RANK, reason="hung")
    alerts.wait_quiet("YrnodeRankHung")


@row("a rank uses CPU, but generates nothing")
def test_a_busy_rank_without_progress(lab: ObservedMachines) -> None:
    with lab.hold_starts("vllm"):
        lab["n0"].send_signal("rank/prefill/0", signal.SIGUSR2, "EngineCor")
        lab.expect("not-serving", Incident("hung", "rank/prefill/0 on n0", "prefill"))
    lab.expect_recovery("n0 rank/prefill/0")
    # It names both limits of SETTINGS.
    cause = lab["n0"].get_restart_cause("prefill")
    assert int(re.findall(r"no progress for (\d+)", cause)[0]) >= int(scale(STALL_LIMIT_S))
    assert f"no token within {scale(TEST_TIMEOUT_S):g} s" in cause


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
def test_a_rejected_flag(lab: ObservedMachines, alerts: Prometheus) -> None:
    """After the tests that kill: the signal that ends an adopted process is not known."""
    # As after an upgrade of vLLM. After a rollout, the group would return to its previous revision.
    program = Path(load_cluster(lab["n2"].config).bin.vllm[0])
    program.write_text(
        program.read_text().replace("sys.argv[1:]", "[{'16': 'many'}.get(a, a) for a in sys.argv[1:]]")
    )
    lab.run("n1", "restart", "decode")
    lab.expect("not-serving", Incident("configuration", CULPRIT, "decode", action_needed=True, text="max-num-seqs"))
    alerts.wait("YrnodeGroupFailed", group="decode")
    alerts.wait("YrnodeNotServing")
    alerts.wait("YrnodeActionNeeded")
    change_file(lab["n2"], {"groups.decode.nodes.n2.args.max-num-seqs": 8})
    lab.run_advice("n2", "yrnode")
    lab.expect_recovery(*DECODE)


@row("one request never ends, as after a lost KV transfer")
def test_a_stuck_request(lab: ObservedMachines, alerts: Prometheus) -> None:
    with lab["n0"].send_request("[fake:stuck]"):
        lab.expect("serving", Problem("check-warning", "rank/prefill/0 on n0", text="stuck"))
        alerts.wait("YrnodeCheckFails", node="n0", component="rank/prefill/0", check="progress")
        # A canary that is just being answered may be counted too.
        detail = re.compile(r"requests stuck for \d+ s \([12] in flight\)")
        lab.wait("the detail", lambda: detail.search(check(lab["n0"], "progress", "rank/prefill/0")[1]))
        assert check(lab["n0"], "canary", "rank/prefill/0")[0] == "ok"
        lab["n0"].complete("other requests are answered")
    lab.expect_recovery()
    alerts.wait_quiet()


@row("a rank gives wrong answers", changes={"groups.prefill.args.fake-faults": "."}, checks={})
def test_wrong_answers(lab: ObservedMachines) -> None:
    wait_for_first_rounds(lab["n0"], "rank/prefill/0")
    with lab.hold_starts("vllm"):
        (lab["n0"].home / "rank-prefill-0/0.engine").write_text("garbage")
        culprit = "rank/prefill/0 on n0"
        lab.expect("not-serving", Incident("model-collapsed", culprit, "prefill", "start-failed on n0", text="!!!"))
    lab.expect_recovery("n0 rank/prefill/0")


@row("one request never ends, as after a lost KV transfer", changes=ROLES)
def test_a_lost_transfer(lab: ObservedMachines) -> None:
    with lab["n2"].send_request("[fake:stuck]"):
        lab.expect("serving", Problem("check-warning", CULPRIT, text="prefill"))
    lab.expect_recovery()


@row("a rank loses its connection to the cache", **ONE_MACHINE)
def test_a_lost_connection_to_the_cache(lab: ObservedMachines) -> None:
    node, culprit, port = lab["n0"], f"{RANK} on n0", RANK_PORT + 2
    prompts = [" ".join(secrets.token_hex(3) for _ in range(200)) for _ in range(3)]
    for prompt in prompts:
        node.complete(prompt, RANK_PORT)
        node.complete(prompt, RANK_PORT + 1)
    with lab.hold_starts("vllm"), contextlib.ExitStack() as requests:
        node.send_signal(RANK, signal.SIGUSR2, "Worker")
        requests.enter_context(node.send_request(prompts[0], port))
        lab.expect("serving", Problem("check-warning", culprit, text="stuck"))
        for prompt in prompts[1:]:
            requests.enter_context(node.send_request(prompt, port))
        lab.expect("not-serving", Incident("hung", culprit, "decode", text="cache"))
    lab.expect_recovery(*ALL_DECODE)
