"""The script that is the command `yrnode` on a host with a container."""

from __future__ import annotations

import shlex
from pathlib import Path

from yrnode.config.paths import INSTALLED_COMMAND

_MODULE = "yrnode.deploy.remote.into_container"
"""The module that the script imports. The script of the previous release must find it in the next one."""
_CODE = f"import sys; sys.path.append(sys.argv[1]); from {_MODULE} import main; sys.exit(main(*sys.argv[2:]))"
_SCRIPT = """#!/bin/sh
case ${{1-}} in
# These use whole directories, and so only the files of the container.
run | demo | init | deploy | certs | import) ;;
*)
    for packages in {venv}/lib/python*/site-packages; do
        if [ -f "$packages/{file}" ] && [ -x {python} ]; then
            exec {python} -I -S -B -c {code} "$packages" {runtime} {container} {program} "$@"
        fi
    done
    ;;
esac
t=
[ -t 0 ] && [ -t 1 ] && t=t
exec {runtime} exec -i$t {container} {program} "$@"
"""


def build_host_command(runtime: str, container: str, python: str, program: Path = INSTALLED_COMMAND) -> bytes:
    """Return the shell script that passes a host's `yrnode` commands into its container.

    `python` is the host's interpreter. `program` is yrnode, whose directory the host and the container share.
    """
    values = {
        "runtime": runtime,
        "container": container,
        "python": python,
        "program": str(program),
        "venv": str(program.parents[1]),
        "file": f"{_MODULE.replace('.', '/')}.py",
        "code": _CODE,
    }
    return _SCRIPT.format_map({name: shlex.quote(value) for name, value in values.items()}).encode()
