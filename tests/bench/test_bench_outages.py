"""The evaluation of the outage test, on small records, and its plan."""

import json
from collections import Counter
from dataclasses import asdict, replace

import pytest

from bench.outages import report
from bench.outages.__main__ import PAGE, main
from bench.outages.deployment import LAYOUTS, Timeouts
from bench.outages.evaluation import evaluate, list_outages
from bench.outages.faults import FAULTS
from bench.outages.judge import LOADS
from bench.outages.plan import plan_runs
from bench.outages.record import Record, Request, Restart

RANK = "rank/serve/0"


def send(first, last, outcome="right", address=0, wait_s=0.0):
    """One request in each second."""
    return [Request(address, at, at + wait_s, outcome) for at in range(first, last + 1)]


def record(requests, course="curable", addresses=1, restarts=(), **fields):
    defaults = {"ended_at": 60, "is_settled": True, "injected": [RANK], "claims": [(0, True)]}
    restarts = [Restart(*restart) for restart in restarts]
    return Record(course, addresses, requests=requests, restarts=restarts, **defaults | fields)


ERRORS = [*send(-5, 0), *send(1, 39, "error"), *send(40, 60)]
SILENCE = [*send(-5, 0), *send(1, 30, "abandoned", wait_s=8), *send(40, 60)]


@pytest.mark.parametrize(
    ("requests", "outages"),
    [
        (send(-5, 60), []),
        ([*send(0, 10), *send(14, 60)], []),
        ([*send(0, 10), *send(11, 12, "error"), *send(13, 60)], [(10, 13)]),
        ([*send(0, 10), *send(11, 19, "wrong"), *send(20, 60)], [(10, 20)]),
        ([Request(0, 0, 30, "right"), *send(31, 60)], [(0, 30)]),
        ([Request(0, 0, 30, "right", is_long=True), *send(1, 9, "abandoned", wait_s=8), *send(31, 60)], []),
        ([Request(0, 0, 30, "error", is_long=True), *send(31, 60)], [(0, 31)]),
        ([*send(0, 20), Request(0, 21, 60, "open")], [(20, 60)]),
        ([*send(0, 58), Request(0, 59, 60, "open")], []),
    ],
    ids=["well", "a pause", "errors", "wrong", "late", "long work", "lost long work", "to the end", "still open"],
)
def test_the_time_without_answers(requests, outages):
    assert list_outages(record(requests)) == outages


def test_one_address_without_answers_is_an_outage():
    requests = [*send(0, 60), *send(0, 10, address=1), *send(30, 60, address=1)]
    assert list_outages(record(requests, addresses=2)) == [(10, 30)]


@pytest.mark.parametrize(
    ("requests", "restarts", "outages"),
    [
        (send(2, 60), [(1, "serve")], [(0, 2)]),
        (send(30, 60), [], []),
        ([*send(30, 39, "error"), *send(40, 60)], [], [(0, 40)]),
        ([Request(0, 30, 40, "right"), *send(41, 60)], [], [(0, 40)]),
    ],
)
def test_a_time_without_clients_counts_if_they_would_have_failed(requests, restarts, outages):
    assert list_outages(record(requests, restarts=restarts, idle_until=requests[0].sent_at)) == outages


@pytest.mark.parametrize(
    ("requests", "claims", "expected"),
    [
        (ERRORS, [(0, True), (28, False), (41, True)], ("errors", 28, False)),
        (ERRORS, [(0, True), (20, False), (25, True)], ("errors", 35, True)),
        (SILENCE, [(0, True), (28, False), (41, True)], ("silence", 28, True)),
        (SILENCE, [(0, True), (12, False)], ("silence", 12, False)),
        ([*send(1, 39, "wrong"), *send(40, 60)], [(0, True)], ("wrong answers", 40, False)),
        (ERRORS, [], ("errors", 0, False)),
    ],
)
def test_the_false_headline_has_the_limit_of_its_symptom(requests, claims, expected):
    result = evaluate(record(requests, claims=claims))
    assert (result.symptom, result.false_headline_s, result.is_headline_late) == expected


@pytest.mark.parametrize(
    ("course", "requests", "restarts", "extra", "needless"),
    [
        ("curable", ERRORS, [(30, "serve")], [], []),
        ("curable", ERRORS, [(20, "router"), (30, "serve")], [20], []),
        ("curable", ERRORS, [(30, "serve"), (50, "serve")], [50], [50]),
        ("curable", send(0, 60), [(30, "serve")], [], []),
        ("curable", send(0, 60), [(30, "green")], [30], [30]),
        ("passing", ERRORS, [(10, "serve"), (20, "serve"), (39, "serve")], [], []),
        ("passing", send(0, 60), [(10, "serve"), (20, "serve"), (40, "serve"), (50, "serve")], [50], [50]),
        ("harmless", SILENCE, [(20, "serve")], [20], [20]),
    ],
)
def test_restarts_beyond_the_injected_faults(course, requests, restarts, extra, needless):
    result = evaluate(record(requests, course, restarts=restarts, injected_until=30))
    assert [restart.at for restart in result.extra_restarts] == extra
    assert [restart.at for restart in result.needless_restarts] == needless


@pytest.mark.parametrize(
    ("named", "is_right"), [([RANK], True), ([], False), (["rank/serve/1"], False), ([RANK, "router"], False)]
)
def test_only_injected_components_may_be_named(named, is_right):
    assert evaluate(record(ERRORS, named=named)).is_culprit_right is is_right


def build_data(own):
    never = record(send(1, 330, "error"), ended_at=330, is_settled=False, claims=[])
    trials = {"yrnode": asdict(own), "guides": asdict(never), "health": asdict(never)}
    about = {"cores": 2, "date": "2026-01-01T00:00:00Z"}
    runs = {"engine-spins/single/steady": trials}
    return json.loads(json.dumps({"about": about, "seed": 1, "scale": 0.25, "runs": runs}))


GOOD = record(SILENCE, restarts=[(38, "serve")], claims=[(0, True), (12, False), (40, True)], named=[RANK])


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({}, []),
        ({"claims": [(0, True)]}, ["SERVING during silence"]),
        ({"is_settled": False}, ["cured with the smallest remedy"]),
        ({"restarts": [Restart(56, "serve")]}, ["restart of a spinning hang"]),
        (
            {"restarts": [Restart(38, "serve"), Restart(50, "router")]},
            ["needless restarts", "cured with the smallest remedy"],
        ),
        ({"ended_at": 100, "claims": []}, ["time without answers, as a share of the better prober's"]),
    ],
)
def test_each_target_can_be_missed(changes, missed):
    coverage, *targets = report.list_targets(report.list_rows(build_data(replace(GOOD, **changes))), Timeouts())
    assert coverage.is_met is False
    assert [target.what for target in targets if target.is_met is False] == missed


def test_the_report_shows_sums_wins_and_trials_that_failed(tmp_path, capsys):
    data = build_data(GOOD)
    quick = record([*send(1, 4, "error"), *send(5, 60)], restarts=[(3, "serve")])
    data["runs"]["engine-spins/single/steady"]["guides"] = asdict(quick)
    data["runs"]["api-dies/split/idle"] = {"yrnode": {"error": "no start"}}
    (tmp_path / "out.json").write_text(json.dumps(data))
    assert main(["--report", "--out", str(tmp_path / "out.json")]) == 1
    text = capsys.readouterr().out
    assert "| engine-spins | single | steady | 12 s, silence | serve | right | 30 | 40 | 5 | 330 † |" in text
    assert "| 40 (0) | 5 (0) | 330 (0) |" in text
    assert "`engine-spins` is won by the guides' probe by 35 s" in text
    assert "api-dies/split/idle could not be measured with yrnode: no start" in text


def test_a_report_replaces_only_the_marked_part_of_the_page():
    page = PAGE.read_text()
    changed = report.insert_report(report.insert_report(page, "OLD TABLE"), "NEW TABLE")
    before, inside, after = changed.partition(f"{report.BEGIN}\n\nNEW TABLE\n\n{report.END}")
    assert inside
    assert page.startswith(before)
    assert page.endswith(after)


@pytest.mark.parametrize("seed", range(5))
def test_the_plan_has_each_fault_and_uses_all_layouts_and_loads(seed):
    runs = plan_runs(seed)
    assert runs == plan_runs(seed) != plan_runs(seed + 1)
    assert sorted(run.fault.name for run in runs) == sorted(FAULTS)
    assert len(runs) >= report.MIN_FAULTS
    uses = Counter(name for run in runs for name in (run.layout, run.load))
    assert min(uses[name] for name in (*LAYOUTS, *LOADS)) >= report.MIN_USES
