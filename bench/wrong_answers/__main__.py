"""Calibrate, damage the model in four ways, and count false alarms. Exits with 1 if a target is missed.

Each fault first begins in the running rank, and then comes with a new revision. The check has its default settings.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from bench.wrong_answers.healthy import count_outcomes
from tests.support import vllm
from tests.support.cluster_file import ClusterFile
from tests.support.node import RunningNode, yrnode
from yrnode.model.spec import CheckSpec
from yrnode.programs.vllm.checks.answer_records import ANSWERS_FILE

HERE = Path(__file__).parent
RANK = "rank/serve/0"
FAULTS = ("nan", "layer", "tokenizer", "cache")
ROUND_S = 6 * 30.0
LIMIT_S = ROUND_S + 60.0
CALIBRATION_LIMIT_S = 1200.0
BLOCK_SIZE, CHATS = 32, 4
Result = tuple[str, bool]


def build_cluster(lab: dict[str, str]) -> ClusterFile:
    env = {**lab, "PYTHONPATH": str(HERE), "FAULT_FILE": f"{lab['MODELS']}/smol/fault"}
    args = {"max-num-seqs": 16, "block-size": BLOCK_SIZE, "worker-cls": "faulty_worker.FaultyWorker"}
    return vllm.real(env, model="smol/healthy", args=args)


def get_detail(node: RunningNode) -> str:
    return vllm.check(node, RANK, "answers")[1]


def measure_calibration(node: RunningNode) -> Result:
    began = time.monotonic()
    node.wait(
        "calibration", lambda: "calibrated" in (d := get_detail(node)) and "calibrating" not in d, CALIBRATION_LIMIT_S
    )
    return f"calibration: {time.monotonic() - began:.0f} s; {get_detail(node)}", "unknown" not in get_detail(node)


def measure_report(node: RunningNode, fault: str, file: Path) -> Result:
    def find_problem() -> bool:
        time.sleep(0.5)
        return any(problem["kind"] == "wrong-answers" for problem in node.status()["problems"])

    file.write_text(fault)
    began = time.monotonic()
    node.wait("the report", find_problem, 3 * LIMIT_S)
    seconds, state = time.monotonic() - began, node.status()["service"]["state"]
    return f"{fault}: reported after {seconds:.0f} s, {state}; {get_detail(node)}", seconds <= LIMIT_S


def measure_rollout(node: RunningNode, fault: str, file: ClusterFile, models: Path) -> Result:
    """The faults of the weights and of the tokenizer are in a copy of the model, which has another path."""
    key, name = ("env.FAULT_FILE", "cache-fault") if fault == "cache" else ("model", fault)
    node.config.write_text(str(file.changed({f"groups.serve.{key}": models / name})))
    node.cli("apply", "--yes").check_returncode()
    done = node.cli("rollout", "serve", "--yes", "--drain", "0s", timeout=2 * vllm.READY_S)
    has_returned = done.returncode == 1 and "wrong answers" in done.stderr and "rolls back to revision" in done.stderr
    node.wait("the good revision", lambda: node.status()["ready"] and "calibrated" in get_detail(node), vllm.READY_S)
    return f"{fault}: rollout exits with {done.returncode}; {done.stderr.strip()}", has_returned


def measure_alarms(node: RunningNode, model: Path, probes: int) -> Iterator[Result]:
    params = {"url": vllm.url(node, RANK), "model": "tiny", "key": "", "group": "serve", "answer_s": 60.0}
    params |= {
        "weights": str(model),
        "nodes": 1,
        "is_prefill": False,
        "uses_external_cache": False,
        "shares_cache": False,
    }
    spec, saved = CheckSpec("answers", period_s=1.0, timeout_s=1.0, params=params), node.dir / ANSWERS_FILE
    shutil.copy(node.home / ANSWERS_FILE, saved)
    for chats in (0, CHATS):
        counts = asyncio.run(count_outcomes(spec, saved, probes // 2, chats))
        yield f"healthy, beside {chats} chats: {dict(counts)}", not counts["alarms"] and not counts["unanswered"]
    alarms = [event["detail"] for event in node.find_events("check-failed") if event["message"] == "answers"]
    yield f"healthy, alarms of the daemon: {alarms}", not alarms


def measure(faults: list[str], probes: int) -> Iterator[Result]:
    lab = vllm.lab_env()
    models = Path(lab["MODELS"]) / "smol"
    subprocess.run([f"{vllm.LAB}/venv/bin/python", HERE / "models.py", models], check=True)
    (models / "fault").write_text("")
    (models / "cache-fault").write_text("cache")
    with yrnode(file := build_cluster(lab)) as node:
        node.wait_ready(vllm.READY_S)
        yield measure_calibration(node)
        yield from measure_alarms(node, models / "healthy", probes)
        for fault in faults:
            yield measure_report(node, fault, models / "fault")
            (models / "fault").write_text("")
            yield measure_rollout(node, fault, file, models)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=FAULTS)
    parser.add_argument("--probes", type=int, default=3000, help="for the healthy model")
    args, missed = parser.parse_args(), False
    for line, is_met in measure(args.faults, args.probes):
        print(f"{'ok    ' if is_met else 'MISSED'} {line}", flush=True)
        missed = missed or not is_met
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
