"""Read and validate the cluster file."""

import contextlib
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from yrnode.config import characters
from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import format_validation_errors
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.paths import find_file
from yrnode.config.validation import find_problems
from yrnode.config.yaml import MAX_BYTES, Document, KeyPath, KeyProblem, parse_yaml
from yrnode.deprecated.cluster_file import translate_file_keys
from yrnode.model.errors import UsageError


@dataclass(frozen=True)
class ClusterFile:
    """A valid cluster file."""

    path: Path
    cluster: Cluster
    text: str


def read_cluster_file(given: str | os.PathLike[str] | None = None) -> ClusterFile:
    """Read and validate the cluster file. Raises UsageError with one line for each problem."""
    file = find_file(given)
    return parse_cluster_file(read_content(file), file, Path(file).absolute().parent)


def read_content(file: str) -> bytes:
    """Raises UsageError."""
    path = Path(file)
    advice = "name the cluster file with --config or YRNODE_CONFIG"
    try:
        mode = path.stat().st_mode
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            # Reading a pipe could block forever.
            raise UsageError(f"{file}: no regular file; {advice}")
        with path.open("rb") as stream:
            return stream.read(MAX_BYTES + 1)
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror or error}; {advice}") from None


def parse_cluster_file(content: bytes, file: str, base: Path) -> ClusterFile:
    """`file`: its name in messages. Relative paths begin at `base`. Raises UsageError."""
    # Before the parser, which would report a later line. It reports other encodings itself.
    with contextlib.suppress(UnicodeDecodeError):
        characters.reject_misleading_characters(content.decode("utf-8-sig").replace("\r\n", "\n"), file)
    document = translate_file_keys(parse_yaml(content, file))
    return ClusterFile(Path(file), validate_cluster(document, base), content.decode())


def load_cluster(given: str | os.PathLike[str] | None = None) -> Cluster:
    """Like `read_cluster_file`, but return only the values."""
    return read_cluster_file(given).cluster


def load_cluster_to_run(given: str | os.PathLike[str] | None = None) -> Cluster:
    """Like `load_cluster`, for commands that execute programs of the file. Raises UsageError if every user can change
    it."""
    found = read_cluster_file(given)
    if lines := find_world_writable_files(found.path, *found.cluster.env_from):
        raise UsageError(*lines)
    return found.cluster


def parse_leniently(file: str) -> Any:
    """Return the values of a file that may be invalid. Return an empty mapping if it is not YAML."""
    try:
        return parse_yaml(Path(file).read_bytes(), file).data
    except (OSError, UsageError):
        return {}


def validate_cluster(document: Document, base: Path) -> Cluster:
    """Convert a document to a cluster. Relative paths begin at `base`. Raises UsageError."""
    if lines := [document.format_problem(*problem) for problem in _find_control_characters(document.data, ())]:
        raise UsageError(*lines)
    try:
        cluster = Cluster.model_validate(document.data, context={"base": base})
    except ValidationError as error:
        raise UsageError(*format_validation_errors(error, document)) from None
    problems = sorted(find_problems(cluster), key=lambda problem: document.line(problem[0]))
    if problems:
        raise UsageError(*dict.fromkeys(document.format_problem(*problem) for problem in problems))
    return cluster


def _find_control_characters(value: object, path: KeyPath) -> Iterator[KeyProblem]:
    """Find those that are written as escape sequences, as programs do that generate the file."""
    if isinstance(value, str) and (found := characters.CONTROL.search(value)):
        yield path, f"it contains {characters.describe_character(found[0])}"
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _find_control_characters(key, path)
            yield from _find_control_characters(item, (*path, key))
