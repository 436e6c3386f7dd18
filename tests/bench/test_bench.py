"""`make bench`: the statistics of its samples, and a row for every target."""

from __future__ import annotations

import json
from collections.abc import Iterator, Set
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench import __main__ as bench
from bench import alarms, deaths, groups, growth
from bench.contract import CONTRACT, LINES, select_rows
from bench.result import Peer, Row, peer, percentile
from bench.supervised import LATE_S, DeathTimes
from bench.table import format_table
from tests.support.cluster_file import node_file
from tests.support.etcd import ETCD_35, start_etcd

KEYS = ["name", "value", "unit", "n", "p50", "p99", "target", "met", "peer", "peer_value", "ratio"]


@pytest.mark.parametrize(
    ("samples", "share", "expected"),
    [
        ([7.0], 0.5, 7.0),
        ([7.0], 0.99, 7.0),
        ([1.0, 2.0, 3.0, 4.0], 0.5, 2.0),
        ([4.0, 1.0, 3.0, 2.0], 0.51, 3.0),
        (list(map(float, range(1, 101))), 0.99, 99.0),
        (list(map(float, range(1, 102))), 0.99, 100.0),
        (list(map(float, range(1, 201))), 0.99, 198.0),
        ([1.0, 2.0], 1.0, 2.0),
    ],
)
def test_percentiles_are_samples_by_nearest_rank(samples: list[float], share: float, expected: float) -> None:
    assert percentile(samples, share) == expected


@given(st.lists(st.floats(0, 1e6), min_size=1), st.sampled_from([0.01, 0.5, 0.9, 0.99, 1.0]))
def test_a_percentile_is_not_exceeded_by_its_share_of_the_samples(samples: list[float], share: float) -> None:
    found = percentile(samples, share)
    assert found in samples
    assert sum(x <= found for x in samples) >= share * len(samples) - 1e-6
    assert sum(x < found for x in samples) < share * len(samples) + 1e-6


def test_no_samples_have_no_percentile() -> None:
    with pytest.raises(ValueError, match="no samples"):
        percentile([], 0.5)


def test_the_target_is_compared_with_the_statistic_of_the_row() -> None:
    # One bad sample of 100 does not change the median, but the worst value.
    good = Row("help", (*[1.0] * 99, 500.0))
    assert (good.value, good.met) == (1.0, True)
    bad = Row("apply", (*[0.5] * 99, 3.5))
    assert (bad.value, bad.met) == (3.5, False)


@pytest.mark.parametrize(
    ("name", "value", "met"),
    [
        ("worker-freeze-seen", 5.0, False),  # must be less than the target
        ("false-alarms", 0.0, True),
        ("false-alarms", 1.0, False),
        ("node-loss-seen", 6.0, True),
        ("engine-freeze-seen-spinning", 3.0, None),
    ],
)
def test_a_value_equal_to_the_target_passes_if_it_is_inclusive(name: str, value: float, met: bool | None) -> None:
    assert Row(name, (value,)).met is met


def test_a_row_contains_its_statistics_and_the_best_peer() -> None:
    row = Row("help", (10.0, 20.0, 30.0), (Peer("a", reason="not here"), Peer("b", 2000.0, 5), Peer("c", 1000.0, 5)))
    got = row.json()
    assert list(got)[: len(KEYS)] == KEYS
    assert {k: got[k] for k in KEYS} == {
        "name": "help",
        "value": 20.0,
        "unit": "ms",
        "n": 3,
        "p50": 20.0,
        "p99": 30.0,
        "target": 150,
        "met": True,
        "peer": "c",
        "peer_value": 1000.0,
        "ratio": 50.0,
    }
    assert got["peers"][0] == {"name": "a", "value": None, "n": 0, "reason": "not here"}


def test_a_row_without_samples_has_no_values() -> None:
    got = Row("livez", (), (peer("supervisord", [], 0.5, "not installed"),)).json()
    assert [got[k] for k in KEYS[1:]] == [None, "ms", 0, None, None, None, None, "supervisord", None, None]
    assert got["peers"][0]["reason"] == "not installed"


def test_a_value_of_0_has_no_ratio() -> None:
    assert Row("false-alarms", (0.0,), (Peer("probe", 3.0, 1),)).json()["ratio"] is None


def test_the_table_has_a_line_per_row_followed_by_the_notes() -> None:
    rows = [
        Row("apply", (1.5, 2.5), (Peer("y", 5.0, 2),)),
        Row("respawn", (), (Peer("x", reason="no such program"),), note="timed out"),
    ]
    head, first, second, _, *notes = format_table(rows).splitlines()
    assert head.split()[:3] == ["name", "value", "stat"]
    assert " ".join(first.split()) == "apply 2.5 s worst 2 1.5 2.5 < 3 yes y 5 (n 2, yrnode 0.50 x)"
    assert second.split()[:2] == ["respawn", "-"]
    assert notes == ["respawn: timed out", "respawn: x: no such program"]


def test_every_row_has_a_measurement() -> None:
    provided = [name for _, names in bench.MEASURES for name in names]
    assert sorted(provided) == sorted(LINES)


def test_the_targets_are_unchanged() -> None:
    assert {line.name: (line.target, line.unit, line.stat) for line in CONTRACT if line.target is not None} == {
        "worker-freeze-seen": (5, "s", "worst"),
        "engine-freeze-seen": (60, "s", "worst"),
        "false-alarms": (0, "count", "worst"),
        "node-loss-seen": (6, "s", "worst"),
        "apply": (3, "s", "worst"),
    }


def test_a_name_selects_its_variants_but_no_other_target() -> None:
    assert select_rows("respawn") == {"respawn", "respawn-100", "respawn-adopted", "respawn-adopted-100"}
    assert select_rows("respawn-100") == {"respawn-100"}
    assert select_rows("livez,metrics") == {"livez", "metrics", "metrics-cpu"}
    assert select_rows("") == set(LINES)


def test_an_unknown_name_is_reported_with_the_known_ones(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert bench.main(["--only", "nothing", "--out", str(tmp_path / "b.json")]) == 2
    out, err = capsys.readouterr()
    assert (out, len(err.splitlines())) == ("", 1)
    assert "livez" in err
    assert not list(tmp_path.iterdir())


def test_a_failed_measurement_does_not_affect_the_others(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "b.json"
    kept: list[str] = []

    def broken(wanted: Set[str]) -> Iterator[Row]:
        yield Row("idle-rss", (50.0,))
        # Rows are written as soon as they are measured.
        kept.extend(r["name"] for r in json.loads(out.read_text()))
        yield Row("idle-rss", (50.0, 60.0))
        raise TimeoutError("no answer")

    def good(wanted: Set[str]) -> Iterator[Row]:
        yield Row("go-8", (1.0,))

    monkeypatch.setattr(bench, "MEASURES", ((broken, ("idle-rss", "livez")), (good, ("go-8",))))
    assert bench.main(["--out", str(out)]) == 1
    rows = json.loads(out.read_text())
    assert kept == ["idle-rss"]
    assert [(r["name"], r["value"]) for r in rows] == [("idle-rss", 60.0), ("livez", None), ("go-8", 1.0)]
    assert "no answer" in rows[1]["note"]
    about = json.loads(out.with_suffix(".about.json").read_text())["about"]
    assert {"date", "machine", "cores", "python", "yrnode", "etcd", "load_before", "load_after"} <= set(about)
    assert "go-8" in capsys.readouterr().out
    assert {"memory_mib", "kernel", "peers"} <= set(about)


def test_only_the_selected_rows_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    selected: list[Set[str]] = []

    def measure(wanted: Set[str]) -> Iterator[Row]:
        selected.append(wanted)
        yield Row("livez", (1.0,))
        yield Row("idle-cpu", (1.0,))

    monkeypatch.setattr(bench, "MEASURES", ((measure, ("idle-cpu", "livez")), (measure, ("go-8",))))
    assert bench.main(["--only", "livez", "--out", str(tmp_path / "b.json")]) == 0
    assert selected == [{"livez"}]
    assert [r["name"] for r in json.loads((tmp_path / "b.json").read_text())] == ["livez"]


@pytest.mark.parametrize(
    ("name", "n", "stat"),
    [("livez", 99, "worst of 99"), ("livez", 100, "p99"), ("livez", 0, "p99"), ("respawn", 3, "p50")],
)
def test_the_99th_percentile_of_few_samples_is_called_the_worst(name: str, n: int, stat: str) -> None:
    row = Row(name, tuple(map(float, range(n))))
    assert (row.stat, row.json()["stat"]) == (stat, stat)
    assert row.stat in format_table([row])


def test_all_checks_run_more_often_with_unchanged_timeouts(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    keys = node_file(cache=True)
    file.write_text(str(keys))
    own = alarms.specs(file)
    file.write_text(str(keys.changed({"checks": alarms.faster(own)})))
    fast = alarms.specs(file)
    assert {n for n, _ in own.items()} == set(fast) > {"etcd read", "worker kv", "rank/serve/0 health"}
    for name, (kind, check) in own.items():
        base = "idle_s" if "idle_s" in check.params else ""
        before = check.params[base] if base else check.period_s
        after = fast[name][1].params[base] if base else fast[name][1].period_s
        kept = f"{kind}.{check.name}" in alarms.KEEP
        assert after == pytest.approx(before if kept else before / alarms.FASTER), name
        assert fast[name][1].failure_threshold == check.failure_threshold
        assert fast[name][1].timeout_s == check.timeout_s


def test_the_hours_are_calculated_from_the_check_that_ran_least(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(str(node_file()))
    kind, check = alarms.specs(file)["etcd process"]
    fast = {n: (kind, replace(check, period_s=p / alarms.FASTER)) for n, p in {"a x": 1.0, "b y": 5.0}.items()}
    before = {n: {"run_count": 10, "unknown_count": 1, "failing": 0} for n in fast}
    # The second check belongs to a new instance.
    after = {
        "a x": {"run_count": 3610, "unknown_count": 37, "failing": 0},
        "b y": {"run_count": 9, "unknown_count": 0, "failing": 0},
    }
    hours, least, unknown = alarms.worth(before, after, fast)
    assert (hours, least, unknown) == (pytest.approx(45 / 3600), "b y, n 9", pytest.approx(36 / 3609))


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [(0.5, 0.5, True), (0.5, 0.3, False), (0.01, 0.04, True), (2.0, 2.0, False), (1.5, 1.4, False), (0.7, 0.6, True)],
)
def test_nodes_are_idle_if_two_seconds_use_similar_and_little_cpu_time(
    before: float, now: float, expected: bool
) -> None:
    assert groups.is_idle(before, now, 2) is expected


def test_rows_with_a_limit_and_fewer_than_two_sizes_are_listed() -> None:
    shown = growth._row("shown", "ms", {8: 1.0}, None)
    assert growth.list_unchecked([growth._row("one size", "ms", {8: 1.0}), shown]) == ["one size"]
    assert growth.list_unchecked([growth._row("two", "ms", {8: 1.0, 16: 2.0}), growth._row("x", "ms", {})]) == ["x"]


def test_an_exit_that_is_not_logged_counts_with_the_maximum() -> None:
    times = DeathTimes(seen=[3.0, 4.0], replaced=[20.0, 21.0, 22.0], undetected=1)
    assert times.detected == (3.0, 4.0, LATE_S * 1000)
    assert "1 exits" in times.note


def test_the_daemon_of_the_benchmarks_restarts_and_adopts_its_children(tmp_path: Path) -> None:
    with start_etcd(tmp_path, ETCD_35) as etcd:
        own, adopted = deaths.own(etcd.url, 3, 2, 2)
    assert own.replaced
    assert adopted.replaced
