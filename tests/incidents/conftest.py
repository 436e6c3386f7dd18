"""The tests of a file share a cluster. A test that does not end with its recovery leaves a new one to the next."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.prometheus import PROMETHEUS, Prometheus, needs_prometheus, prometheus

pytest.register_assert_rewrite("tests.incidents.lab")

from tests.incidents.lab import ObservedMachines  # noqa: E402


@pytest.fixture(scope="module")
def running() -> Iterator[list[ObservedMachines]]:
    labs: list[ObservedMachines] = []
    yield labs
    for lab in labs:
        lab.close()


@pytest.fixture
def lab(request: pytest.FixtureRequest, running: list[ObservedMachines]) -> ObservedMachines:
    settings = replace(request.module.SETTINGS, **request.param)
    if running and not (running[0].is_reusable and running[0].settings == settings):
        running.pop().close()
    if not running:
        running.append(ObservedMachines(settings))
    running[0].begin_test()
    return running[0]


@pytest.fixture
def alerts(lab: ObservedMachines) -> Iterator[Prometheus]:
    """A real Prometheus on n0 that has scraped all nodes. It is new for each test, since some alerts last an hour."""
    if not PROMETHEUS:
        lab.is_reusable = True
        pytest.skip(needs_prometheus.kwargs["reason"])
    with lab["n0"].namespace.entered(), prometheus(nodes=lab.nodes) as server:
        server.wait_quiet()
        yield server
