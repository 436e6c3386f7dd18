"""The secrets that yrnode knows on this node, to redact them wherever it shows text."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.model.redaction import Redactor, find_secret_values, find_service_secrets
from yrnode.model.secrets import redact_certain_secrets
from yrnode.model.spec import ComponentSpec
from yrnode.model.webhook_secrets import WEBHOOK_URL, find_notify_secrets
from yrnode.process import instance_record, json_file, process_table
from yrnode.programs.base.spec_secrets import list_spec_secrets

_FILE_NAME_KEYS = ("etcd.tls", "router.relay.tls")
"""The values below them are file names, although one is called `key`."""


def create_redactor(cluster: Cluster, file: str, specs: Iterable[ComponentSpec]) -> Redactor:
    """Create a redactor for the secrets of the cluster and its components. `file`: the path of the cluster file."""
    return Redactor([*list_file_secrets(cluster.model_dump(mode="json"), file), *list_spec_secrets(specs)])


class KnownSecrets:
    """Redacts the secrets of all revisions that a daemon has loaded."""

    def __init__(self) -> None:
        self._values: frozenset[str] = frozenset()
        self._redact: Callable[[str], str] = Redactor()

    def add_secrets(
        self, cluster: Cluster, file: str, specs: Iterable[ComponentSpec], api_keys: Iterable[str] = ()
    ) -> None:
        """Add the secrets of a revision. `api_keys`: those that a relay has, also of ranks on other nodes."""
        self._values |= set(find_secret_values({"api-key": list(api_keys)}))
        self._values |= {*list_file_secrets(cluster.model_dump(mode="json"), file), *list_spec_secrets(specs)}
        # The same texts are redacted again and again.
        self._redact = lru_cache(maxsize=1024)(Redactor(self._values))

    def __call__(self, text: str) -> str:
        return self._redact(text)


def find_secret_key(data: Any, key: str = "") -> str:
    """Return the first key of a cluster file's data that has a secret value, or an empty string."""
    data = omit_file_names(data, key)
    for name, value in data.items() if isinstance(data, dict) else ():
        path = f"{key}.{name}" if key else str(name)
        if path == "notify":
            if secrets := find_notify_secrets(value):
                return next(iter(secrets))
        # The names of groups, nodes and services are arbitrary.
        elif path in ("groups", "nodes", "services", "etcd") or key in ("groups", "nodes", "services"):
            if found := find_secret_key(value, path):
                return found
        elif _has_secret(str(name), value) or (
            key.startswith("services.") and any(map(_is_literal_secret, find_service_secrets(value, str(name))))
        ):
            return find_secret_key(value, path) or path
    return ""


def find_secret_comment(text: str) -> str:
    """Return the first secret that was only commented out, or an empty string."""
    if any(map(WEBHOOK_URL.search, re.findall(r"(?:^|\s)#.*", text))):
        return "the URL of a webhook in a comment"
    entries = re.findall(r"""# *([\w.-]+): +["']?([^\s/"'][^\s"']{7,})["']?\s*$""", text, re.MULTILINE)
    return next((f"{name} in a comment" for name, value in entries if find_secret_key({name: value})), "")


def _has_secret(name: str, value: object) -> bool:
    return _has_json_secret(value) or any(map(_is_literal_secret, find_secret_values(value, name)))


def _has_json_secret(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_json_secret, value.values()))
    return isinstance(value, str) and value.startswith("{") and redact_certain_secrets(value) != value


def _is_literal_secret(value: str) -> bool:
    """Whether the value is a secret itself, and not a switch, a number or a reference to a variable."""
    return not re.fullmatch(r"\$\{\w+\}|\d{1,7}(\.\d{1,7})?", value) and Redactor([value])(value) != value


def list_file_secrets(data: Any, file: str) -> list[str]:
    """List the secrets in the data of a cluster file, which may be invalid, and in the file with etcd's password."""
    data = omit_file_names(_restore_numbers(data))
    etcd = data.get("etcd") if isinstance(data, dict) else None
    if not isinstance(etcd, dict):
        return find_secret_values(data)
    secrets = find_secret_values(data)
    with contextlib.suppress(OSError, KeyError, TypeError):
        path = Path(file).absolute().parent / etcd["auth"]["password_file"]
        secrets.append(path.read_text("utf-8", "replace").strip())
    return secrets


def omit_file_names(data: Any, key: str = "") -> Any:
    """Return a cluster file's data without the paths of certificates. `key`: where the data are in the file."""
    if key in _FILE_NAME_KEYS:
        return None
    prefix = f"{key}." if key else ""
    if not isinstance(data, dict) or not any(name.startswith(prefix) for name in _FILE_NAME_KEYS):
        return data
    return {name: omit_file_names(value, f"{prefix}{name}") for name, value in data.items()}


def _restore_numbers(data: Any) -> Any:
    """Return the data with each number as it was written.

    A program gets the password `00123456` as it is written, although YAML reads a number.
    """
    if isinstance(data, dict):
        return {key: _restore_numbers(value) for key, value in data.items()}
    return list(map(_restore_numbers, data)) if isinstance(data, list) else getattr(data, "text", data)


def list_running_secrets(run_dir: Path) -> list[str]:
    """Return the secrets of running components, which may be no longer in the cluster file, or come from `env_from`.

    Processes that this user may not read are skipped.
    """
    secrets: list[str] = []
    for path in sorted(run_dir.glob("*.json")):
        record = None
        with contextlib.suppress(OSError, json_file.UnreadableFile):
            record = instance_record.load_record(path)
        for process in (record.launcher, record.main) if record is not None else ():
            if process is not None and process.find_process() is not None:
                env = read_environment(process.pid)
                secrets += [*find_secret_values(env), *find_secret_values(_read_fields(process.pid, "cmdline"))]
    return secrets


def read_environment(pid: int) -> dict[str, str]:
    """Return the variables of a process, or none if this user may not read them."""
    return dict(field.split("=", 1) for field in _read_fields(pid, "environ") if "=" in field)


def _read_fields(pid: int, name: str) -> list[str]:
    try:
        content = process_table.read_proc_file(f"/proc/{pid}/{name}")
    except OSError:
        return []
    return content.decode("utf-8", "surrogateescape").rstrip("\0").split("\0")
