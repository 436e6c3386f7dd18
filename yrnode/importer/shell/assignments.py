"""Follow assignments, and `export`, `declare`, `local` and `readonly`."""

import re
from collections.abc import Sequence

from yrnode.importer.model.partial_values import is_known
from yrnode.importer.shell.arithmetic import NotComputableError
from yrnode.importer.shell.braces import expand_braces
from yrnode.importer.shell.context import UNKNOWN_OUTPUT, RunContext
from yrnode.importer.shell.expansion import ShellExpander
from yrnode.importer.shell.state import SEARCH_PATHS, Doubt
from yrnode.importer.shell.syntax import ShellAssignment, TextPart, Word
from yrnode.importer.shell.word_parser import NAME

_DECLARED = re.compile(rf"({NAME})(?:(\+?)=(.*))?", re.DOTALL)
_NOT_FOLLOWED = "this form of declaration is not followed; write NAME=value"


def expand_assignment(expander: ShellExpander, assignment: ShellAssignment) -> str:
    expander.variables.target = assignment.name
    value = expander.expand_text(assignment.value)
    expander.variables.target = ""
    return value


def run_assignment(context: RunContext, expander: ShellExpander, assignment: ShellAssignment) -> None:
    variables = expander.variables
    name = assignment.name
    was_used = name in context.used
    try:
        if assignment.elements is not None:
            variables.write(name, _expand_elements(context, expander, assignment))
            return
        value = expand_assignment(expander, assignment)
        key = None if assignment.index is None else variables.find_key(name, expander.expand_text(assignment.index))
        is_integer = "i" in context.state.get(name).attributes
        if assignment.appends:
            old = variables.read_elements(name).get(key or 0)
            old = variables.describe_unset(name) if old is None and key is None else old or ""
            value = f"{old or 0}+({value})" if is_integer else old + value
            context.budget.spend_chars(len(value))
            context.used -= set() if was_used else {name}
        value = str(variables.compute(value)) if is_integer else value
        if key is None:
            variables.write(name, value)
        else:
            variables.write_element(name, key, value)
    except NotComputableError:
        reason = "its index or value is not known; write it as a number"
        context.add_doubt(context.text, reason)
        old_value = variables.read(name) if assignment.index or assignment.elements else None
        variables.write(name, old_value or context.mark_unknown(context.text, reason))


def _expand_elements(context: RunContext, expander: ShellExpander, array: ShellAssignment) -> dict[int | str, str]:
    variables = expander.variables
    elements = dict(variables.read_elements(array.name)) if array.appends else {}
    end = variables.find_end(elements)
    has_keys = False
    for element in array.elements or ():
        if isinstance(element, ShellAssignment):
            key = variables.find_key(array.name, expander.expand_text(element.index or ()))
            elements[key] = expander.expand_text(element.value)
            end = key + 1 if isinstance(key, int) else end
            has_keys = isinstance(key, int)
        elif variables.is_associative(array.name):
            raise NotComputableError
        else:
            values = expander.expand_words([element])
            elements.update(enumerate(values, end))
            end += len(values)
    context.budget.spend(len(elements) / (10 if has_keys else 200))
    return dict(sorted(elements.items())) if has_keys else elements


def run_declaration(
    context: RunContext, expander: ShellExpander, command: str, words: Sequence[Word | ShellAssignment]
) -> None:
    options = "x" if command == "export" else ""
    declared: list[tuple[str, ShellAssignment | None]] = []
    is_followed = True
    # Bash expands all words before it assigns the first.
    for word in words:
        if isinstance(word, ShellAssignment):
            value = _quote(expand_assignment(expander, word))
            if len(list(expand_braces(word.value, context.budget))) > 1:
                context.add_doubt(word.name, "bash expands these braces, and keeps the last word; quote the value")
            declared.append((word.name, ShellAssignment(word.name, word.index, word.appends, value, word.elements)))
            continue
        for text in expander.expand_words([word]):
            if found := _DECLARED.fullmatch(text):
                assignment = ShellAssignment(found[1], None, bool(found[2]), _quote(found[3] or ""))
                declared.append((found[1], None if found[3] is None else assignment))
            elif re.fullmatch(r"-[xrgiaAfFp-]+|\+x", text) or (text, command) == ("-n", "export"):
                options += "n" if text == "+x" else text
            elif "f" in options.lower():
                declared.append((text, None))
            else:
                context.report_unread(_explain_word(text))
                is_followed &= text[:1] not in ("-", "+")
    is_query = not declared or (bool(set(options) & set("pfF")) and "x" not in options)
    if is_query:
        context.write(UNKNOWN_OUTPUT)
    for name, given in () if is_query else declared:
        if "f" in options:
            context.state.export(f"{name}()")
            continue
        _declare(context, expander, name, given, options, command in ("local", "declare", "typeset"))
        is_list = bool(given and set(options) & set("aA")) and str(context.state.get(name).value).startswith("(")
        if is_list or not is_followed:
            expander.variables.write(name, context.mark_unknown(context.text, _NOT_FOLLOWED))


def _explain_word(text: str) -> str:
    """Explain why a word of a declaration is left out."""
    if not is_known(text.partition("=")[0]):
        return "the variables that it sets are not known; write them as NAME=value"
    if re.match(rf"[-+]|{NAME}\[", text):
        return _NOT_FOLLOWED
    return "bash rejects this; write NAME=value, with no - in the name and without spaces around ="


def _declare(
    context: RunContext,
    expander: ShellExpander,
    name: str,
    given: ShellAssignment | None,
    options: str,
    is_local: bool,
) -> None:
    state = context.state
    if is_local and "g" not in options:
        state.make_local(name)
    variable = state.get(name)
    if "A" in options or "i" in options or "n" in options:
        attributes = "".join(sorted({*variable.attributes, *options} & set("Ai")))
        state.variables[name] = variable._replace(
            attributes=attributes, exported=variable.exported and "n" not in options
        )
    if given:
        run_assignment(context, expander, given)
    elif "a" in options or "A" in options:
        expander.variables.write(name, expander.variables.read_elements(name))
    if "x" in options and "n" not in options:
        # The value may come from a sourced script, of which env_from takes only what it exports itself.
        if state.get(name).inherited and name not in SEARCH_PATHS:
            doubt = Doubt(context.source, f"export {name}", "no given script sets its value; set it in env")
            state.variables[name] = state.get(name)._replace(doubts=state.get(name).doubts | {doubt})
        state.export(name)


def _quote(text: str) -> Word:
    return (TextPart(text, quoted=True),)
