"""`yrnode availability`, and `yrnode incidents --since`."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from tests.api.fake_node_handle import FakeNodeHandle
from tests.api.incident_states import emit_incident
from tests.api.timelines import create_day
from tests.cli.command_line import run_command
from yrnode.model.event import EventType

pytestmark = pytest.mark.usefixtures("api", "beijing_time")
MARCH_2 = 1_740_844_800
"""2025, at midnight in Beijing."""


async def test_the_totals_and_the_causes(node: FakeNodeHandle, file: Path) -> None:
    node.timeline = create_day(MARCH_2)
    code, out, _ = await run_command(
        "availability", "--since", "2025-03-01", "--until", "2025-03-02", "--config", file
    )
    assert (code, [re.sub(r"  +", " | ", line) for line in out.splitlines()]) == (
        0,
        [
            "cluster lab: 98.5 % available (98.995 % without planned outages) "
            "from 2025-03-01 03:50:00 to 2025-03-02 00:00:00",
            "requests in flight on failed components: 31, and an unknown number in 1 incident",
            "",
            "STATE | MINUTES | UNPLANNED | PLANNED",
            "not serving | 18.0 | 12.0 | 6.0",
            "reduced | 78.0 | 78.0 | 0.0",
            "serving | 1104.0",
            "unknown | 10.0",
            "",
            "BEGAN | LENGTH | STATE | KIND | AFFECTED | CAUSE",
            "2025-03-01 18:50:00 | 10 min | unknown | - | - | no daemon has recorded this time",
            "2025-03-01 18:44:00 | 6 min | not serving | planned | blue | "
            "blue is stopped (stop requested by root on n1: | [31m<b>new rack)",
            "2025-03-01 09:32:00 | 48 min | reduced | unplanned | green | "
            "green/6: node n3 lost its power or its network",
            "2025-03-01 09:20:00 | 12 min | not serving | unplanned | blue, green | "
            "blue/4: rank/blue/0 on n1 was killed",
            "2025-03-01 08:50:00 | 30 min | reduced | unplanned | green | "
            "green/6: node n3 lost its power or its network",
        ],
    )


async def test_the_intervals_of_the_json_fill_the_window(node: FakeNodeHandle, file: Path) -> None:
    node.timeline = create_day(time.time())
    report = json.loads((await run_command("availability", "--since", "0.5d", "-o", "json", "--config", file))[1])
    intervals = report["intervals"]
    assert [interval["since"] for interval in intervals] == [report["since"], *(i["until"] for i in intervals[:-1])]
    assert intervals[-1]["until"] == report["until"]
    assert report["not_serving"] == {"planned_s": 360, "unplanned_s": 0}


async def test_a_cluster_that_has_never_served(file: Path) -> None:
    code, out, _ = await run_command("availability", "--config", file)
    assert (code, out) == (
        0,
        "cluster lab: no record of this time; the history begins when the cluster first serves\n",
    )


@pytest.mark.parametrize(
    "words", [("--since", "7"), ("--since", "2025-13-01"), ("--since", "1e9d"), ("--until", "8d"), ("-n", "x")]
)
async def test_a_wrong_time_gets_one_line(file: Path, words: tuple[str, str]) -> None:
    code, out, err = await run_command("availability", *words, "--config", file)
    assert (code, out, len(err.splitlines())) == (2, "", 1)


async def test_incidents_since_a_time_point_to_the_outages_that_they_lack(node: FakeNodeHandle, file: Path) -> None:
    node.timeline = create_day(time.time())
    emit_incident(node, "n1/7", EventType.INCIDENT_CLOSED)
    out = (await run_command("incidents", "--since", "12h", "--config", file))[1]
    assert re.search(
        "n1/7.*the cluster did not serve for 6 min .6 min planned. since .*; see yrnode availability", out, re.S
    )
    assert (await run_command("incidents", "--since", "2999-01-01", "--config", file))[1] == "no incidents\n"
