"""A program and a check that exist only here are configured, run and judged through their description."""

from __future__ import annotations

import signal
import subprocess
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.policy.snapshots import view
from tests.programs.checks.conftest import create_context
from tests.programs.conftest import BASE, HostOf, by_name
from tests.support.waiting import until
from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckHistory, CheckResult, fail, ok
from yrnode.model.errors import UsageError
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.runner.prober import Prober
from yrnode.policy.components import health
from yrnode.policy.components.hang import find_hang
from yrnode.process.exit import ProcessExit
from yrnode.programs import specs
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.exit_causes import explain_by_last_message
from yrnode.programs.base.process_check import PROCESS, build_process_check
from yrnode.programs.base.program import CheckDescription, Program, UnexpectedExit
from yrnode.programs.base.rollout_rules import RolloutRules
from yrnode.programs.base.spec.host import Host
from yrnode.programs.health_checks import create_check, list_checks
from yrnode.programs.registry import PROGRAMS


class Probes(Counter[str]):
    """What the checks of the program share: how often each component was probed."""


class BlinkCheck(Check):
    """Passes once."""

    async def probe(self, subject: CheckSubject) -> CheckResult:
        probes = self.context.get_shared(Probes)
        probes[subject.component] += 1
        return ok("lit") if probes[subject.component] == 1 else fail(f"no {self.params['colour']} light")


def build_specs(host: Host) -> list[ComponentSpec]:
    blink = CheckSpec("blink", period_s=60.0, timeout_s=60.0, confirmed_by=("process",), params={"colour": "red"})
    paths = host.get_working_dir("beacon"), host.get_log_file("beacon")
    checks = build_process_check(), blink
    return [ComponentSpec("beacon", "beacon", Tier.SERVICE, ("sleep", "600"), {}, *paths, checks=checks)]


BEACON = Program(
    kind="beacon",
    build_specs=build_specs,
    rollout=RolloutRules(describe_targets=lambda *_: {}),
    explain_exit=explain_by_last_message,
    checks=(PROCESS, CheckDescription(name="blink", create=BlinkCheck, passes_if="it blinks", sends_requests=True)),
    list_newest_logs=lambda spec: [spec.working_dir / "own.log"],
)


@pytest.fixture(autouse=True)
def register(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PROGRAMS, BEACON.kind, BEACON)


def build_beacon(create_host: HostOf, checks: str = "") -> ComponentSpec:
    return by_name(create_host(f"{BASE}checks: {{{checks}}}\n"))["beacon"]


async def test_its_check_runs_with_the_settings_of_the_file_and_proves_a_hang(create_host: HostOf) -> None:
    spec = build_beacon(create_host, "beacon.blink: {period: 20ms, failures: 2}, beacon.process: {period: 20ms}")
    checks = {check.name: check for check in spec.checks}
    assert (checks["blink"].period_s, checks["blink"].failure_threshold) == (0.02, 2)
    histories = dict.fromkeys(checks, CheckHistory())

    def record(_: str, name: str, result: CheckResult) -> None:
        histories[name] = health.add_result(histories[name], result, 1.0, checks[name])

    def judge():
        return find_hang(replace(view("router"), spec=spec, checks=histories))

    process = subprocess.Popen(spec.argv)
    instance = SimpleNamespace(spec=spec, id="i1", pid=process.pid)
    prober = Prober(instance, create_context(), record, lambda: histories, 0.0)
    try:
        await until(lambda: histories["blink"].failing and histories["process"].passed, report=lambda: histories)
        assert judge() is None, "its process still runs"
        process.send_signal(signal.SIGSTOP)
        cause = await until(judge, report=lambda: histories)
    finally:
        await prober.close()
        process.kill()
        process.wait()
    assert (cause.reason, cause.component) == (Reason.HUNG, "beacon")
    assert cause.message == "hangs: checks blink and process fail together"
    assert cause.detail.startswith("no red light; ")


async def test_its_test_request_can_be_switched_off(create_host: HostOf) -> None:
    _, blink = build_beacon(create_host, "beacon.blink: {mode: off}").checks
    context = create_context()
    result = await create_check("beacon", blink, context).probe(CheckSubject("beacon", "i1", 1))
    assert (result.shown_status, result.detail) == ("unknown", "not tested, because beacon.blink is switched off")
    assert not context.get_shared(Probes)
    assert not blink.triggers_restart


@pytest.mark.parametrize(
    ("checks", "error"),
    [
        ("beacon.blinc: {}", "use one of beacon.process, beacon.blink"),
        ("beacon.process: {mode: off}", "beacon.blink can be off"),
    ],
)
def test_wrong_settings_of_its_checks_are_rejected(create_host: HostOf, checks: str, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        build_beacon(create_host, checks)


def test_its_exit_its_logs_and_its_documentation_come_from_the_description(create_host: HostOf) -> None:
    spec = build_beacon(create_host)
    cause = specs.explain_exit(UnexpectedExit(spec, ProcessExit(code=3), was_ready=True, lines=["no power"]))
    assert (cause.component, cause.message, cause.detail) == ("beacon", "exited with code 3", "no power")
    assert specs.list_output_files(spec) == [spec.log_file, spec.working_dir / "own.log"]
    assert list_checks()["beacon.blink"].passes_if == "it blinks"
