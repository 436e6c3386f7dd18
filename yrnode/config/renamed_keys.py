"""The keys that have another name now. A file gets the new name as an error, and a stored revision is translated."""

from yrnode.config.yaml import Document
from yrnode.model.errors import UsageError

RENAMED_KEYS = {("router", "group"): "groups", ("checks", "worker.key"): "worker.registration"}


def reject_renamed_keys(document: Document) -> None:
    """Raise UsageError with one line for each old key."""
    lines = []
    for (section, old), new in RENAMED_KEYS.items():
        table = document.data.get(section)
        if isinstance(table, dict) and old in table:
            spelling = "groups: [NAME]" if new == "groups" else new
            lines.append(document.format_problem((section, old), f"it is now {section}.{new}; write {spelling}"))
    if lines:
        raise UsageError(*lines)
