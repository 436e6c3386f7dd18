"""Which findings of the host become problems, while everything runs and while a rank cannot start."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Failure
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RevisionView
from yrnode.node.runner import host_watch
from yrnode.node.state import NodeState
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.etcd.preflight_certificates import evaluate_certificates
from yrnode.programs.vllm.preflight.npus import evaluate_npus
from yrnode.telemetry.events import EventLog

REQUIRED = {0: 0.9, 1: 0.9}


def npus(*devices, alarms=(), health="Alarm"):
    rows = ["| NPU Name | Health | Power(W) |"]
    for number in devices:
        rows.append(f"| {number} 910B3 | {health if number in alarms else 'OK'} | 91.0 |")
        rows.append("| 0 | 0000:C1:00.0 | 3400 / 65536 |")
    return evaluate_npus(CommandResult("\n".join([*rows, "| NPU Chip | Process id |"])), REQUIRED, True)


GOOD = npus(0, 1)
ALARM = npus(0, 1, alarms=[1])
CRITICAL = npus(0, 1, alarms=[1], health="Critical")
WARNING = npus(0, 1, alarms=[1], health="Warning")
RENUMBERED = npus(4, 5)
SILENT = evaluate_npus(CommandResult("", "no answer", timed_out=True), REQUIRED, True)
NO_DRIVER = evaluate_npus(CommandResult("", "exit code 187: dcmi module initialize failed"), REQUIRED, True)
EXPIRING = [evaluate_certificates(Path("node.crt"), 86400, 0, "renew it")]
WARN_ONLY = [Finding.start_blocker("models", "does not exist")]


class WatchedHost:
    """A node with one rank and one check."""

    def __init__(self, context):
        self.found = []
        self.spec = next(spec for spec in context.specs if spec.group)
        self.state = NodeState({})
        self.install("first")
        self.watch = host_watch.HostWatch(self.state, EventLog(None), lambda _: context)

    def install(self, revision):
        self.state.revisions = RevisionView(installed={self.spec.rollout_target: revision})

    def fail_start(self):
        view = ComponentView(self.spec, ComponentState.BACKOFF, 0.0, failure_count=1)
        self.state.adopt_component(replace(view, last_failure=Failure(0.0, Cause(Reason.START_FAILED, "exited"))))

    async def check(self, *results):
        """Return the problems after the last result."""
        for found in results:
            self.found = found
            await self.watch.check_host()
        return [problem.cause for source in self.state.problems.values() for problem in source.values()]


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = WatchedHost(create_context(tmp_path, f"{CLUSTER}warn_only: [models]"))
    checks = [("NPUs", lambda _: host.found)]
    monkeypatch.setattr(host_watch, "list_checks", lambda _: checks)
    monkeypatch.setattr(host_watch, "list_fault_checks", lambda: checks)
    return host


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ([GOOD, ALARM], "device 1 is Alarm"),
        ([ALARM, GOOD, ALARM], "device 1 is Alarm"),
        ([GOOD, npus(0, 1, alarms=[0, 1])], "device 0 is Alarm; device 1 is Alarm"),
        ([ALARM, npus(0, 1, alarms=[0, 1])], "device 0 is Alarm; device 1 is Alarm"),
        ([ALARM, ALARM], "device 1 is Alarm"),
        ([CRITICAL, CRITICAL], "device 1 is Critical"),
        ([ALARM, ALARM, CRITICAL], "device 1 is Critical"),
        ([GOOD, npus(0, 2, 3)], "npu-smi shows devices 0, 2, 3, not 1"),
        ([GOOD, NO_DRIVER, NO_DRIVER], "dcmi module initialize failed"),
        ([EXPIRING, EXPIRING], EXPIRING[0].message),
        ([GOOD, ALARM, SILENT], "device 1 is Alarm"),
        pytest.param([GOOD, SILENT, SILENT, GOOD, GOOD], "no answer", id="a blocked tool is started more rarely"),
    ],
)
async def test_a_change_of_the_host_is_a_problem_with_the_words_of_its_tool(host, results, text):
    (cause,) = await host.check(*results)
    assert cause.reason is Reason.HOST_CHANGED
    assert cause.message.endswith(text)
    assert not await host.check(GOOD)


@pytest.mark.parametrize(
    "results", [[WARNING] * 2, [GOOD, SILENT], [GOOD, WARN_ONLY], [SILENT, RENUMBERED, RENUMBERED], [NO_DRIVER] * 3]
)
async def test_these_results_are_no_change(host, results):
    assert not await host.check(*results)


async def test_a_change_outlasts_a_rollout(host):
    (cause,) = await host.check(GOOD, ALARM)
    host.install("second")
    assert await host.check(ALARM, ALARM) == [cause]


@pytest.mark.parametrize(("before", "after"), [(GOOD, npus(0)), (npus(0), npus(0)), (GOOD, npus(0, 2, 3))])
async def test_a_missing_npu_explains_a_failed_start_until_it_returns(host, before, after):
    await host.check(before)
    host.fail_start()
    assert host.watch.is_due()
    (cause,) = await host.check(after)
    assert cause.reason is Reason.HOST_FAULT
    assert ", not 1" in cause.message
    assert "check the hardware" in cause.message
    assert not await host.check(GOOD, GOOD)
    assert host.state.node_checks["host"].consecutive_successes == 1


async def test_the_numbers_of_a_container_explain_no_failed_start(host):
    host.fail_start()
    assert not await host.check(RENUMBERED, RENUMBERED)


async def test_a_silent_tool_is_no_problem_after_a_good_start(host):
    await host.check(GOOD)
    host.fail_start()
    assert await host.check(*[SILENT] * 6)
    host.state.adopt_component(ComponentView(host.spec, ComponentState.READY, 0.0))
    assert not await host.check(GOOD)
