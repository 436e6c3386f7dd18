"""Give a drafted cluster file an API key, in a private script of `env_from` that `yrnode deploy` copies."""

from __future__ import annotations

import os
import re
import secrets
import shlex
from pathlib import Path

from yrnode.config.yaml import parse_yaml
from yrnode.deploy.hosts.files import KEY_SCRIPT_SUFFIX, SECRET
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError
from yrnode.programs.etcd.certificate_authority import IGNORED_FILES
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE, list_rank_keys
from yrnode.util.git_ignore import IGNORE_FILE, ignore_in_git

NO_KEY_LINE = "generate_api_key: false  # every host can use the model\n"
_ENV_FROM = re.compile(r"(?m)^env_from:.*\n(?: .*\n)*|^(?=(?:env|etcd|datasystem|router|groups):)")
"""Matches that section, or else the place for it."""


def add_key(text: str, file: Path) -> tuple[str, str]:
    """Create the key's script beside the cluster file, and return the text with that script and a note.

    An existing script is kept, because clients may have its key. Raises UsageError.
    """
    cluster = parse_for_host(text)
    groups = [group for group in cluster.groups.values() if API_KEY_VARIABLE not in group.unset]
    pasted = [list_rank_keys(cluster, group, {}) for group in groups]
    if all(pasted):
        return text, ""
    script = file.with_name(file.stem + KEY_SCRIPT_SUFFIX)
    # Clients have the key of one role, so the other role gets it too.
    key = next((keys[0] for keys in pasted if keys), f"sk-{secrets.token_hex(24)}")
    state = "new" if _create_script(script, key) else "existing"
    sources = [*parse_yaml(text.encode(), str(file)).data.get("env_from", ()), f"./{script.name}"]
    text = _ENV_FROM.sub(lambda _: write_yaml({"env_from": sources}, {}), text, count=1)
    return text, f"clients need the API key in the {state} file {script}; deploy copies it, and prints a request"


def keep_secrets_out_of_git(file: Path) -> None:
    """Let git ignore the CA and the key's script beside the cluster file. Raises UsageError."""
    try:
        ignore_in_git(file.parent, [*(f"/ca{pattern}" for pattern in IGNORED_FILES), f"*{KEY_SCRIPT_SUFFIX}"])
    except OSError as e:
        raise UsageError(f"{file.parent / IGNORE_FILE} cannot be written: {e.strerror}") from None


def _create_script(script: Path, key: str) -> bool:
    """Return False if it exists."""
    try:
        with open(os.open(script, os.O_WRONLY | os.O_CREAT | os.O_EXCL, SECRET), "w", encoding="utf-8") as stream:
            stream.write(f"export {API_KEY_VARIABLE}={shlex.quote(key)}\n")
    except FileExistsError:
        return False
    except OSError as e:
        script.unlink(missing_ok=True)
        raise UsageError(f"{script} cannot be created: {e.strerror}") from None
    return True
