"""`make bench ONLY=usage`: the CPU time of `yrnode requests` with much usage, and with large access logs."""

from __future__ import annotations

import json
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from tests.support.usage import HOUR, StoppedRelay, create_request
from yrnode.features.requests.usage_database import FILE, open_database
from yrnode.features.requests.usage_entries import UsageEntry, encode_rows, floor_hour
from yrnode.relay.protocol.access_log import list_log_files

ROUNDS = 11
"""A month's report takes a third of the time of the command's start, whose noise is subtracted from it."""
HOURS = 396 * 24
"""13 months."""
KEYS = 200
MODELS = 3
MAX_REPORT_S = 1.0
LOG_SIZES = {"200 MB": 200 * 10**6, "2 GB": 2 * 10**9}
REQUESTS_PER_HOUR = 10_000
MAX_LOG_RATIO = 1.1
"""The two times are equal but for noise."""
_CLUSTER = """cluster: bench
nodes: {a: {address: 127.0.0.1}}
state_dir: .
run_dir: ./run
log_dir: ./log
groups: {serve: {ranks: {a: 1}, model: m}}
router: {kind: relay, node: a}
"""


def create_node(where: Path) -> StoppedRelay:
    node = StoppedRelay(where)
    node.log.mkdir(parents=True)
    (where / "cluster.yaml").write_text(_CLUSTER)
    return node


def list_entries(processes: int, end: int) -> Iterator[UsageEntry]:
    """Yield entries in which each process has served every key with every model in every hour."""
    draw = random.Random(0).randrange
    labels = [(f"team-{key}", f"model-{model}") for key in range(KEYS) for model in range(MODELS)]
    samples = [
        encode_rows({each: (10, draw(10**7), draw(10**6), draw(10**5)) for each in labels}) for _ in range(101)
    ]
    for hour in range(end - HOURS * HOUR, end, HOUR):
        for process in range(processes):
            rows = samples[draw(len(samples))]
            yield UsageEntry(f"{0:032x}-{process}-0-{hour}/{hour}", "a", hour, hour + HOUR, 10 * len(labels), rows)


def fill_log(node: StoppedRelay, size: int, now: float) -> None:
    """Write a log that ends now, with the same rate of requests for each size, and the ledger of its last hours."""
    line_bytes = len(msgspec.json.encode(create_request(now)))
    files = list_log_files(node.log)
    per_file = size // line_bytes // len(files)
    recent = []
    for number, path in enumerate(files):
        with path.open("wb") as file:
            for age in range((number + 1) * per_file, number * per_file, -1):
                request = create_request(round(now - age * HOUR / REQUESTS_PER_HOUR, 6), f"team-{age % KEYS}")
                file.write(msgspec.json.encode(request) + b"\n")
                if age < 3 * REQUESTS_PER_HOUR:
                    recent.append(request)
    node.write_ledger(*recent)


def run_command(node: StoppedRelay, words: Sequence[str]) -> tuple[float, str]:
    """Return the CPU time and the output."""
    argv = [sys.executable, "-m", "yrnode.cli.main", "requests", *words, f"--config={node.state_dir}/cluster.yaml"]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    output = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, output


def measure_in_turns(cases: Mapping[str, tuple[StoppedRelay, Sequence[str]]]) -> dict[str, float]:
    rounds = [{name: run_command(*case)[0] for name, case in cases.items()} for _ in range(ROUNDS)]
    return {name: statistics.median(times[name] for times in rounds) for name in cases}


def name_time(at: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))


def measure_reports(where: Path) -> bool:
    end = floor_hour(time.time())
    month = ("--usage", "--since", name_time(end - 31 * 24 * HOUR), "--until", name_time(end))
    nodes = {processes: create_node(where / str(processes)) for processes in (0, 1, 10)}
    for processes, node in nodes.items():
        with open_database(node.state_dir, create=True) as database, database.transaction():
            database.merge(list_entries(processes, end))
        keys = json.loads(run_command(node, (*month, "-ojson"))[1])["keys"]
        if sum(key["requests"] for key in keys) != processes * 31 * 24 * KEYS * MODELS * 10:
            raise SystemExit("the report has other sums than the database")
    cases = {"start": (nodes[0], month), "month": (nodes[1], month), "ten times": (nodes[10], month)}
    times = measure_in_turns(cases | {"month by day": (nodes[1], (*month, "--by-day", "-ojson"))})
    start_s = times.pop("start")
    print(f"the command's start: {start_s:.2f} s")
    for name, seconds in times.items():
        print(f"{name}: {seconds - start_s:.2f} s more")
    for processes in (1, 10):
        print(f"on disk, {processes} times: {(nodes[processes].state_dir / FILE).stat().st_size / 1e6:.0f} MB")
    month_s = times["month"] - start_s
    return month_s <= MAX_REPORT_S and times["ten times"] - start_s <= 10 * month_s


def measure_logs(where: Path) -> bool:
    now = time.time()
    nodes = {name: create_node(where / str(size)) for name, size in LOG_SIZES.items()}
    for name, node in nodes.items():
        fill_log(node, LOG_SIZES[name], now)
    times = measure_in_turns({name: (node, ("--since", name_time(now - HOUR))) for name, node in nodes.items()})
    for name, seconds in times.items():
        print(f"the last hour, with a log of {name}: {seconds:.2f} s")
    small_s, large_s = times.values()
    return large_s <= MAX_LOG_RATIO * small_s


def main() -> int:
    results = []
    for measure in (measure_reports, measure_logs):
        with tempfile.TemporaryDirectory() as where:
            results.append(measure(Path(where)))
    print("all targets are met" if all(results) else "a target is missed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
