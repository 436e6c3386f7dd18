"""Run the checks of this host: those of every node, and those that the programs describe. They change nothing."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.model.blockers import PROTECTIVE
from yrnode.model.spec import ComponentSpec
from yrnode.programs import filter_checks
from yrnode.programs.base.preflight import (
    accounts,
    clock_sync,
    directories,
    file_systems,
    network,
    peer_api,
    ports,
    programs,
)
from yrnode.programs.base.preflight.finding import (
    Checks,
    Executable,
    Finding,
    HostCheck,
    PreflightContext,
    Severity,
    Stage,
    apply_warn_only,
)
from yrnode.programs.base.preflight.parallel import (
    QUICK_TIMEOUT_S,
    NamedChecks,
    drop_wrong_summaries,
    run_concurrently,
)
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.inherited_variables import describe_dropped_variables, describe_unexported_variables
from yrnode.programs.registry import PROGRAMS
from yrnode.programs.vllm.preflight.api_keys import KeyProblem, find_key_problems

FULL_TIMEOUT_S = 8.0
QUERIES_TIMEOUT_S = 20.0


def _check_programs(context: PreflightContext) -> list[Finding]:
    return programs.check_programs(list_executables(context.host))


def check_group_kill(context: PreflightContext) -> list[Finding]:
    """Warn if an out-of-memory kill ends the whole container.

    Only in a container does the topmost visible control group have this file.
    """
    if context.read_host_file("/sys/fs/cgroup/memory.oom.group").strip() != "1":
        return []
    message = "an out-of-memory kill affects all processes of this container, including yrnode"
    return [Finding.warning("OOM killer", message, "memory.oom.group 0", "set singleProcessOOMKill of the kubelet")]


GENERAL_CHECKS: dict[Stage, Checks] = {
    Stage.START: {
        programs.NAME: _check_programs,
        "accounts": accounts.check_account_setup,
        ports.NAME: ports.check_ports,
    },
    Stage.WATCH: {
        programs.NAME: _check_programs,
        "clock": clock_sync.check_clock_sync,
    },
    Stage.LAUNCH: {filter_checks.NAME: filter_checks.check_installation},
    Stage.FULL: {filter_checks.NAME: filter_checks.check_inner_ports},
    Stage.RESTART: {"network": network.check_network},
    Stage.QUICK: {
        "OOM killer": check_group_kill,
        ports.RANGE: ports.check_port_range,
        "network": network.check_network,
        peer_api.NAME: peer_api.check_peer_api,
        "clock": clock_sync.check_clock_sync,
        "disks": file_systems.check_file_systems,
        accounts.NAME: accounts.check_accounts,
        programs.WRITABLE: lambda context: programs.check_writable_programs(context, list_executables(context.host)),
    },
}


def list_checks(*stages: Stage) -> NamedChecks:
    """List for each stage the general checks, and then those of the programs in the order in which they start."""
    checks: list[tuple[str, HostCheck]] = []
    for stage in stages:
        checks += GENERAL_CHECKS.get(stage, {}).items()
        for program in PROGRAMS.values():
            checks += program.list_host_checks(stage).items()
    return checks


def list_executables(host: Host) -> list[Executable]:
    return [executable for program in PROGRAMS.values() for executable in program.list_executables(host)]


def describe_variables(host: Host, specs: Collection[ComponentSpec]) -> list[str]:
    """Return one line for each group of variables without effect."""
    ignored = (line for program in PROGRAMS.values() for line in program.describe_ignored_variables(host, specs))
    return [*describe_dropped_variables(host, specs), *describe_unexported_variables(host), *ignored]


def list_missing_keys(host: Host) -> list[KeyProblem]:
    """List the API keys that are empty, lost or only the name of a variable. The call blocks."""
    return [problem for problem in find_key_problems(host) if problem.is_missing]


def run_start_checks(context: PreflightContext) -> list[Finding]:
    found = apply_warn_only(directories.check_directories(context), context.host.cluster)
    is_usable = not any(finding.blocks_start for finding in found)
    for name, check in list_checks(Stage.START):
        # The other checks need usable directories.
        if is_usable or name == directories.NAME:
            found += check(context)
    return apply_warn_only(drop_wrong_summaries(found), context.host.cluster)


def evaluate_start(
    host: Host,
    specs: Sequence[ComponentSpec],
    optional: Collection[str] = (),
    has_served: Callable[[str], bool] = lambda _: False,
    find_served: Callable[[str], Cluster | None] = lambda _: None,
    *,
    only_protective: bool = False,
) -> tuple[list[str], list[str]]:
    """Return the reasons for `yrnode run` not to start, and the warnings, blockers first.

    `optional`: the components without which the node starts. `has_served`, `find_served`: as in the context.
    `only_protective`: a blocker is only a warning, unless it protects data or security.
    """
    is_running = directories.is_node_running(host)
    context = PreflightContext(host, specs, is_running, has_served=has_served, find_served=find_served)
    found = run_start_checks(context)

    def list_reasons() -> list[str]:
        # Running components must be adopted, whatever is wrong with the host by now.
        if context.node_running:
            return []
        blockers = (f for f in found if f.blocks_start and f.component not in optional)
        return [f.line for f in blockers if f.name in PROTECTIVE or not only_protective]

    if reasons := list_reasons():
        return reasons, []
    found += run_concurrently(list_checks(Stage.QUICK), context, QUICK_TIMEOUT_S)
    if not context.node_running:
        found += run_concurrently(list_checks(Stage.LAUNCH), context, FULL_TIMEOUT_S)
    found = apply_warn_only(found, host.cluster)
    problems = [f for severity in (Severity.BLOCKER, Severity.WARNING) for f in found if f.severity is severity]
    reasons = list_reasons()
    return reasons, [finding.line for finding in problems if finding.line not in reasons]


def find_revision_problem(
    context: PreflightContext,
    running: PreflightContext | None,
    own_ports: Collection[int],
    optional: Collection[str] = (),
) -> str:
    """Return why this node cannot run a new revision, or an empty string.

    A blocker that does not certainly prevent a start counts only if the `running` revision does not have it too.
    `own_ports`: those of the running revisions, which count as free. `optional`: the components whose
    problems do not count.
    """
    # A process of this node that is just ending cannot be identified as the holder of its port.
    specs = [
        replace(s, required_ports=tuple(p for p in s.required_ports if p.port not in own_ports))
        for s in context.specs
    ]
    blockers = [f for f in _find_blockers(replace(context, specs=specs)) if f.component not in optional]
    if certain := [finding for finding in blockers if finding.blocks_start]:
        return certain[0].line
    known = (
        {f.name for f in _find_blockers(running) if f.component not in optional} if blockers and running else set()
    )
    return next((finding.line for finding in blockers if running and finding.name not in known), "")


def _find_blockers(context: PreflightContext) -> list[Finding]:
    checks = [("start", run_start_checks), *list_checks(Stage.QUICK, Stage.REVISION, Stage.LAUNCH)]
    found = apply_warn_only(run_concurrently(checks, context, FULL_TIMEOUT_S), context.host.cluster)
    return [finding for finding in found if finding.severity is Severity.BLOCKER]


def list_restart_findings(context: PreflightContext, groups: Collection[str]) -> list[Finding]:
    """Return the findings that concern the next start of these groups' ranks on this host."""
    if not any(spec.group in groups for spec in context.specs):
        return []
    found = run_concurrently(list_checks(Stage.RESTART), context, QUICK_TIMEOUT_S)
    return apply_warn_only((f for f in found if not f.group or f.group in groups), context.host.cluster)


def list_fault_checks() -> NamedChecks:
    """Return the checks that may explain a failed start. The runner itself waits for ports and directories."""
    stages = (Stage.START, Stage.QUICK, Stage.LAUNCH, Stage.REVISION, Stage.FULL, Stage.WATCH)
    named = dict.fromkeys(list_checks(*stages))
    return [(name, check) for name, check in named if name not in (ports.NAME, directories.NAME)]


def run_all_checks(context: PreflightContext, compare_nodes: HostCheck | None = None) -> list[Finding]:
    """Run all checks. `compare_nodes` reads the other nodes from a running daemon; by default, etcd is read."""
    # Imported here, because a starting daemon does not need it.
    from yrnode.programs import node_differences

    # A running daemon uses the ports and directories itself.
    checks: list[tuple[str, HostCheck]] = [] if compare_nodes else [("start", run_start_checks)]
    checks += list_checks(Stage.QUICK, Stage.FULL, Stage.REVISION)
    found = network.check_node_address(context)
    # A connection from a duplicate address would divert the traffic of the real node.
    if not any(finding.severity is Severity.BLOCKER for finding in found):
        checks.append((node_differences.NAME, compare_nodes or node_differences.check_node_differences))
    found += run_concurrently(checks, context, FULL_TIMEOUT_S)
    return found + run_concurrently(list_checks(Stage.QUERY), context, QUERIES_TIMEOUT_S)
