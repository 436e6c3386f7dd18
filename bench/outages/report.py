"""The results as Markdown: the targets, and one row for each run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench.outages.deployment import Timeouts
from bench.outages.evaluation import FALSE_HEADLINE_LIMITS_S, Result, evaluate
from bench.outages.record import Record, Restart, load_record

PEERS = {"guides": "the guides' probe", "health": "the `/health` prober"}
OUTAGE_SHARE = 1 / 5
SPIN_MARGIN_S = 10.0
WIN_MARGIN_S = 3.0
"""A smaller difference may come from the times at which the clients have asked."""
MIN_FAULTS, MIN_USES = 25, 5
BEGIN, END = "<!-- outages: begin -->", "<!-- outages: end -->"


@dataclass(frozen=True)
class Row:
    """A run with a record of yrnode. `results`: by supervisor."""

    name: str
    records: Mapping[str, Record]
    results: Mapping[str, Result]

    @property
    def own(self) -> Result:
        return self.results["yrnode"]

    @property
    def fault(self) -> str:
        return self.name.partition("/")[0]

    def get_first_restart(self, supervisor: str = "yrnode") -> float:
        return min((restart.at for restart in self.records[supervisor].restarts), default=float("inf"))


@dataclass(frozen=True)
class Target:
    """`is_met`: None if nothing was measured for it. `misses`: the faults that miss it."""

    what: str
    limit: str
    value: str
    is_met: bool | None
    misses: Sequence[str] = ()


def list_rows(data: Mapping[str, Any]) -> list[Row]:
    rows = []
    for name, trials in sorted(data["runs"].items()):
        records = {supervisor: load_record(trial) for supervisor, trial in trials.items() if "error" not in trial}
        if "yrnode" in records:
            rows.append(Row(name, records, {supervisor: evaluate(record) for supervisor, record in records.items()}))
    return rows


def list_targets(rows: Sequence[Row], timeouts: Timeouts) -> list[Target]:
    def build(what: str, limit: str, value: str, judged: Sequence[Row], misses: Iterable[Row]) -> Target:
        names = [row.fault for row in misses]
        return Target(what, limit, value if judged else "", not names if judged else None, names)

    targets = [_check_coverage(rows)]
    for symptom, limit_s in FALSE_HEADLINE_LIMITS_S.items():
        judged = [row for row in rows if row.own.symptom == symptom]
        worst = f"worst of {len(judged)}: {max((row.own.false_headline_s for row in judged), default=0):.0f} s"
        late = (row for row in judged if row.own.is_headline_late)
        targets.append(build(f"SERVING during {symptom}", f"≤ {limit_s:g} s", worst, judged, late))
    needless = [row for row in rows if row.own.needless_restarts]
    count = sum(len(row.own.needless_restarts) for row in needless)
    targets.append(build("needless restarts", "0", str(count), rows, needless))
    curable = [row for row in rows if row.records["yrnode"].course == "curable"]
    missed = [row for row in curable if not row.own.is_cured or row.own.extra_restarts]
    share = f"{len(curable) - len(missed)} of {len(curable)}"
    targets.append(build("cured with the smallest remedy", "all", share, curable, missed))
    spins, limit_s = [row for row in rows if row.fault.endswith("-spins")], timeouts.stall_s + SPIN_MARGIN_S
    worst = f"worst of {len(spins)}: {max((row.get_first_restart() for row in spins), default=0):.0f} s"
    late = (row for row in spins if row.get_first_restart() > limit_s)
    targets.append(build("restart of a spinning hang", f"≤ {limit_s:g} s", worst, spins, late))
    return [*targets, _compare_outages(rows)]


def _check_coverage(rows: Sequence[Row]) -> Target:
    layouts, loads = (Counter(row.name.split("/")[at] for row in rows) for at in (1, 2))
    faults = len({row.fault for row in rows})
    uses = min([*layouts.values(), *loads.values()]) if len(layouts) == len(loads) == 4 else 0
    limit, is_met = f"≥ {MIN_FAULTS}; ≥ {MIN_USES}", faults >= MIN_FAULTS and uses >= MIN_USES
    return Target("faults; runs of each layout and load", limit, f"{faults}; {uses} or more", is_met)


def _compare_outages(rows: Sequence[Row]) -> Target:
    what, limit = "time without answers, as a share of the better prober's", f"≤ {OUTAGE_SHARE:g}"
    compared = [row for row in rows if row.results.keys() >= PEERS.keys()]
    own, *others = (sum(row.results[name].outage_s for row in compared) for name in ("yrnode", *PEERS))
    if not min(others):
        return Target(what, limit, "", None)
    value = f"{own / min(others):.2f} ({own:.0f} s of {min(others):.0f} s, in {len(compared)} runs)"
    return Target(what, limit, value, own <= OUTAGE_SHARE * min(others))


def format_report(data: Mapping[str, Any]) -> str:
    rows, about = list_rows(data), data["about"]
    heading = f"Seed {data['seed']}, scale {data['scale']:g}, {about['cores']} cores, {about['date'][:10]}."
    verdicts = {True: "yes", False: "**no**", None: "not measured"}
    targets = [
        (t.what, t.limit, t.value, ": ".join(filter(None, (verdicts[t.is_met], ", ".join(t.misses)))))
        for t in list_targets(rows, Timeouts(data["scale"]))
    ]
    head = (
        "fault",
        "layout",
        "load",
        "false SERVING",
        "yrnode restarts",
        "culprit",
        "failed requests",
        "yrnode",
        "guides",
        "`/health`",
    )
    errors = [
        f"- {name} could not be measured with {supervisor}: {trial['error']}"
        for name, trials in data["runs"].items()
        for supervisor, trial in trials.items()
        if "error" in trial
    ]
    parts = [
        heading,
        _format_table(("what", "target", "yrnode", "met"), targets),
        "The last three columns are seconds without answers. † not cured; (n) needless restarts.",
        _format_table(head, [*map(format_cells, rows), _sum_cells(rows)]),
        "\n".join(line for row in rows for line in _describe_wins(row)),
        "\n".join(errors),
    ]
    return "\n\n".join(filter(None, parts))


def format_cells(row: Row) -> tuple[str, ...]:
    own, record = row.own, row.records["yrnode"]
    headline = f"{own.false_headline_s:.0f} s, {own.symptom}" if own.symptom else ""
    remedy = _count_restarts(r for r in record.restarts if r not in own.extra_restarts)
    extra = _count_restarts(own.extra_restarts)
    culprit = {True: "right", False: f"**{', '.join(record.named) or 'none'}**", None: ""}[own.is_culprit_right]
    return (
        *row.name.split("/"),
        f"**{headline}**" if own.is_headline_late else headline,
        ", ".join(filter(None, (remedy, extra and f"**also {extra}**"))),
        culprit,
        _count_failed([record]),
        *(_format_outage(row.results.get(supervisor)) for supervisor in ("yrnode", *PEERS)),
    )


def _count_failed(records: Iterable[Record]) -> str:
    outcomes = Counter(request.outcome for record in records for request in record.requests if request.ended_at >= 0)
    wrong = f", and {outcomes['wrong']} wrong" if outcomes["wrong"] else ""
    return f"{outcomes['error'] + outcomes['abandoned']}{wrong}"


def _count_restarts(restarts: Iterable[Restart]) -> str:
    counts = Counter(restart.target for restart in restarts)
    return ", ".join(target if count == 1 else f"{target} {count} times" for target, count in counts.items())


def _format_outage(result: Result | None) -> str:
    if result is None:
        return ""
    needless = f" ({len(result.needless_restarts)})" if result.needless_restarts else ""
    return f"{result.outage_s:.0f}{'' if result.is_cured else ' †'}{needless}"


def _sum_cells(rows: Sequence[Row]) -> tuple[str, ...]:
    sums = []
    for supervisor in ("yrnode", *PEERS):
        results = [row.results[supervisor] for row in rows if supervisor in row.results]
        needless = sum(len(result.needless_restarts) for result in results)
        sums.append(f"{sum(result.outage_s for result in results):.0f} ({needless})" if results else "")
    culprits = [row.own.is_culprit_right for row in rows if row.own.is_culprit_right is not None]
    headline = f"{sum(row.own.false_headline_s for row in rows):.0f} s"
    return (
        "**sum**",
        "",
        "",
        headline,
        "",
        f"{sum(culprits)} of {len(culprits)}",
        _count_failed(row.records["yrnode"] for row in rows),
        *sums,
    )


def _describe_wins(row: Row) -> list[str]:
    def describe(supervisor: str) -> str:
        at = row.get_first_restart(supervisor)
        return "restarts nothing" if at == float("inf") else f"first restarts after {at:.0f} s"

    leads = {name: row.own.outage_s - row.results[name].outage_s for name in PEERS if name in row.results}
    wins = [f"{PEERS[n]} by {lead:.0f} s (it {describe(n)})" for n, lead in leads.items() if lead > WIN_MARGIN_S]
    return [f"- `{row.fault}` is won by {' and '.join(wins)}. yrnode {describe('yrnode')}."] if wins else []


def _format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def insert_report(page: str, report: str) -> str:
    """Replace the marked part of a page. Raises ValueError if it has none."""
    return f"{page[: page.index(BEGIN)]}{BEGIN}\n\n{report}\n\n{page[page.index(END) :]}"
