"""Find the command that starts this daemon on its host. The other nodes advise it while this one is down."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping

from yrnode.config.own_image import START_COMMAND_FILE, read_own_image
from yrnode.config.paths import DEFAULT_FILE
from yrnode.process.paths import read_text
from yrnode.process.systemd_job import find_own_unit

START_COMMAND_VARIABLE = "YRNODE_START_COMMAND"
FIRST_COMMAND_LINE = "/proc/1/cmdline"


def find_start_command(environ: Mapping[str, str], cluster_file: str) -> str:
    """Return an empty string in a container or a service whose name is unknown."""
    if START_COMMAND_VARIABLE in environ:
        return environ[START_COMMAND_VARIABLE]
    if unit := find_own_unit(environ):
        manager = ["--user"] if unit.user_manager else []
        return shlex.join(["systemctl", *manager, "start", unit.name.removesuffix(".service")])
    if read_own_image(environ):
        return read_text(START_COMMAND_FILE).strip()
    is_in_container = "yrnode" in read_text(FIRST_COMMAND_LINE)
    if is_in_container or "INVOCATION_ID" in environ:
        return ""
    option = "" if cluster_file == DEFAULT_FILE else f" --config {shlex.quote(os.path.abspath(cluster_file))}"
    return f"nohup yrnode run --init{option} &"
