"""How a folder of `features/` takes part in the daemon. No decision depends on a feature, nor on its errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from prometheus_client.core import Metric

from yrnode.explain.incidents.overview import Overview
from yrnode.model.action import Catch
from yrnode.model.http_route import Route
from yrnode.model.snapshot import Snapshot
from yrnode.node.coordination.node_registrar import NodeRegistrar
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.runner.runner_set import RunnerSet
from yrnode.node.state import NodeState
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.gauges import MetricFamilies, MetricTable

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class FeatureContext:
    """The parts of the daemon that a feature can use."""

    state: NodeState
    state_dir: Path
    run_dir: Path
    log_dir: Path
    events: EventLog
    library: RevisionLibrary
    store: Store
    keys: ClusterKeys
    registrar: NodeRegistrar
    runners: RunnerSet


class DaemonFeature:
    """A feature overrides the hooks that it needs, and its `feature.py` names the class `FEATURE`.

    Something that would need a further hook belongs to the core.
    """

    name: ClassVar[str]
    """For messages about its errors."""
    routes: ClassVar[Mapping[str, Route]] = {}
    """By `GET /PATH` or `POST /control/NAME`. The handlers are methods of the feature."""
    gauges: ClassVar[MetricTable] = {}
    counters: ClassVar[MetricTable] = {}

    def __init__(self, context: FeatureContext) -> None:
        """Read its files and start its tasks. The running components are adopted already."""

    def observe(self, overview: Overview, snapshot: Snapshot) -> None:
        """Follow the state of the cluster, at the end of each reconcile."""

    def set_metrics(self, families: MetricFamilies, snapshot: Snapshot) -> None:
        """Set the samples of its `gauges` and `counters` for one scrape."""

    def add_status(self, status: StatusJson) -> None:
        """Fill in its keys of the status."""

    async def close(self) -> None:
        """End its tasks, and save its state."""


def load_feature(folder: str) -> type[DaemonFeature]:
    """Import a feature. If this Python was built without a module that it needs, such as sqlite3, it cannot start."""
    try:
        kind: type[DaemonFeature] = import_module(f"yrnode.features.{folder}.feature").FEATURE
    except ImportError as e:
        error = e

        class UnloadedFeature(DaemonFeature):
            name = folder

            def __init__(self, context: FeatureContext) -> None:
                raise error

        return UnloadedFeature
    return kind


class FeatureSet:
    """The running features. Each hook is called in a context of `catch`, so that an error affects nothing else."""

    def __init__(self, catch: Catch) -> None:
        self._catch = catch
        self._features: list[DaemonFeature] = []
        self._start_errors: dict[str, Exception] = {}
        self.routes: dict[str, Route] = {}

    def start(self, kinds: Iterable[type[DaemonFeature]], context: FeatureContext) -> None:
        for kind in kinds:
            try:
                self.add(kind(context))
            except Exception as e:
                self._start_errors[kind.name] = e

    def add(self, feature: DaemonFeature) -> None:
        self._features.append(feature)
        for name, route in feature.routes.items():
            self.routes[name] = replace(route, handler=partial(route.handler, feature))

    def observe(self, overview: Overview, snapshot: Snapshot) -> None:
        # A feature that could not start stays off, so each reconcile reports its error.
        for name, error in self._start_errors.items():
            with self._catch(name):
                raise RuntimeError(f"it could not start: {error!r}") from error
        for feature in self._features:
            with self._catch(feature.name):
                feature.observe(overview, snapshot)

    def collect_metrics(self, node: str, snapshot: Snapshot) -> list[Metric]:
        metrics: list[Metric] = []
        for feature in self._features:
            with self._catch(feature.name):
                families = MetricFamilies(node, feature.gauges, feature.counters)
                feature.set_metrics(families, snapshot)
                metrics += families.list_families()
        return metrics

    def add_status(self, status: StatusJson) -> None:
        for feature in self._features:
            with self._catch(feature.name):
                feature.add_status(status)

    async def close(self) -> None:
        for feature in reversed(self._features):
            with self._catch(feature.name):
                await feature.close()
