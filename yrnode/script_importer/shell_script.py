"""What a shell script sets and runs, as the interpreter reads it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.script_importer.model.import_notes import ImportNote, ScriptLine


@dataclass(frozen=True)
class ShellCommand:
    """One command with the environment that it would get."""

    source: ScriptLine
    text: str
    """As it is written."""
    words: tuple[str, ...]
    env: Mapping[str, str]
    """Exported variables, and those in front of the command."""
    unset: tuple[str, ...] = ()
    """Variables that the script has removed from the environment."""
    comments: tuple[str, ...] = ()
    """Comment lines between the previous command and this one."""
    own_variables: tuple[str, ...] = ()
    """Names of the variables in front of the command."""
    unread_parts: tuple[ImportNote, ...] = ()
    """Notes about its words, which matter only if the command is imported."""


@dataclass
class Script:
    """A script after its last line."""

    file: str
    commands: list[ShellCommand] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    arrays: dict[str, tuple[str, ...]] = field(default_factory=dict)
    exported: dict[str, None] = field(default_factory=dict)
    """Names of the exported variables, in order."""
    lines: dict[str, ScriptLine] = field(default_factory=dict)
    """Where each variable is set last."""
    used: set[str] = field(default_factory=set)
    """Variables that are read."""
    unset: set[str] = field(default_factory=set)
    """Variables that are known to be empty, because the script has removed them."""
    sourced: list[tuple[ScriptLine, str]] = field(default_factory=list)
    """Paths of the scripts that it sources."""
