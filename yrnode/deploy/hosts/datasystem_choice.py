"""Decide which release of the datasystem a cluster runs, and from where each host gets it. No I/O.

Releases cannot be mixed. So a host's *default* datasystem, which a revision without `datasystem.version` uses, never
changes its release in a running cluster. A release that this key names is installed beside it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from yrnode.config.deploy import DSCLI
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.deploy.on_host.datasystem import FoundDatasystems


@dataclass(frozen=True)
class DatasystemHost:
    """What one host has, and what it can get."""

    name: str
    found: FoundDatasystems
    """The datasystems of the host, or of the container that it is to have."""
    present: str | None = None
    """The release of its default datasystem in this cluster. Empty if that is not known, and None for a new host."""
    is_running: bool = False
    is_spare: bool = False
    has_new_image: bool = False
    given: tuple[str, ...] = ()
    """The releases in `deploy.programs.dscli` that fit the host, newest first."""
    locked: tuple[str, ...] = ()
    """The locked releases that fit the host, newest first."""


class Source(Enum):
    """From where a host gets a release."""

    KEPT = auto()  # the copy of an earlier deployment
    OWN = auto()  # the installation of the host or the image
    WHEEL = auto()  # a new copy


def choose_defaults(hosts: Sequence[DatasystemHost], versions: Sequence[str | None]) -> dict[str, str]:
    """Return by node the release of its default datasystem, which is empty if it is not known.

    `versions` has the values of `datasystem.version`, beginning with the file's. Raises HostsFailed.
    """
    members = _select_members(hosts)
    given = _find_common([host.given for host in hosts if host.given])
    releases = {host.present for host in members}
    is_given_unused = bool(given) and releases.union(versions).isdisjoint(given)
    is_running = any(host.is_running for host in members)
    if is_given_unused and is_running and "" not in releases:
        problem = f"it runs datasystem {members[0].present}, but deploy.programs.{DSCLI} has {given[0]}"
        advice = f"to move the cluster, set datasystem.version: {given[0]}"
        raise HostsFailed((host.name, f"{problem}; {advice}") for host in members[:1])
    if not members or (is_given_unused and not is_running):
        release = versions[0] or _choose_first_release(hosts)
        return {host.name: release for host in hosts}
    # Hosts that already run different releases do not block a deployment that leaves them so.
    changes_nothing = is_running and len(versions) == 1 and all(host.present is not None for host in hosts)
    if len(releases - {""}) > 1 and not (versions[0] or changes_nothing):
        raise _refuse_mixture({host.name: host.present or "" for host in members})
    own = {host.name: host.present for host in members}
    common = next((host.present for host in members if host.present), "")
    return {host.name: own.get(host.name, common) or "" for host in hosts}


def _select_members(hosts: Sequence[DatasystemHost]) -> list[DatasystemHost]:
    """Return the hosts whose release is the cluster's. A spare or a stopped host may have missed a change."""
    members = [host for host in hosts if host.present is not None]
    members = [host for host in members if host.is_running] or members
    return [host for host in members if not host.is_spare] or members


def _choose_first_release(hosts: Sequence[DatasystemHost]) -> str:
    """Choose for a new cluster: the operator's wheel, else the hosts' own datasystem, else a locked wheel."""
    if given := {host.name: host.given for host in hosts if host.given}:
        if common := _find_common(list(given.values())):
            return common[0]
        raise _refuse_mixture({name: releases[0] for name, releases in given.items()})
    if own := {host.name: host.found.own.release for host in hosts if host.found.own}:
        if len(set(own.values()) - {""}) > 1:
            raise _refuse_mixture(own)
        return max(own.values())
    locked = [host.locked for host in hosts if host.locked]
    # Without a common release, some hosts get no datasystem, and their checks report why.
    return next(iter(_find_common(locked) or (locked[0] if locked else ())), "")


def _find_common(choices: Sequence[tuple[str, ...]]) -> list[str]:
    return [release for release in choices[0] if all(release in other for other in choices)] if choices else []


def _refuse_mixture(releases: dict[str, str]) -> HostsFailed:
    advice = "releases cannot be mixed, so install the same one everywhere, or name one in datasystem.version"
    return HostsFailed(
        (name, f"it has datasystem {release}, unlike other hosts; {advice}")
        for name, release in releases.items()
        if release
    )


def choose_source(host: DatasystemHost, link: str, release: str) -> Source:
    """Decide from where the host gets a release. `link` is the name by which the daemon finds a copy of it.

    Ranks and worker restart separately, so only a new image, which restarts both, replaces a usable copy.
    """
    copy, own = host.found.copies.get(link), host.found.own
    has_own = own is not None and release in (own.release, "")
    if release in host.given:
        return Source.WHEEL
    if copy and copy.is_usable and release in (copy.release, "") and not (has_own and host.has_new_image):
        return Source.KEPT
    return Source.OWN if has_own else Source.WHEEL
