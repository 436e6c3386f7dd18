"""After two failed starts that nothing explains, a group tries once with empty directories for compiled files."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import add_problem, cluster
from tests.policy.snapshots import RANKS, record, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.policy.components.restart import HOST_CHECK
from yrnode.policy.group import coupling, decision
from yrnode.policy.group.failed_starts import must_recompile

FAILED = Cause(Reason.START_FAILED, "did not start", component=RANKS[0])
CRASHED = replace(FAILED, reason=Reason.EXITED)
LATE = replace(FAILED, reason=Reason.START_TIMEOUT)


def list_records(causes, change=lambda s: s):
    last = record()
    for cause in causes:
        running = record(cause=last.cause, failures=last.failures, longest_start_s=last.longest_start_s)
        s = change(cluster(running, view(RANKS[0], exit_cause=cause)))
        last = decision.preview_record_update(s.groups["serve"], s).record
        yield last


TRIES = {
    "only once": ([FAILED] * 6, [2]),
    "a crash is no failed start": ([CRASHED, FAILED, FAILED], [3]),
    "not in a row": ([FAILED, CRASHED, FAILED], []),
    "again after it has served": ([FAILED, FAILED, CRASHED, FAILED, FAILED], [2, 5]),
    "it waits for a stale lock": ([LATE, LATE], [2]),
    "it works until its longest limit": ([replace(LATE, worked_s=s) for s in (60, 120, 120, 120)], [4]),
    "a full disk": ([replace(FAILED, reason=Reason.DISK_FULL)] * 3, []),
    "a broken NPU": ([replace(FAILED, error="device-unavailable")] * 3, []),
    "a service of the group": ([replace(FAILED, component="service/serve/ray")] * 3, []),
}


@pytest.mark.parametrize(("causes", "expected"), TRIES.values(), ids=TRIES)
def test_the_failures_after_which_it_recompiles(causes, expected):
    records = dict(enumerate(list_records(causes), 1))
    assert [number for number, found in records.items() if must_recompile(found)] == expected
    assert [number for number, found in records.items() if "empty directory" in found.cause.message] == expected


@pytest.mark.parametrize(
    "add_fault",
    [
        lambda s: replace(s, node_checks={HOST_CHECK: CheckHistory(failing=True)}),
        lambda s: add_problem(s, Reason.HOST_FAULT),
    ],
    ids=["here", "on another node"],
)
def test_a_fault_of_a_host_explains_the_failures(add_fault):
    assert not any(map(must_recompile, list_records([FAILED] * 3, add_fault)))


def test_coupled_groups_try_together():
    following = (coupling.create_following_record(record(), "serve", first) for first in list_records([FAILED] * 3))
    assert list(map(must_recompile, following)) == [False, True, False]
