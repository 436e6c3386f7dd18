"""Choose among the datasystems of a host the one that a revision names in `datasystem.version`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI, name_release_link
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.config.programs import search_path
from yrnode.process.command_output import OutputTooLong, read_command_output
from yrnode.programs.base.spec.copied_datasystem import read_copy
from yrnode.programs.base.spec.environment import SCRIPT_TIMEOUT_S, filter_environment, find_program
from yrnode.programs.base.spec.installed_datasystem import parse_release, read_installation


def select_release(cluster: Cluster, caller_env: Mapping[str, str]) -> Cluster:
    """Return the cluster with the program in `bin.dscli` that has the release of `datasystem.version`.

    If this host has none, it is the missing link to its copy. So no other release starts instead.
    """
    version = cluster.datasystem.version
    if not (cluster.datasystem.enabled and version):
        return cluster
    link = (str(PROGRAMS_DIR / name_release_link(version)),)
    # The default copy hides a dscli of the host or the image.
    own = ((path,) for path in search_path(DSCLI, caller_env.get("PATH", os.defpath)))
    candidates = (find_program(cluster.bin.dscli, caller_env), link, *own)
    dscli = next((argv for argv in candidates if read_release(argv, caller_env) == version), link)
    return cluster.model_copy(update={"bin": cluster.bin.model_copy(update={"dscli": dscli})})


def read_release(dscli: tuple[str, ...], caller_env: Mapping[str, str]) -> str:
    """Return the release of a `dscli`, or an empty string. It is run only if its files are not found."""
    program = Path(dscli[0])
    if not (program.is_absolute() and os.path.isfile(program)):
        return ""
    copy = read_copy(program)
    if release := copy.release if copy else read_installation(dscli).version:
        return release
    if find_world_writable_files(program):
        return ""
    argv = [*dscli, "--version"]
    env = filter_environment(caller_env)
    pipe = subprocess.PIPE
    try:
        with subprocess.Popen(argv, cwd="/", env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as child:
            try:
                output, _ = read_command_output(child, SCRIPT_TIMEOUT_S)
            finally:
                child.kill()
    except (OSError, subprocess.TimeoutExpired, OutputTooLong):
        return ""
    return parse_release(output.decode(errors="replace"))
