"""Read and validate the cluster file."""

import os
import stat
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from yrnode.config import characters
from yrnode.config.cluster import Cluster
from yrnode.config.decoding import clean_text, decode_leniently, decode_text
from yrnode.config.documented_rules import find_broken_rules
from yrnode.config.doubtful_values import find_doubtful_values
from yrnode.config.error_messages import format_validation_errors
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.handoff_problems import find_lease_differences
from yrnode.config.kv_connectors import find_connector_differences, find_misplaced_policies
from yrnode.config.layout_flags import find_layout_flags
from yrnode.config.limit_problems import find_exceeded_limit
from yrnode.config.limits import MAX_BYTES, MAX_PROBLEMS, AboveLimit
from yrnode.config.paths import find_file
from yrnode.config.readings import convert_document
from yrnode.config.redacted_values import find_redacted_values, reject_redacted_values
from yrnode.config.renamed_keys import reject_renamed_keys
from yrnode.config.router import omits_relay
from yrnode.config.router_problems import find_relay_namesakes
from yrnode.config.served_models import find_name_differences, find_slash_differences
from yrnode.config.spellings import normalize_spellings
from yrnode.config.unquotable_names import find_unquotable_names
from yrnode.config.validation import choose_router_port, find_problems
from yrnode.config.yaml import Document, KeyProblem, list_texts, parse_yaml, reject_large_file
from yrnode.model.errors import UsageError
from yrnode.model.revision import FIRST_READING, READINGS, RELAY_READING


@dataclass(frozen=True)
class ClusterFile:
    """A valid cluster file. `reading`: the first one that gives the text the meaning that it has here."""

    path: Path
    cluster: Cluster
    text: str
    reading: str = FIRST_READING
    warnings: tuple[str, ...] = ()

    @property
    def is_read_alike(self) -> bool:
        """Whether it makes no difference if the text is that of a revision."""
        router = self.cluster.router
        may_be_open = router is not None and router.is_guarded_by_default
        return self.reading == FIRST_READING and not may_be_open


def read_cluster_file(given: str | os.PathLike[str] | None = None) -> ClusterFile:
    """Read and validate the cluster file. Raises UsageError with one line for each problem."""
    file = find_file(given)
    return parse_cluster_file(read_content(file), file, Path(file).absolute().parent)


def read_content(file: str) -> bytes:
    """Read the cluster file's bytes. Raises UsageError."""
    path = Path(file)
    advice = "specify the cluster file with --config or YRNODE_CONFIG"
    try:
        mode = path.stat().st_mode
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            # Reading a pipe could block forever.
            raise UsageError(f"{file}: not a regular file; {advice}")
        with path.open("rb") as stream:
            return stream.read(MAX_BYTES + 1)
    except PermissionError as error:
        raise UsageError(f"{file}: {error.strerror}; use sudo, or {advice}") from None
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror or error}; {advice}") from None


def read_text(file: str) -> str:
    """Return the text as a revision would have it, also if it is invalid. Raises UsageError."""
    return decode_leniently(read_content(file))


def parse_cluster_file(content: bytes, file: str, base: Path) -> ClusterFile:
    """Parse and validate a cluster file.

    `file`: its name in messages. Relative paths begin at `base`. Raises UsageError.
    """
    reject_large_file(content, file)
    text = decode_text(content, file)
    # A revision has it in UTF-8, which may be longer.
    reject_large_file(text.encode(), file)
    # Before the parser, which would report a later line.
    characters.reject_misleading_characters(clean_text(text), file)
    document = parse_yaml(content, file)
    reject_redacted_values(document)
    reject_renamed_keys(document)
    return build_cluster_file(document, text, base)


def build_cluster_file(
    document: Document, text: str, base: Path, *, stored_reading: str | None = None
) -> ClusterFile:
    """Convert and validate the values of a parsed text. Raises UsageError.

    `stored_reading`: the text is a revision with this reading, which no rule may reject that was added later.
    """
    is_stored = stored_reading is not None
    written = normalize_spellings(document)
    converted = convert_document(written, stored_reading or READINGS[-1])
    values = converted.document
    reading = converted.reading
    if omits_relay(written.data):
        reading = RELAY_READING if stored_reading in (None, RELAY_READING) else reading
        values = _remove_relay_switch(values) if is_stored else values
    cluster = _validate_values(values, base, converted.reading, is_stored)
    problems = [
        *find_redacted_values(written),
        *converted.guesses,
        *find_doubtful_values(converted.document),
        *find_slash_differences(cluster),
        *find_name_differences(cluster),
        *find_connector_differences(cluster),
        *find_lease_differences(cluster),
        *find_misplaced_policies(cluster),
        *find_broken_rules(cluster),
        *find_layout_flags(cluster),
    ][:MAX_PROBLEMS]
    lines = [*written.slips.items(), *((written.line(path), written.format_problem(path, p)) for path, p in problems)]
    warnings = tuple(dict.fromkeys(line for _, line in sorted(lines)))
    # The name of a revision is a Message, and pathlib takes no subclass of str before Python 3.12.
    return ClusterFile(Path(str.__str__(document.file)), cluster, text, reading, warnings)


def _remove_relay_switch(document: Document) -> Document:
    """Remove `relay: false`, which only a stored revision may have."""
    router = {key: value for key, value in document.data["router"].items() if key != "relay"}
    return replace(document, data={**document.data, "router": router})


def load_cluster(given: str | os.PathLike[str] | None = None) -> Cluster:
    """Read the cluster file, and return only its values."""
    return read_cluster_file(given).cluster


def read_file_to_run(given: str | os.PathLike[str] | None = None) -> ClusterFile:
    """Read the cluster file for a command that executes its programs.

    Also raises UsageError if every user can change it.
    """
    found = read_cluster_file(given)
    if lines := find_world_writable_files(found.path, *found.cluster.env_scripts):
        raise UsageError(*lines)
    return found


def parse_leniently(file: str) -> Any:
    """Return the values of a file that may be invalid. Return an empty mapping if it is not YAML."""
    try:
        return parse_yaml(read_content(file), file).data
    except UsageError:
        return {}


def _validate_values(document: Document, base: Path, reading: str, is_stored: bool) -> Cluster:
    """Build the cluster, or raise UsageError.

    If a typing error is in the line of a problem or in the next one, the problems are probably its effects.
    """
    try:
        return _build_cluster(document, {"base": base, "reading": reading}, is_stored)
    except UsageError as error:
        numbers = {int(line.removeprefix(f"{document.file}:").partition(":")[0]) for line in error.lines}
        slips = [slip for number, slip in document.slips.items() if numbers & {number, number - 1}]
        if slips:
            raise UsageError(*slips) from None
        raise


def _build_cluster(document: Document, context: Mapping[str, object], is_stored: bool) -> Cluster:
    controls = islice(_find_control_characters(document), MAX_PROBLEMS)
    if lines := [document.format_problem(*problem) for problem in controls]:
        raise UsageError(*lines)
    try:
        cluster = Cluster.model_validate(document.data, context=context)
    except ValidationError as error:
        raise UsageError(*format_validation_errors(error, document)) from None
    if not is_stored and (exceeded := find_exceeded_limit(cluster)):
        raise AboveLimit(document.format_problem(*exceeded))
    cluster = choose_router_port(cluster)
    # Earlier releases have accepted such names, so a revision may have them.
    names = () if is_stored else (*find_unquotable_names(cluster), *find_relay_namesakes(cluster))
    problems = sorted([*find_problems(cluster), *names], key=lambda problem: document.line(problem[0]))
    if problems:
        raise UsageError(*dict.fromkeys(document.format_problem(*problem) for problem in problems))
    return cluster


def _find_control_characters(document: Document) -> Iterator[KeyProblem]:
    """Find those that are written as escape sequences, as programs do that generate the file."""
    for path, text in list_texts(document.data):
        if found := characters.CONTROL.search(text):
            yield path, f"it contains {characters.describe_character(found[0])}"
