"""Read a shell script in order, without running it. For example, these lines

    export PORT=8000
    vllm serve /models/a --port $PORT

contain the command `vllm serve /models/a --port 8000` with `PORT` in its environment.

Assignments, `export`, `unset`, arrays, quotes and `${X}` are followed. Conditions, loops, functions and the output of
commands are not; each gets a note.
"""

from collections.abc import Iterable, Mapping, Sequence

from yrnode.model.errors import UsageError
from yrnode.script_importer.expansion import WordExpander
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ImportNotes, NoteList, ScriptLine
from yrnode.script_importer.shell_script import Script, ShellCommand
from yrnode.script_importer.syntax_tree import SyntaxNode, parse_syntax_tree

MAX_BYTES = 1024 * 1024
MAX_STATEMENTS = 2000
_CONDITION = "a condition is not evaluated; keep only the lines that apply"
_LOOP = "a loop is not run; write its commands out"
_NOT_FOLLOWED = {
    **dict.fromkeys(("if_statement", "case_statement", "test_command", "negated_command"), _CONDITION),
    **dict.fromkeys(("for_statement", "c_style_for_statement", "while_statement"), _LOOP),
    "function_definition": "a function is not run; write its commands out",
    "subshell": "commands in brackets are not followed; write them without brackets",
}
_SYNTAX_ERROR = "syntax error; are all quotes closed?"
_TYPES_WITH_GAPS = ("string", "expansion", "heredoc_redirect", "heredoc_body", "regex")
"""Nodes that contain text which belongs to none of their child nodes."""
_WITHOUT_EFFECT = ("tee", "true", ":", "exit", "return", "echo")
_OUTPUT_IN_LOG_DIR = "yrnode writes the output to log_dir"


def interpret_script(
    text: str,
    file: str,
    notes: ImportNotes,
    parameters: Mapping[str, str] | None = None,
    fixed: Mapping[str, str] | None = None,
) -> Script:
    """Interpret the text of a script. Raises UsageError if it is not a script, or too complex.

    `parameters`: values of `$1`, `$2` and so on. `fixed`: variables that the script cannot change.
    """
    if "\0" in text or any(mark in text for mark in partial_values.MARKS):
        raise UsageError(f"{file}: not a text file; give a shell script")
    source = partial_values.mark_placeholders(text.replace("\r\n", "\n")).encode()
    root = parse_syntax_tree(source, file)
    interpreter = _Interpreter(source, file, notes, parameters or {}, fixed or {})
    at = 0
    for node in root.children:
        if not _is_blank(source[at : node.start]):
            interpreter.report_unread(node, f"the text before it has a {_SYNTAX_ERROR}")
        interpreter.run_statement(node)
        at = node.end
    if not _is_blank(source[at:]):
        rest = source[at:].decode("utf-8", "replace").strip()
        notes.not_read.add(ScriptLine(file, root.end_line), rest, _SYNTAX_ERROR)
    return interpreter.script


def _is_blank(text: bytes) -> bool:
    return not text.replace(b"\\\n", b"").strip()


def _is_complete(node: SyntaxNode, source: bytes) -> bool:
    """Return whether the child nodes cover all the text. The parser skips what it does not know."""
    if not node.children or node.type in _TYPES_WITH_GAPS:
        return True
    edges = [node.start, *(edge for child in node.children for edge in (child.start, child.end)), node.end]
    gaps = zip(edges[::2], edges[1::2], strict=True)
    return all(_is_blank(source[a:b]) for a, b in gaps) and all(_is_complete(c, source) for c in node.children)


class _Interpreter:
    """Follows the statements of one script."""

    def __init__(
        self, source: bytes, file: str, notes: ImportNotes, parameters: Mapping[str, str], fixed: Mapping[str, str]
    ) -> None:
        self.script = Script(file, variables=dict(fixed))
        self._source = source
        self._notes = notes
        self._fixed = fixed
        self._not_read = notes.not_read
        self._expander = WordExpander(source, self.script, parameters, self.report_unread)
        self._text = self._expander.get_text
        self._unset: dict[str, None] = {}
        """Variables that are not in the environment of the next command."""
        self._comments: list[str] = []
        self._last_line = 0
        self._statements_left = MAX_STATEMENTS
        self._exports: dict[str, str] | None = None
        """The environment of the next command, until a variable changes."""

    def report_unread(self, node: SyntaxNode, reason: str) -> None:
        self._not_read.add(self._locate(node), self._text(node).split("\n", 1)[0].rstrip("\\ "), reason)

    def _locate(self, node: SyntaxNode) -> ScriptLine:
        return ScriptLine(self.script.file, node.line)

    def run_statement(self, node: SyntaxNode) -> None:
        if not node.named and not node.broken:
            return
        if node.type == "comment":
            # A comment behind a command does not describe the next one.
            if node.line != self._last_line:
                self._comments.append(partial_values.format_unknown(self._text(node)).lstrip("# "))
            return
        self._statements_left -= 1
        if self._statements_left < 0:
            raise UsageError(f"{self.script.file}: more than {MAX_STATEMENTS} statements; is it a deployment script?")
        if node.broken or not _is_complete(node, self._source):
            self.report_unread(node, _SYNTAX_ERROR)
        elif node.type in _NOT_FOLLOWED:
            self.report_unread(node, _NOT_FOLLOWED[node.type])
        else:
            self._run_supported(node)
        self._last_line = node.end_line

    def _run_supported(self, node: SyntaxNode) -> None:
        match node.type:
            case "variable_assignment":
                self._assign(node, exported=False)
            case "variable_assignments":
                for part in node.list_children("variable_assignment"):
                    self._assign(part, exported=False)
            case "declaration_command":
                self._declare(node)
            case "unset_command":
                self._unset_variables(node)
            case "command":
                self._add_command(node)
            case "redirected_statement":
                for part in node.children:
                    if part.field == "body":
                        self.run_statement(part)
                self._report_redirections([part for part in node.children if part.field != "body"])
            case "pipeline":
                first, *others = [child for child in node.children if child.named]
                self.run_statement(first)
                self._skip(others, "commands after a pipe are not followed")
            case "list":
                self._run_list(node)
            case "compound_statement":
                for part in node.children:
                    self.run_statement(part)
            case _:
                self.report_unread(node, "this kind of statement is not supported")

    def _assign(self, node: SyntaxNode, exported: bool) -> None:
        """Run `NAME=value`, `NAME+=value` or `NAME=(…)`."""
        variable = node.find_child("name")
        value = node.find_child("value")
        if variable is None or variable.type != "variable_name":
            self.report_unread(node, "single elements of an array are not set; write the whole array")
            return
        name = self._text(variable)
        script = self.script
        appends = any(child.type == "+=" for child in node.children)
        if value is not None and value.type == "array":
            items = self._expander.expand_words([c for c in value.children if c.named and c.type != "comment"])
            script.arrays[name] = (*(script.arrays.get(name, ()) if appends else ()), *items)
            script.lines[name] = self._locate(node)
            return
        text = self._expander.expand_value(value) if value is not None else ""
        self._set(name, (script.variables.get(name, "") if appends else "") + text, node, exported)

    def _set(self, name: str, value: str, node: SyntaxNode, exported: bool) -> None:
        script = self.script
        script.arrays.pop(name, None)
        script.variables[name] = self._fixed.get(name, value)
        script.lines[name] = self._locate(node)
        if exported:
            script.exported[name] = None
        if name in script.exported:
            self._unset.pop(name, None)
            self._exports = None

    def _declare(self, node: SyntaxNode) -> None:
        """Run `export`, `declare`, `readonly` or `local`."""
        options = [text for text in map(self._text, node.list_children("word")) if text[:1] in "-+"]
        if any(set(option[1:]) - set("xrgia") or option[0] == "+" for option in options):
            self.report_unread(node, "these options are not supported")
            return
        exported = node.children[0].type == "export" or any("x" in option for option in options)
        for part in node.children[1:]:
            if part.type == "variable_assignment":
                self._assign(part, exported)
            elif part.type == "variable_name" or (part.type == "word" and self._text(part) not in options):
                name = self._text(part)
                if exported and name in self.script.variables:
                    self._set(name, self.script.variables[name], part, exported=True)
            elif part.named and part.type not in ("word", "comment"):
                for word in self._expander.expand_words([part]):
                    name, equals, value = word.partition("=")
                    if equals and partial_values.is_known(name):
                        self._set(name, value, part, exported)
                    else:
                        self.report_unread(node, "not understood; write NAME=value")

    def _unset_variables(self, node: SyntaxNode) -> None:
        """Run `unset`, also for variables that come from the environment."""
        names = [self._text(part) for part in node.children[1:] if part.named and self._text(part) != "-v"]
        if any(name.startswith("-") for name in names):
            self.report_unread(node, "these options are not supported")
            return
        script = self.script
        for name in names:
            for table in (script.variables, script.arrays, script.exported):
                table.pop(name, None)
            script.unset.add(name)
            self._unset[name] = None
        self._exports = None

    def _add_command(self, node: SyntaxNode) -> None:
        own: dict[str, str] = {}
        for part in node.list_children("variable_assignment"):
            name = part.find_child("name")
            value = part.find_child("value")
            if name is not None and name.type == "variable_name":
                own[self._text(name)] = self._expander.expand_value(value) if value is not None else ""
        parts = [part for part in node.children if part.field in ("name", "argument")]
        others = [c for c in node.children if c.named and c.type != "variable_assignment" and c not in parts]
        self._report_redirections(others)
        # Notes about its words stay with the command: they do not matter if it is dropped, such as an echo.
        unread = NoteList()
        self._not_read = unread
        words = self._expander.expand_words(
            [word for part in parts for word in (part.children if part.type == "command_name" else (part,))]
        )
        self._expander.report_patterns([part for part in parts if part.type in ("word", "concatenation")])
        self._not_read = self._notes.not_read
        if not words:
            self.report_unread(node, "the name of the command is not known")
        elif words[0] in ("source", ".") and len(words) == 2:
            self.script.sourced.append((self._locate(node), words[1]))
        else:
            env = self._list_exports()
            command = ShellCommand(
                self._locate(node),
                self._text(node),
                tuple(words),
                {**env, **own} if own else env,
                unset=tuple(name for name in self._unset if name not in own),
                comments=tuple(self._comments),
                own_variables=tuple(own),
                unread_parts=tuple(unread),
            )
            self.script.commands.append(command)
            self._comments = []

    def _list_exports(self) -> dict[str, str]:
        if self._exports is None:
            variables = self.script.variables
            self._exports = {name: variables[name] for name in self.script.exported if name in variables}
        return self._exports

    def _report_redirections(self, nodes: Sequence[SyntaxNode]) -> None:
        files = [node for node in nodes if node.type == "file_redirect"]
        outputs = [node for node in files if self._text(node).lstrip("0123456789&").startswith(">")]
        if outputs:
            text = " ".join(map(self._text, outputs))
            self._notes.dropped.add(self._locate(outputs[0]), text, _OUTPUT_IN_LOG_DIR)
        for node in nodes:
            if node not in outputs and node.type != "comment":
                self.report_unread(node, "components get no input")

    def _run_list(self, node: SyntaxNode) -> None:
        """Run `a && b` as if both succeed, and only the first command of `a || b`."""
        first, *others = [child for child in node.children if child.named]
        if first.type in _NOT_FOLLOWED:
            self.report_unread(node, _NOT_FOLLOWED[first.type])
            return
        self.run_statement(first)
        if any(child.type == "||" for child in node.children):
            self._skip(others, "commands after a failure are not followed")
        else:
            for other in others:
                self.run_statement(other)

    def _skip(self, nodes: Iterable[SyntaxNode], reason: str) -> None:
        """Add a note for each command, which is harmless if the command only writes output or ends the script."""
        for node in nodes:
            command = next(node.list_children("command"), node) if node.type == "redirected_statement" else node
            name = command.find_child("name")
            if name is not None and self._text(name) in _WITHOUT_EFFECT and not node.broken:
                self._notes.dropped.add(self._locate(node), self._text(node), _OUTPUT_IN_LOG_DIR)
            else:
                self.report_unread(node, reason)
