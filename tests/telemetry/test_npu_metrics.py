"""The health and the memory of the NPUs as metrics."""

from dataclasses import replace

from tests.policy.snapshots import snapshot
from yrnode.model.npu import Npu, NpuSample
from yrnode.telemetry.gauges import Gauges


def read_series(npus):
    gauges = Gauges("n0")
    gauges.set_node(replace(snapshot(), npus=npus))
    samples = (sample for family in gauges.list_families() for sample in family.samples)
    return {(s.name, s.labels["npu"], s.labels.get("health")): s.value for s in samples if "npu" in s.labels}


def test_each_npu_has_one_health_and_its_memory():
    series = read_series(NpuSample((Npu(0, "910B3", "Alarm", 3, 64), Npu(1, "910B3", "UNKNOWN", 0, 64)), 0.0))
    assert {key: value for key, value in series.items() if value} == {
        ("yrnode_npu_health", "0", "Alarm"): 1,
        ("yrnode_npu_health", "1", "UNKNOWN"): 1,
        ("yrnode_npu_memory_used_bytes", "0", None): 3,
        ("yrnode_npu_memory_total_bytes", "0", None): 64,
        ("yrnode_npu_memory_total_bytes", "1", None): 64,
    }
    assert series["yrnode_npu_health", "0", "OK"] == 0


def test_without_a_sample_there_is_no_series():
    assert read_series(None) == read_series(NpuSample((), 0.0)) == {}
