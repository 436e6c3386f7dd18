"""Add the old metrics and labels."""

import copy
from collections.abc import Iterable, Iterator, Mapping

from prometheus_client.core import Metric, Sample

from yrnode.compat.deprecated import names

_OLD_NAMES = {new: old for old, new in names.METRICS.items()}


def add_deprecated_metrics(families: Iterable[Metric]) -> Iterator[Metric]:
    """Yield every metric with its old labels, and once more under its old name if it has one."""
    for family in families:
        labelled = _add_labels(family, names.LABELS[""] | names.LABELS.get(family.name, {}), keep_new=True)
        yield labelled
        if old_name := _OLD_NAMES.get(family.name):
            old = _add_labels(labelled, names.LABELS.get(old_name, {}), keep_new=False)
            old.name = old_name
            old.documentation = f"Deprecated: use {family.name}{'_total' if family.type == 'counter' else ''}."
            old.samples = [Sample(s.name.replace(family.name, old_name), s.labels, s.value) for s in old.samples]
            yield old


def _add_labels(family: Metric, labels: Mapping[str, str], keep_new: bool) -> Metric:
    """Return a copy. All samples of a metric have the same labels."""
    family = copy.copy(family)
    for old, new in labels.items():
        if family.samples and new in family.samples[0].labels:
            values = names.VALUES.get((old, new), {})
            family.samples = [Sample(s.name, s.labels.copy(), s.value) for s in family.samples]
            for sample in family.samples:
                value = sample.labels[new] if keep_new else sample.labels.pop(new)
                sample.labels[old] = values.get(value, value)
    return family
