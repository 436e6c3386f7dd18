"""Find the cluster file, and the directory of the daemon's control socket without validating the file.

`yrnode probe` runs every few seconds, so it must not import the modules for validation.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.limits import MAX_BYTES

DEFAULT_FILE = "/etc/yrnode/cluster.yaml"
DEFAULT_RUN_DIR = Path("/run/yrnode")
CONTROL_SOCKET = "yrnode.sock"
"""The control socket's name in run_dir."""
GENERATED_KEY_FILE = "generated-api-key"
"""The name in state_dir of the file from which the operator takes that key."""
PENDING_RESTORES = "restore-*.tar.gz"
"""The names in state_dir of the backups that the next daemon restores. Each has the Unix time of its backup."""
FIRST_REVISION_FILE = "first-revision"
"""The name in state_dir of the number with which a rebuilt cluster continues the history of its backup."""
PORT_FILTER_FILE = "port-filter.json"
"""The name in state_dir of the addresses that the port filter allows."""
INSTALL_DIR = Path("/usr/lib/yrnode")
"""Where the packages and `yrnode deploy` install yrnode. Each version has a directory in `venvs`, and `venv` links to
one."""
VERSION_LINK = INSTALL_DIR / "venv"
INSTALLED_COMMAND = VERSION_LINK / "bin/yrnode"
COMMAND_SCRIPT = INSTALL_DIR / "in-container"
"""The command `yrnode` of a host whose node is in a container."""
PROGRAMS_DIR = INSTALL_DIR / "programs/bin"
MAX_SOCKET_PATH_BYTES = 107
_RUN_DIR = re.compile(r"^run_dir: *([\w./-]+) *(?:#.*)?$", re.MULTILINE)


def get_given_file(given: str | os.PathLike[str] | None, environ: Mapping[str, str]) -> str:
    """Return the file of `--config` or YRNODE_CONFIG, or an empty string."""
    return os.fspath(given) if given else environ.get("YRNODE_CONFIG", "")


def find_file(given: str | os.PathLike[str] | None = None, environ: Mapping[str, str] | None = None) -> str:
    """Return the path of the cluster file: `--config`, `YRNODE_CONFIG` or /etc/yrnode/cluster.yaml."""
    return get_given_file(given, os.environ if environ is None else environ) or DEFAULT_FILE


def parse_run_dir(text: str, base: Path) -> Path | None:
    """Find run_dir in the text of the file. Return None if the file must be parsed to find it. Relative to `base`."""
    found = _RUN_DIR.findall(text)
    if len(found) != text.count("run_dir") or len(found) > 1:
        return None
    return base / found[0] if found else DEFAULT_RUN_DIR


def find_run_dir(given: str | None, environ: Mapping[str, str]) -> Path | None:
    """Find run_dir without parsing the file. If the default file does not exist, return the default directory."""
    path = Path(find_file(given, environ))
    try:
        if not path.is_file() or path.stat().st_size > MAX_BYTES:
            return None if get_given_file(given, environ) or path.exists() else DEFAULT_RUN_DIR
        return parse_run_dir(path.read_text("utf-8"), path.absolute().parent)
    except (OSError, ValueError):
        return None
