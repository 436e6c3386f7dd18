"""The values of a metric, and their lines in the text format of Prometheus.

prometheus-client copies, sorts and checks the labels of each series at each scrape, which takes ten times as long.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from yrnode.compat.deprecated.metrics import Columns, add_old_labels, find_old_name, rename_labels

Labels = tuple[str, ...]
_SPECIAL_NUMBERS = {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}


@dataclass
class Metric:
    """`labels`: those besides `node`. `series`: the values, by the values of the labels."""

    name: str
    kind: str
    labels: Sequence[str]
    help: str
    series: dict[Labels, float] = field(default_factory=dict)

    @property
    def exposed_name(self) -> str:
        return f"{self.name}_total" if self.kind == "counter" else self.name

    def create_series(self, *labels: str) -> None:
        self.series.setdefault(labels, 0)

    def add(self, value: float, *labels: str) -> None:
        self.create_series(*labels)
        self.series[labels] += value

    def format_text(self, node: str) -> str:
        """With its old labels, and once more under its old name if it has one."""
        columns = dict(zip(self.labels, zip(*self.series, strict=True), strict=False))
        shown = add_old_labels(self.name, {"node": (node,) * len(self.series), **columns})
        text = self._format_family(shown)
        if old_name := find_old_name(self.name):
            old = replace(self, name=old_name, help=f"Deprecated: use {self.exposed_name}.")
            text += old._format_family(rename_labels(old_name, shown))
        return text

    def _format_family(self, columns: Columns) -> str:
        name = self.exposed_name
        return "".join((f"# HELP {name} {self.help}\n# TYPE {name} {self.kind}\n", *self._format_series(columns)))

    def _format_series(self, columns: Columns) -> Iterator[str]:
        return _format_lines(self.exposed_name, columns, list(self.series.values()))


@dataclass
class Histogram(Metric):
    """`series` has the sums. `counts`: how many observations of a series were within each of the `bounds`."""

    bounds: Sequence[float] = (math.inf,)
    counts: dict[Labels, list[int]] = field(default_factory=dict)

    def create_series(self, *labels: str) -> None:
        super().create_series(*labels)
        self.counts.setdefault(labels, [0] * len(self.bounds))

    def add(self, value: float, *labels: str) -> None:
        super().add(value, *labels)
        for index, bound in enumerate(self.bounds):
            self.counts[labels][index] += value <= bound

    def _format_series(self, columns: Columns) -> Iterator[str]:
        bounds = [_format_number(bound) for bound in self.bounds]
        for index, (labels, counts) in enumerate(self.counts.items()):
            own = {label: [values[index]] for label, values in columns.items()}
            by_bucket = {label: values * len(bounds) for label, values in own.items()}
            yield from _format_lines(f"{self.name}_bucket", {**by_bucket, "le": bounds}, counts)
            yield from _format_lines(f"{self.name}_count", own, counts[-1:])
            yield from _format_lines(f"{self.name}_sum", own, [self.series[labels]])


def _format_lines(name: str, columns: Columns, numbers: Sequence[float]) -> Iterator[str]:
    """Most series share their labels' values and their number with others, so each is formatted once."""
    labels = []
    for label, values in sorted(columns.items()):
        pairs = {value: f'{label}="{_escape(value)}"' for value in set(values)}
        labels.append(map(pairs.__getitem__, values))
    ends = {number: f"}} {_format_number(number)}\n" for number in set(numbers)}
    for pairs_text, number in zip(map(",".join, zip(*labels, strict=True)), numbers, strict=True):
        yield f"{name}{{{pairs_text}{ends[number]}"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


def _format_number(number: float) -> str:
    text = repr(float(number))
    return _SPECIAL_NUMBERS.get(text, text)
