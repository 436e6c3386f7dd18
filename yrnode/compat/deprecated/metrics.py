"""The old names and labels of the metrics."""

from collections.abc import Mapping, Sequence

from yrnode.compat.deprecated import names

Columns = Mapping[str, Sequence[str]]
"""By label: its value in each series of a metric."""
_OLD_NAMES = {new: old for old, new in names.METRICS.items()}


def find_old_name(metric: str) -> str | None:
    return _OLD_NAMES.get(metric)


def add_old_labels(metric: str, columns: Columns) -> Columns:
    return {**columns, **_derive_columns(columns, names.LABELS[""] | names.LABELS.get(metric, {}))}


def rename_labels(old_metric: str, columns: Columns) -> Columns:
    """Under its old name, a metric has the old labels instead of today's."""
    labels = names.LABELS.get(old_metric, {})
    kept = {label: values for label, values in columns.items() if label not in labels.values()}
    return kept | _derive_columns(columns, labels)


def _derive_columns(columns: Columns, labels: Mapping[str, str]) -> dict[str, Sequence[str]]:
    """`labels`: today's name by the old one."""
    derived: dict[str, Sequence[str]] = {}
    for old, new in labels.items():
        if new in columns:
            old_values = names.VALUES.get((old, new), {})
            derived[old] = [old_values.get(value, value) for value in columns[new]]
    return derived
