"""Add the old metrics and labels."""

import copy
from collections.abc import Iterable, Iterator

from prometheus_client.core import Metric, Sample

from yrnode.deprecated import names

_OLD_NAMES = {new: old for old, new in names.METRICS.items()}


def add_deprecated_metrics(families: Iterable[Metric]) -> Iterator[Metric]:
    """Yield every metric with its old labels, and once more under its old name if it has one."""
    for family in families:
        yield _copy_metric(family, family.name)
        if old_name := _OLD_NAMES.get(family.name):
            old = _copy_metric(family, old_name)
            old.documentation = f"Deprecated: use {family.name}."
            yield old


def _copy_metric(family: Metric, name: str) -> Metric:
    own_labels = names.LABELS.get(name, {})
    added = names.LABELS[""] | own_labels
    replaced = own_labels.values() if name != family.name else ()
    copied = copy.copy(family)
    copied.name = name
    copied.samples = []
    for sample in family.samples:
        labels = {label: value for label, value in sample.labels.items() if label not in replaced}
        for old, new in added.items():
            if (value := sample.labels.get(new)) is not None:
                labels[old] = names.VALUES.get((old, new), {}).get(value, value)
        copied.samples.append(Sample(name + sample.name.removeprefix(family.name), labels, sample.value))
    return copied
