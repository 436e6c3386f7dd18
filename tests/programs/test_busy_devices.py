"""A rank waits while npu-smi shows that the memory of its NPU is in use."""

import os
import time
from dataclasses import replace

import pytest

from tests.policy.snapshots import RANKS, view
from tests.programs.preflight.test_ascend_versions import tool
from yrnode.model.cause import Reason
from yrnode.programs.vllm.lifecycle.group_members import MAX_WAIT_S, DeviceMonitor

NPU_SMI = """
echo "| 0     910B3     | OK            | 166.9       38         0    / 0      |"
echo "| 0               | 0000:9B:00.0  | 0           0    / 0   $used/ 65536  |"
echo "| NPU     Chip    | Process id    | Process name  | Process memory(MB)   |"
echo "| 0       0       | 4711          | python        | 59000                |"
"""


@pytest.mark.parametrize(
    ("used_mb", "waited_s", "waits"),
    [(62498, 0, True), (62498, 60, True), (62498, MAX_WAIT_S, False), (3400, 0, False)],
)
async def test_a_busy_device_is_awaited_for_a_limited_time(tmp_path, used_mb, waited_s, waits):
    tool(tmp_path, "npu-smi", f"used={used_mb}{NPU_SMI}")
    rank = view(RANKS[0], since=time.monotonic() - waited_s)
    spec = replace(rank.spec, device_shares={0: 0.9}, env={"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    cause = await DeviceMonitor().find_busy_device(replace(rank, spec=spec))
    assert (cause and cause.reason) is (Reason.DEVICE_BUSY if waits else None)
    assert ("pid 4711" in str(cause)) is waits
