"""Choose the datasystem of a host: the operator's wheel, else that of the host or image, else the locked wheel."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.on_host.datasystem import DatasystemRequest, FoundDatasystems, find_datasystems
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.errors import CommandFailed


def stage_datasystem(machine: StagedMachine, cluster: Cluster, text: str) -> None:
    """Copy a datasystem to the host's staging directory if the host needs one.

    Raises CommandFailed if the operator's wheel is unusable.
    """
    is_given = DSCLI in machine.supplies.bundles.programs
    is_searched = cluster.datasystem.enabled and cluster.bin.dscli[0] == DSCLI
    # A new container starts with the running revision, which may use the copy although the file does not.
    has_copy = bool(machine.host.list_existing(PROGRAMS_DIR / DSCLI))
    if not (is_given or is_searched or has_copy):
        return
    found = machine.call(find_datasystems, DatasystemRequest(text, machine.name, bool(machine.container)))
    if is_given:
        _stage_wheel(machine, found)
    elif path := machine.supplies.kept_programs.get(DSCLI):
        if not found.has_usable_copy:
            raise CommandFailed(
                f"its datasystem is not compatible with the ranks' Python, and {path} is not on this machine"
            )
    elif _keeps_copy(machine, found):
        return
    elif found.own_dscli:
        if has_copy:
            machine.own_programs[DSCLI] = found.own_dscli
    elif found.python and found.python.has_sdk:
        machine.datasystem_problem = (
            "yrnode copies no datasystem, because the ranks' Python already has the package yr.datasystem; "
            "set bin.dscli to the path of that package's dscli"
        )
    else:
        try:
            _stage_wheel(machine, found)
        except CommandFailed as e:
            # The checks then report the missing datasystem with this reason, and `init` leaves the cache out.
            machine.datasystem_problem = str(e)


def _keeps_copy(machine: StagedMachine, found: FoundDatasystems) -> bool:
    """Return whether the host keeps the datasystem that an earlier deployment has copied.

    Ranks and worker restart separately, so only a new image, which restarts both, replaces a usable copy.
    """
    container = machine.container
    has_new_image = container is not None and (container.changes_image or not container.found.latest)
    return found.has_usable_copy and not (has_new_image and found.own_dscli)


def _stage_wheel(machine: StagedMachine, found: FoundDatasystems) -> None:
    if found.python is None:
        raise CommandFailed(f"cannot copy the datasystem: {found.problem}; correct that, or install one beside vLLM")
    platform = Platform(found.python.version, machine.platform.machine, found.python.glibc)
    machine.stage_bundle(machine.supplies.bundles.build_datasystem(platform), found.python.path, platform)
