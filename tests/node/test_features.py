"""The supervision of a node depends on no feature."""

import sys
from contextlib import contextmanager

import pytest

from tests.api.fake_node_handle import snapshot
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureSet, load_feature


class Unbuildable(DaemonFeature):
    name = "unbuildable"

    def __init__(self, context):
        raise ValueError


class Broken(DaemonFeature):
    name = "broken"

    def _fail(self, *_):
        raise ValueError

    observe = set_metrics = add_status = close = _fail


class Counting(DaemonFeature):
    name = "counting"
    gauges = {"observed": ("", "How often it has observed.")}  # noqa: RUF012

    def __init__(self, calls):
        self._calls = calls

    def observe(self, overview, snapshot):
        self._calls.append("observe")

    def set_metrics(self, families, snapshot):
        families.set("observed", self._calls.count("observe"))

    def add_status(self, status):
        status["counting"] = True

    async def close(self):
        self._calls.append("close")


def test_a_feature_whose_module_is_missing_only_fails_to_start(monkeypatch):
    monkeypatch.setitem(sys.modules, "yrnode.features.requests.feature", None)
    kind = load_feature("requests")
    with pytest.raises(ImportError):
        kind(None)


async def test_an_error_of_a_feature_is_reported_and_affects_no_other():
    calls, errors, status = [], [], {}

    @contextmanager
    def catch(step):
        try:
            yield
        except (ValueError, RuntimeError):
            errors.append(step)

    features = FeatureSet(catch)
    features.start([Unbuildable, Broken, Counting, Broken], calls)
    features.observe(None, snapshot())
    features.add_status(status)
    (family,) = features.collect_metrics("n0", snapshot())
    await features.close()
    assert [(sample.name, sample.value) for sample in family.samples] == [("yrnode_observed", 1)]
    assert (calls, status) == (["observe", "close"], {"counting": True})
    assert errors == ["unbuildable", *["broken"] * 8]
    features.observe(None, snapshot())
    assert errors.count("unbuildable") == 2
