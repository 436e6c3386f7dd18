"""Tables for the generated pages."""

from collections.abc import Iterable


def format_table(columns: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    lines = [list(columns), *([str(cell).replace("|", "\\|") for cell in row] for row in rows)]
    header, *others = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join((header, "|" + "---|" * len(lines[0]), *others))
