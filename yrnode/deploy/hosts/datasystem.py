"""Find the datasystems of all hosts, and stage the releases that `datasystem_choice.py` chooses for them."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI, name_release_link
from yrnode.deploy.hosts.datasystem_choice import DatasystemHost, Source, choose_defaults, choose_source
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.on_host.datasystem import DatasystemRequest, FoundDatasystems, RankPython, find_datasystems
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.errors import CommandFailed


def list_versions(cluster: Cluster, running: Cluster | None) -> list[str | None]:
    """Return `datasystem.version` of the file and of the running revision, as far as they have a cache.

    A new container or host starts with the running revision, so the hosts need the datasystems of both.
    """
    clusters = filter(None, (cluster, running))
    return list(dict.fromkeys(each.datasystem.version for each in clusters if each.datasystem.enabled))


def stage_first_datasystem(machines: Sequence[StagedMachine], cluster: Cluster, text: str) -> None:
    """Stage the datasystem that a first deployment of this file would choose. Raises HostsFailed."""
    hosts = run_on_all(machines, lambda machine: observe_host(machine, cluster, text, has_run_cache=False))
    defaults = choose_defaults(list(hosts.values()), [None])
    run_on_all(machines, lambda m: stage_datasystems(m, hosts[m.name], defaults[m.name], [None]))


def observe_host(machine: StagedMachine, cluster: Cluster, text: str, *, has_run_cache: bool) -> DatasystemHost:
    """Find what a prepared host has. Raises CommandFailed if the operator's wheel does not fit it."""
    container, bundles = machine.container, machine.supplies.bundles
    request = DatasystemRequest(text, machine.name, bool(container))
    found = machine.call(find_datasystems, request)
    changes_image = container is not None and container.changes_image
    host = DatasystemHost(
        machine.name,
        found,
        is_running=bool(container.found.active or container.found.replaced) if container else found.has_daemon,
        is_spare=machine.name in cluster.spares.nodes,
        # The image's own datasystem cannot replace the operator's.
        has_new_image=container is not None
        and (changes_image or not container.found.latest)
        and DSCLI not in machine.supplies.kept_programs,
    )
    if DSCLI in found.copies:
        host = replace(host, present=found.default_release)
    elif has_run_cache:
        before = _find_in_old_image(machine, request) if changes_image else found
        host = replace(host, present=before.default_release if before else None)
    if found.python is None and DSCLI not in bundles.programs:
        return host
    platform = _get_platform(machine, _require_python(found))
    return replace(
        host, given=bundles.list_given_datasystems(platform), locked=bundles.list_locked_datasystems(platform)
    )


def _find_in_old_image(machine: StagedMachine, request: DatasystemRequest) -> FoundDatasystems | None:
    """Return None for a stopped container whose image does not work, because the new one may be the repair."""
    container = machine.container
    if container is None:
        return None
    try:
        return machine.prepare_other(container.enter_present()).call(find_datasystems, request)
    except CommandFailed:
        if container.found.active:
            raise
        return None


def stage_datasystems(
    machine: StagedMachine, host: DatasystemHost, default: str, versions: Sequence[str | None]
) -> None:
    """Stage what the host lacks. `versions` are those of `list_versions`.

    Raises CommandFailed if it cannot get a release, unless its checks will report that it has no datasystem at all.
    """
    found = host.found
    has_default = False
    if None in versions:
        try:
            has_default = _stage_default(machine, host, default)
        except CommandFailed as e:
            if default in host.given or found.default_release not in (None, default) or _is_kept(machine):
                raise
            # The checks report the missing datasystem with this reason, and `init` leaves the cache out.
            machine.datasystem_problem = str(e)
    else:
        # Only a rollback to a revision without the key needs it.
        with contextlib.suppress(CommandFailed):
            has_default = _stage_default(machine, host, default)
    for version in filter(None, versions):
        if not (has_default and version == default):
            _stage_release(machine, host, name_release_link(version), version)
    used = versions[0] or default
    is_new = host.has_new_image or host.present is None
    if is_new and found.own and found.own.release not in ("", used):
        machine.datasystem_warning = (
            f"its own datasystem {found.own.release} is not used, because the cluster has {used}; "
            "to change that, set datasystem.version"
        )


def _stage_default(machine: StagedMachine, host: DatasystemHost, release: str) -> bool:
    """Give the host its default datasystem, and return whether that certainly has this release."""
    found = host.found
    if not found.is_searched:
        if release in host.given:
            # The checks warn that this copy is not used.
            _stage_release(machine, host, DSCLI, release)
        if release and found.default_release not in (None, "", release):
            problem = f"bin.dscli would be datasystem {found.default_release}, but the cluster has {release}"
            advice = f"releases cannot be mixed, so install {release} there, or remove bin.dscli to get a copy of it"
            raise CommandFailed(f"{problem}; {advice}")
        return found.default_release == release
    is_bare = found.default_release is None and release not in host.given
    if is_bare and found.python and found.python.has_sdk:
        raise CommandFailed(
            "yrnode copies no datasystem, because the ranks' Python already has the package yr.datasystem; "
            "set bin.dscli to the path of that package's dscli"
        )
    _stage_release(machine, host, DSCLI, release)
    return True


def _stage_release(machine: StagedMachine, host: DatasystemHost, link: str, release: str) -> None:
    found = host.found
    source = choose_source(host, link, release)
    if source is Source.KEPT:
        return
    if _is_kept(machine) and link in found.copies:
        path = machine.supplies.kept_programs[DSCLI]
        raise CommandFailed(f"its datasystem does not fit the ranks' Python, and {path} is not on this machine")
    if source is Source.WHEEL:
        python = _require_python(found)
        platform = _get_platform(machine, python)
        machine.stage_bundle(
            machine.supplies.bundles.build_datasystem(platform, release), python.path, platform, link
        )
    elif found.own and link in found.copies:
        machine.own_programs[link] = found.own.path


def _is_kept(machine: StagedMachine) -> bool:
    return DSCLI in machine.supplies.kept_programs


def _require_python(found: FoundDatasystems) -> RankPython:
    if found.python is None:
        raise CommandFailed(f"cannot copy the datasystem: {found.problem}; correct that, or install one beside vLLM")
    return found.python


def _get_platform(machine: StagedMachine, python: RankPython) -> Platform:
    return Platform(python.version, machine.platform.machine, python.glibc)
