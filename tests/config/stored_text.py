"""Parse a text as a stored revision."""

from pathlib import Path

from yrnode.compat.migration.revision_text import parse_revision_text
from yrnode.config.load import ClusterFile
from yrnode.model.revision import RELAY_READING, Revision


def parse_stored(
    text: str, reading: str = RELAY_READING, name: str = "c.yaml", base: Path = Path("/")
) -> ClusterFile:
    return parse_revision_text(Revision(1, text, reading=reading, guards_entry=True), name, base)
