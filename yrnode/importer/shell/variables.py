"""Read and write the variables of the present shell. What no script sets is an unknown part."""

import os
import re
from collections.abc import Mapping

from yrnode.importer.model import partial_values
from yrnode.importer.shell.arithmetic import NotComputableError, evaluate_arithmetic
from yrnode.importer.shell.context import RunContext
from yrnode.importer.shell.state import SEARCH_PATHS, Doubt, Elements
from yrnode.model.secrets import is_secret_name

DEFAULT_SEPARATORS = " \t\n"
_CHANGING = re.compile(r"[$!_-]|S?RANDOM|(EPOCH)?SECONDS|EPOCHREALTIME|BASHPID|PPID|LINENO|PIPESTATUS|DIRSTACK")
"""A variable that bash sets itself, whatever a script has assigned."""
_FROM_HOST = re.compile(
    r"HOME|PATH|USER|LOGNAME|HOSTNAME|E?UID|GROUPS|(OS|HOST|MACH)TYPE|SHELL(OPTS)?|SHLVL|OLDPWD|FUNCNAME"
    r"|BASH(OPTS|_VERSION|_VERSINFO|_COMMAND|_LINENO|_SUBSHELL|_ARG[CV]0?)?"
)
_INSTALLED_SCRIPT = re.compile(r"/Ascend/|/bin/activate$|/conda\.sh$|^/usr/local/[^/]+/set_env\.sh$")
_NOT_KNOWN = "not known before the script runs; replace it with the value"
_NOT_EXPORTED = "env_from takes only the variables that a script exports itself, without set -a; import it too"
_OVERRIDDEN = "the sourced script may change these, but the file has their previous values; import it too"
_NOT_SET_YET = "read as not set, but"
_FROM_OUTSIDE = "read as not set; if it is set where the script runs, set its value in the cluster file"
_NO_ARGUMENTS = "read without arguments; to pass some, import a script that calls it too"


def is_about_sourced_script(doubt: Doubt) -> bool:
    """Whether the doubt is only that a script which is not given may set variables. A secret must not be guessed."""
    is_default = doubt.reason.startswith(_NOT_SET_YET) and not is_secret_name(doubt.text)
    return is_default or doubt.reason in (_OVERRIDDEN, _NOT_EXPORTED)


class VariableAccess:
    def __init__(self, context: RunContext) -> None:
        self._context = context
        self.target = ""
        """The variable whose new value is being expanded."""

    def read(self, name: str) -> str | Elements | None:
        """Return the value of a variable or parameter, or None if no script has set it."""
        context = self._context
        state = context.state
        context.used.add(name)
        variable = state.get(name)
        if variable.doubts:
            context.doubts |= variable.doubts
        if _CHANGING.fullmatch(name):
            return context.mark_unknown(f"${name}", _NOT_KNOWN)
        if not variable.inherited:
            return variable.value
        if name in ("0", "BASH_SOURCE"):
            path = os.path.abspath(state.script if name == "0" else context.source.file)
            context.mark_local(os.path.dirname(path), f"${name}")
            return path
        if name.isdecimal():
            position = int(name[:9]) - 1
            return state.arguments[position] if state.arguments and 0 <= position < len(state.arguments) else None
        if name in ("@", "*", "#"):
            if state.arguments is None:
                context.drop(_NO_ARGUMENTS, f"${name}")
            return str(len(state.arguments or ())) if name == "#" else dict(enumerate(state.arguments or (), 1))
        if name == "?":
            context.doubts |= state.status.doubts
            return str(state.status.code)
        if _FROM_HOST.fullmatch(name):
            return partial_values.mark_unknown(partial_values.VARIABLE, name)
        return {"IFS": DEFAULT_SEPARATORS}.get(name) if name != "PWD" else context.read_directory("$PWD")

    def read_text(self, name: str) -> str | None:
        value = self.read(name)
        return value.get(0, value.get("0")) if isinstance(value, Mapping) else value

    def read_elements(self, name: str) -> Elements:
        value = self.read(name)
        return {} if value is None else {0: value} if isinstance(value, str) else value

    def describe_unset(self, name: str) -> str:
        """Return the text of a variable without a value: empty, unless the operator may provide one."""
        context = self._context
        if name.isdecimal():
            is_given = context.state.arguments is not None
            return "" if is_given else partial_values.mark_unknown(partial_values.PARAMETER, name)
        is_internal = name in context.scripts[context.source.file].internal_variables and not self._find_settings()
        if (is_internal and not is_secret_name(name)) or not context.state.get(name).inherited:
            return ""
        return partial_values.mark_unknown(partial_values.VARIABLE, name)

    def assume_unset(self, name: str) -> None:
        """Record that a default is used, although the variable is a secret, or a sourced script may set it."""
        if not name.isidentifier() or not self._context.state.get(name).inherited:
            return
        if path := self._find_settings():
            self._context.add_doubt(name, f"{_NOT_SET_YET} {path} may set it; import that script too")
        elif is_secret_name(name):
            self._context.add_doubt(name, _FROM_OUTSIDE)

    def doubt_settings(self, path: str) -> None:
        """Record the effects of a sourced script that is not given, and which `env_from` would not have."""
        context = self._context
        if _INSTALLED_SCRIPT.search(path):
            return
        if context.state.exports_all:
            context.add_doubt(f"source {path}", _NOT_EXPORTED)
        context.budget.spend(len(context.state.variables) / 10)
        # A search path is extended, and a variable with the script's own path or folder has been used.
        earlier = [
            name
            for name, variable in context.state.variables.items()
            if variable.value is not None
            and name not in SEARCH_PATHS
            and not f"{path}/".startswith(f"{variable.value}/")
        ]
        if earlier:
            context.add_doubt(f"{', '.join(earlier)} before source {path}", _OVERRIDDEN)

    def _find_settings(self) -> str:
        """Find a sourced script that is not given, and may contain the operator's settings."""
        sourced = self._context.state.sourced
        self._context.budget.spend(len(sourced) / 10)
        return next((path for path in sourced if not _INSTALLED_SCRIPT.search(path)), "")

    def write(self, name: str, value: str | Elements) -> None:
        context = self._context
        if not isinstance(value, str):
            context.budget.spend(len(value) / 200)
        elif isinstance(context.state.get(name).value, Mapping):
            self.write_element(name, self.find_key(name, "0"), value)
            return
        elif "i" in context.state.get(name).attributes and not re.fullmatch("-?[0-9]+", value):
            context.add_doubt(name, "declared as an integer, but this value is not computed; write a number")
        context.state.assign(name, value, context.source, context.doubts)

    def write_element(self, name: str, key: int | str, value: str) -> None:
        old = self.read_elements(name)
        elements = {**old, key: value}
        if isinstance(key, int) and key not in old and old and key < int(next(reversed(list(old)))):
            self._context.budget.spend(len(old) / 10)
            elements = dict(sorted(elements.items()))
        self.write(name, elements)

    def is_associative(self, name: str) -> bool:
        return "A" in self._context.state.get(name).attributes

    def find_key(self, name: str, index: str) -> int | str:
        """Return the key for `name[index]`. Raises NotComputableError if it is not known."""
        if not partial_values.is_known(index):
            raise NotComputableError
        if self.is_associative(name):
            return index
        number = self.compute(index)
        return number if number >= 0 else self.find_end(self.read_elements(name)) + number

    def find_end(self, elements: Elements) -> int:
        """Return the index after the last element."""
        last = list(elements)[-1] if elements else -1
        return last + 1 if isinstance(last, int) else 0

    def compute(self, expression: str) -> int:
        if not partial_values.is_known(expression):
            raise NotComputableError
        return evaluate_arithmetic(expression, self, self._context.budget)

    def read_number_text(self, name: str, index: str | None, is_counter: bool) -> str:
        text = self.read_text(name) if index is None else self.read_elements(name).get(self.find_key(name, index))
        if text is None and not is_counter and name != self.target:
            text = self.describe_unset(name)
        if not partial_values.is_known(text or ""):
            raise NotComputableError
        return text or "0"

    def write_number(self, name: str, index: str | None, value: int) -> None:
        if index is None:
            self.write(name, str(value))
        else:
            self.write_element(name, self.find_key(name, index), str(value))
