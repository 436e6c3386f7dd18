"""Write metrics in the Prometheus text format, version 0.0.4.

The output is the same as that of prometheus-client, byte for byte, but several times faster: the labels of a daemon
rarely change, and prometheus-client checks and escapes them again at every scrape.
"""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.core import Metric
from prometheus_client.utils import floatToGoString

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
Labels = tuple[tuple[str, str], ...]


class Exposition:
    """Keeps the formatted labels of the last scrape for the next one."""

    def __init__(self) -> None:
        self._formatted: dict[Labels, str] = {}

    def render(self, families: Iterable[Metric]) -> bytes:
        """ValueError for other types than gauges, counters and histograms, and for samples with a timestamp."""
        lines: list[str] = []
        previous = self._formatted
        self._formatted = {}
        for family in families:
            if family.type not in ("gauge", "counter", "histogram"):
                raise ValueError(f"{family.name}: type {family.type} is not supported")
            name = f"{family.name}_total" if family.type == "counter" else family.name
            text = family.documentation.replace("\\", "\\\\").replace("\n", "\\n")
            lines.append(f"# HELP {name} {text}\n# TYPE {name} {family.type}\n")
            for sample in family.samples:
                if sample.timestamp is not None:
                    raise ValueError(f"{sample.name}: timestamps are not supported")
                labels = tuple(sample.labels.items())
                text = previous.get(labels) or self._formatted.get(labels) or _format_labels(labels)
                self._formatted[labels] = text
                lines.append(f"{sample.name}{text} {floatToGoString(sample.value)}\n")  # type: ignore[no-untyped-call]
        return "".join(lines).encode()


def _format_labels(labels: Labels) -> str:
    pairs = [f'{name}="{_escape(value)}"' for name, value in sorted(labels)]
    return f"{{{','.join(pairs)}}}" if pairs else ""


def _escape(value: str) -> str:
    return value.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')
