"""Apply the settings of the cluster file to the checks that the programs describe, and create these checks."""

from __future__ import annotations

from dataclasses import replace

from yrnode.config.cluster import CheckSettings, Cluster
from yrnode.model.check_params import TimingParams
from yrnode.model.check_result import CheckResult, not_tested
from yrnode.model.errors import UsageError
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.base.program import CheckDescription
from yrnode.programs.registry import PROGRAMS


def list_checks() -> dict[str, CheckDescription]:
    """Return the health checks by their keys under `checks` in the cluster file."""
    return {f"{kind}.{check.name}": check for kind, program in PROGRAMS.items() for check in program.checks}


class _SwitchedOffCheck(Check):
    """Takes the place of a check that must send no test request.

    measurements: `refused`, because a hang must be found without test requests, as with a server that rejects them.
    """

    async def probe(self, subject: CheckSubject) -> CheckResult:
        return not_tested(self.spec.off_reason or "", refused=1)


def create_check(kind: str, spec: CheckSpec, context: CheckContext) -> Check:
    """Create a health check for a component of this kind."""
    if spec.off_reason is not None:
        return _SwitchedOffCheck(spec, context)
    return list_checks()[f"{kind}.{spec.name}"].create(spec, context)


def reject_unknown_checks(cluster: Cluster) -> None:
    """Raise UsageError if `checks` of the cluster file names a check, or a setting of it, that does not exist."""
    known = list_checks()
    errors = []
    for key, settings in cluster.checks.items():
        if key not in known:
            similar = [name for name in known if name.startswith(f"{key.partition('.')[0]}.")] or list(known)
            errors.append(f"checks.{key}: there is no such check; use one of {', '.join(similar)}")
        elif settings.stall_timeout is not None and not known[key].has_stall_timeout:
            errors.append(f"checks.{key}.stall_timeout: this check does not have it; remove it")
        elif settings.mode == "off" and not known[key].sends_requests:
            names = ", ".join(name for name, check in known.items() if check.sends_requests)
            errors.append(f"checks.{key}.mode: only {names} can be off; use observe")
    if errors:
        raise UsageError(*errors)


def apply_check_settings(cluster: Cluster, spec: ComponentSpec) -> ComponentSpec:
    """Give all checks the periods, timeouts, thresholds and modes of the cluster file."""
    known = list_checks()
    checks = (
        _configure_check(cluster, spec.kind, check, known[f"{spec.kind}.{check.name}"]) for check in spec.checks
    )
    return replace(spec, checks=tuple(checks))


def _configure_check(cluster: Cluster, kind: str, check: CheckSpec, description: CheckDescription) -> CheckSpec:
    settings = cluster.checks.get(f"{kind}.{check.name}") or CheckSettings()
    check = description.configure(_apply_settings(check, settings), settings)
    switches = [f"{kind}.{name}" for name in (check.name, description.off_with) if name]
    off = next((key for key in switches if key in cluster.checks and cluster.checks[key].mode == "off"), None)
    if off is not None:
        check = replace(check, off_reason=f"{off} is switched off")
    if check.off_reason is not None and not description.acts_when_off:
        check = replace(check, triggers_restart=False)
    return check


def _apply_settings(check: CheckSpec, settings: CheckSettings) -> CheckSpec:
    if settings.stall_timeout is not None:
        check = replace(check, params={**check.params, **TimingParams(stall_timeout_s=settings.stall_timeout)})
    return replace(
        check,
        period_s=settings.period or check.period_s,
        gate_period_s=min(check.gate_period_s, settings.period or check.gate_period_s),
        timeout_s=settings.timeout or check.timeout_s,
        failure_threshold=settings.failures or check.failure_threshold,
        success_threshold=settings.successes or check.success_threshold,
        triggers_restart=check.triggers_restart and settings.mode != "observe",
    )
