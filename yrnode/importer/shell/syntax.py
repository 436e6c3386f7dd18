"""The syntax tree of a bash script."""

from dataclasses import dataclass
from typing import TypeAlias

from yrnode.importer.model.import_notes import ScriptLine


@dataclass(slots=True)
class TextPart:
    text: str
    quoted: bool = False


@dataclass(slots=True)
class QuotedPart:
    """Text in double quotes."""

    parts: "Word"


@dataclass(slots=True)
class ParameterPart:
    """A parameter: `$name` or `${<prefix>name[index]<operator>operand/second}`. The name is empty for other forms."""

    text: str
    name: str
    prefix: str = ""
    index: "Word | None" = None
    operator: str = ""
    operand: "Word" = ()
    second: "Word | None" = None


@dataclass(slots=True)
class CommandPart:
    """A command substitution `$(body)`, or `<(body)`, which stands for a file."""

    text: str
    body: "Statement"
    is_file: bool = False


@dataclass(slots=True)
class ArithmeticPart:
    text: str
    expression: "Word"


WordPart: TypeAlias = TextPart | QuotedPart | ParameterPart | CommandPart | ArithmeticPart
Word: TypeAlias = tuple[WordPart, ...]


@dataclass(slots=True)
class ShellAssignment:
    """An assignment: `name[index]=value`, `name+=value` or `name=(elements)`.

    An element `[index]=value` has no name.
    """

    name: str
    index: Word | None
    appends: bool
    value: Word = ()
    elements: "list[Word | ShellAssignment] | None" = None


@dataclass(slots=True)
class Redirection:
    descriptor: str
    operator: str
    target: Word
    """The text itself for `<<` and `<<<`."""
    text: str


@dataclass(slots=True)
class SimpleCommand:
    source: ScriptLine
    text: str
    assignments: list[ShellAssignment]
    words: list[Word | ShellAssignment]
    """Only `export` and the like have assignments among their words."""
    comment: str
    """The last line of comment between the previous command and this one."""


@dataclass(slots=True)
class RedirectedCommand:
    source: ScriptLine
    body: "Statement"
    redirections: list[Redirection]


@dataclass(slots=True)
class CommandSequence:
    statements: "list[Statement]"


@dataclass(slots=True)
class CommandChain:
    """A chain such as `a && b || c`. The first link has no operator."""

    links: "list[tuple[str, Statement]]"


@dataclass(slots=True)
class CommandPipeline:
    commands: "list[Statement]"
    negated: bool


@dataclass(slots=True)
class Subshell:
    body: "Statement"
    in_background: bool = False


@dataclass(slots=True)
class IfCommand:
    clauses: "list[tuple[Statement | None, Statement]]"
    """Conditions and bodies. `else` has no condition."""


@dataclass(slots=True)
class CaseCommand:
    source: ScriptLine
    text: str
    subject: Word
    clauses: "list[tuple[list[Word], Statement]]"


@dataclass(slots=True)
class ForLoop:
    source: ScriptLine
    text: str
    name: str
    words: list[Word]
    body: "Statement"


@dataclass(slots=True)
class WhileLoop:
    """A `while` or `until` loop, or `for ((…; condition; step))`."""

    source: ScriptLine
    condition: "Statement"
    body: "Statement"
    step: "Statement | None" = None


@dataclass(slots=True)
class FunctionDefinition:
    name: str
    body: "Statement"


@dataclass(slots=True)
class ArithmeticCommand:
    source: ScriptLine
    text: str
    expression: Word


@dataclass(slots=True)
class BracketTest:
    """A test in double brackets, `[[ words ]]`."""

    source: ScriptLine
    text: str
    words: list[Word]


Statement: TypeAlias = (
    SimpleCommand
    | RedirectedCommand
    | CommandSequence
    | CommandChain
    | CommandPipeline
    | Subshell
    | IfCommand
    | CaseCommand
    | ForLoop
    | WhileLoop
    | FunctionDefinition
    | ArithmeticCommand
    | BracketTest
)


def get_bare_text(word: Word | ShellAssignment) -> str:
    """Return the text of a word without quotes and expansions, and an empty string for any other."""
    if isinstance(word, tuple) and len(word) == 1 and isinstance(word[0], TextPart) and not word[0].quoted:
        return word[0].text
    return ""
