"""What a running shell consists of: variables, functions, arguments, and the doubts about them."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

from yrnode.importer.model.import_notes import ScriptLine
from yrnode.importer.shell.syntax import Statement

SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")
"""The variables that a node with CANN exports before any script, so an assignment needs no `export`."""


class Doubt(NamedTuple):
    """An assumption about a line. It becomes a note if a process depends on it."""

    source: ScriptLine
    text: str
    reason: str


Doubts: TypeAlias = frozenset[Doubt]
NO_DOUBTS: Doubts = frozenset()
Elements: TypeAlias = Mapping[int | str, str]


class ShellVariable(NamedTuple):
    value: str | Elements | None = None
    """The value, or None if the variable is not set."""
    exported: bool = False
    source: ScriptLine = ScriptLine("", 0)
    doubts: Doubts = NO_DOUBTS
    attributes: str = ""
    """Options of `declare`: A for an associative array, i for an integer."""
    removed: bool = False
    """Whether `unset` has removed it from the environment."""
    inherited: bool = False
    """Whether it may still have a value from the operator's environment."""


INHERITED = ShellVariable(inherited=True)
FUNCTION_SCOPE = ""
"""A key that only the scope of a function has."""


class ExitStatus(NamedTuple):
    code: int = 0
    doubts: Doubts = NO_DOUBTS
    """With doubts, the opposite result is possible too."""
    basis: str = ""
    """Why a code with doubts was chosen: EXPECTED, COMPUTED, or empty for no reason."""
    unset_variable: str = ""
    """The variable that a test expects to be unset."""

    def negate(self) -> "ExitStatus":
        return self._replace(code=int(not self.code))


EXPECTED = "expected"
"""A program succeeds, and a variable that no script sets is empty."""
COMPUTED = "computed"
"""The basis of a code that follows from values which depend on an earlier assumption."""
SUCCESS = ExitStatus()
FAILURE = ExitStatus(1)


class StandardInput(NamedTuple):
    text: str | None = None
    """The text of the input, or None if it is not known."""
    position: int = 0

    @property
    def rest(self) -> str | None:
        return None if self.text is None else self.text[self.position :]


@dataclass
class ShellState:
    script: str
    """The given file that is `$0`."""
    directory: str
    """The absolute working directory. The operator is assumed to run a script in its own folder."""
    address: str = ""
    changed_directory: str = ""
    """The directory after `cd`. It is relative unless the script has an absolute path for it."""
    arguments: tuple[str, ...] | None = None
    """The positional parameters, or None if the operator gives them."""
    variables: dict[str, ShellVariable] = field(default_factory=dict)
    hidden: list[dict[str, ShellVariable]] = field(default_factory=list)
    """The variables that each running function and command hides with its own."""
    fixed: Mapping[str, str] = field(default_factory=dict)
    """Values that replace those which the script assigns, unless it assigns an argument."""
    functions: Mapping[str, Statement] = field(default_factory=dict)
    assumptions: Mapping[Doubt, str] = field(default_factory=dict)
    """Doubts about whether the present line runs at all, each with the command that may have skipped it."""
    sourced: tuple[str, ...] = ()
    wrappers: tuple[Doubt, ...] = ()
    """Words before the calls that have led to this shell."""
    directory_stack: tuple[tuple[str, str], ...] = ()
    previous_directory: tuple[tuple[str, str], ...] = ()
    """The earlier values of `directory` and `changed_directory`, for `popd` and `cd -`."""
    input: StandardInput = field(default_factory=StandardInput)
    status: ExitStatus = SUCCESS
    exports_all: bool = False
    in_background: bool = False
    in_substitution: bool = False
    changes: int = 0
    """Counts changes of variables, arguments and input, to recognize an endless loop."""

    def copy(self) -> "ShellState":
        return replace(self, variables=dict(self.variables), hidden=[dict(scope) for scope in self.hidden])

    def get(self, name: str) -> ShellVariable:
        return self.variables.get(name, INHERITED)

    def assign(self, name: str, value: str | Elements, source: ScriptLine, doubts: Doubts) -> None:
        old = self.get(name)
        if name in self.fixed and value not in (self.arguments or ()):
            value = self.fixed[name]
        exported = old.exported or self.exports_all or (old.inherited and name in SEARCH_PATHS)
        self.changes += old.value != value
        self.variables[name] = ShellVariable(
            value, exported, source, doubts.union(self.assumptions), old.attributes, old.removed
        )

    def export(self, name: str) -> None:
        """Export a variable. It moves to the end, so that the environment has the order of the exports."""
        variable = self.get(name)
        if not variable.exported:
            self.variables.pop(name, None)
            self.variables[name] = variable._replace(exported=True, doubts=variable.doubts.union(self.assumptions))

    def make_local(self, name: str, for_command: bool = False) -> None:
        """Hide a variable until the present command or function ends."""
        scope = next((scope for scope in reversed(self.hidden) if for_command or FUNCTION_SCOPE in scope), None)
        if scope is not None and name not in scope:
            old = scope[name] = self.get(name)
            self.variables[name] = ShellVariable(exported=old.exported)

    def leave_scope(self) -> None:
        for name, variable in self.hidden.pop().items():
            if variable is INHERITED:
                self.variables.pop(name, None)
            else:
                self.variables[name] = variable

    def start_child(self, script: str, arguments: tuple[str, ...]) -> "ShellState":
        """Return the state of a new shell, which gets only the environment."""
        variables = {
            name: variable._replace(attributes="") if variable.exported else ShellVariable(removed=True)
            for name, variable in self.variables.items()
            if variable.removed or (variable.exported and not isinstance(variable.value, Mapping))
        }
        functions = {name: body for name, body in self.functions.items() if self.get(f"{name}()").exported}
        child = replace(self, script=script, arguments=arguments, variables=variables, functions=functions)
        return replace(child, hidden=[], status=SUCCESS, exports_all=False)
