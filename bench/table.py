"""Format the rows as a table."""

from __future__ import annotations

from collections.abc import Iterable

from bench.result import Peer, Row

HEAD = ("name", "value", "stat", "n", "p50", "p99", "target", "met", "peers")


def format_table(rows: Iterable[Row]) -> str:
    """One line per row, followed by the notes."""
    rows = list(rows)
    cells = [HEAD, *(_cells(row) for row in rows)]
    widths = [max(len(line[i]) for line in cells) for i in range(len(HEAD))]
    lines = ["  ".join(c.ljust(w) for c, w in zip(line, widths, strict=True)).rstrip() for line in cells]
    notes = [f"{row.name}: {text}" for row in rows for text in _notes(row)]
    return "\n".join([*lines, *(["", *notes] if notes else [])])


def _cells(row: Row) -> tuple[str, ...]:
    values, unit = row.json(), row.line.unit
    sign = "<=" if row.line.inclusive else "<"
    return (
        row.name,
        "-" if values["value"] is None else f"{values['value']:g} {unit}",
        row.stat,
        str(values["n"]),
        "-" if values["p50"] is None else f"{values['p50']:g}",
        "-" if values["p99"] is None else f"{values['p99']:g}",
        "-" if row.line.target is None else f"{sign} {row.line.target:g}",
        {True: "yes", False: "NO", None: "-"}[row.met],
        ", ".join(_peer(p, row.value) for p in row.peers) or "-",
    )


def _peer(p: Peer, own: float | None) -> str:
    if p.value is None:
        return f"{p.name} -"
    ratio = f", yrnode {own / p.value:.2f} x" if own and p.value else ""
    return f"{p.name} {p.json()['value']:g} (n {p.n}{ratio})"


def _notes(row: Row) -> Iterable[str]:
    if row.note:
        yield row.note
    for p in row.peers:
        if p.reason:
            yield f"{p.name}: {p.reason}"
