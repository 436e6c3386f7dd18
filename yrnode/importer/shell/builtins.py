"""The commands of bash itself, and the programs whose output is computed."""

import os
import re
from collections.abc import Callable
from contextlib import suppress

from yrnode.importer.model import partial_values
from yrnode.importer.model.partial_values import OWN_ADDRESS, is_known
from yrnode.importer.shell import harmless
from yrnode.importer.shell.arithmetic import NotComputableError
from yrnode.importer.shell.conditions import run_test
from yrnode.importer.shell.context import UNKNOWN_OUTPUT, RunContext, ShellJump
from yrnode.importer.shell.expansion import ShellExpander, split_fields
from yrnode.importer.shell.options import NOT_FOLLOWED, split_options
from yrnode.importer.shell.state import EXPECTED, FAILURE, SUCCESS, ExitStatus, ShellVariable, StandardInput
from yrnode.importer.shell.utilities import compute_output, format_echo, format_printf
from yrnode.importer.shell.word_parser import NAME

_NOT_READ = "its input is not known before the script runs; replace it with the value"
_NO_LINKS = "symbolic links on the node are not followed; check the path"
_OWN_DIRECTORY = "each component has its own directory in state_dir"
_WRITTEN_FILE = "yrnode does not write this file; if it is needed, write it on each node before yrnode starts"
_READ_OPTION = re.compile(r"-([rst]*)([ap]?)")


class ShellBuiltins:
    def __init__(self, context: RunContext, expander: ShellExpander) -> None:
        self._context = context
        self._expander = expander
        self._variables = expander.variables
        self.commands: dict[str, Callable[[str, list[str]], ExitStatus]] = {
            **dict.fromkeys((":", "true", "false"), lambda name, _: FAILURE if name == "false" else SUCCESS),
            **dict.fromkeys(("[", "test"), self._test),
            **dict.fromkeys(("echo", "printf"), self._print),
            **dict.fromkeys(("exit", "return", "break", "continue"), self._jump),
            **dict.fromkeys(("cd", "pushd", "popd"), self._change_directory),
            **dict.fromkeys(("read", "mapfile", "readarray"), self._read),
            **dict.fromkeys(("exec", "env", "command"), self._query),
            "getopts": self._get_option,
            "let": lambda _, arguments: self.run_arithmetic(",".join(arguments)),
            "set": self._set,
            "shopt": self._set_named_options,
            "shift": self._shift,
            "unset": self._unset,
        }

    def run_arithmetic(self, expression: str) -> ExitStatus:
        context = self._context
        try:
            return context.compute_status(int(not self._variables.compute(expression)))
        except NotComputableError:
            changed = re.findall(rf"\b({NAME}) *(?:[-+*/%]?=(?!=)|\+\+|--)|(?:\+\+|--)({NAME})", expression[:1000])
            for names in changed:
                self._variables.write("".join(names), context.mark_unknown(context.text, "its value is not known"))
            return context.guess_status()

    def run_harmless(self, argv: tuple[str, ...], reason: str) -> ExitStatus:
        """Follow a program that starts nothing."""
        context = self._context
        program = os.path.basename(argv[0])
        if not context.state.in_substitution:
            context.drop(reason)
        if program == "tee":
            self.report_written_files(argv[1:])
        output = self._compute_output(program, list(argv[1:]))
        if program not in ("sleep", "mkdir", "rm"):
            context.write(UNKNOWN_OUTPUT if output is None else output)
        if output is not None or harmless.always_succeeds(program):
            return SUCCESS
        return context.guess_status("" if reason == harmless.QUERY else EXPECTED)

    def report_written_files(self, paths: tuple[str, ...]) -> None:
        for path in filter(harmless.is_needed_file, paths):
            self._context.report_unread(_WRITTEN_FILE, f"> {path}")

    def _compute_output(self, program: str, arguments: list[str]) -> str | None:
        context = self._context
        state = context.state
        if program == "hostname" and arguments in (["-i"], ["-I"], ["--all-ip-addresses"]):
            others = context.mark_unknown("$(hostname -I)", "a node can have several addresses; write the right one")
            return (state.address or OWN_ADDRESS) + ("\n" if arguments == ["-i"] else f" {others}\n")
        if program == "pwd":
            directory = context.read_directory("pwd")
            return (self._assume_no_links(directory) if "-P" in arguments else directory) + "\n"
        if program == "expr" and all(re.fullmatch(r"-?(0|[1-9][0-9]*)|[-+*/%()]", word) for word in arguments):
            with suppress(NotComputableError):
                return f"{self._variables.compute(' '.join(arguments))}\n"
        if program in ("realpath", "readlink") and arguments[:-1] == (["-f"] if program == "readlink" else []):
            path = "".join(arguments[-1:])
            return self._assume_no_links(self._resolve(path)) + "\n" if path and is_known(path) else None
        output = compute_output(program, arguments, state.input.rest, context.budget)
        if program == "dirname" and output and arguments[-1] in context.local_paths:
            context.mark_local(output[:-1], context.text)
        return output

    def _assume_no_links(self, path: str) -> str:
        # A path that follows from where the script is gets a note of its own.
        if not self._context.is_local(path):
            self._context.add_doubt(self._context.text, _NO_LINKS)
        return path

    def _resolve(self, path: str) -> str:
        context = self._context
        is_absolute = path.startswith(("/", partial_values.UNKNOWN_START))
        resolved = os.path.normpath(path if is_absolute else os.path.join(context.state.directory, path))
        is_local = context.is_local(path) if is_absolute else context.is_local(context.read_directory(context.text))
        return context.mark_local(resolved, context.text) if is_local else resolved

    def _query(self, name: str, arguments: list[str]) -> ExitStatus:
        """Follow a wrapper without a command, such as `exec >log` or `command -v vllm`."""
        return SUCCESS if name == "exec" else self.run_harmless((name, *arguments), harmless.QUERY)

    def _test(self, name: str, arguments: list[str]) -> ExitStatus:
        if name == "[" and arguments[-1:] != ["]"]:
            self._context.report_unread("bash rejects this condition; write a space before ]")
            return FAILURE
        return run_test(self._context, self._expander, arguments[:-1] if name == "[" else arguments)

    def _print(self, name: str, arguments: list[str]) -> ExitStatus:
        context = self._context
        if name == "printf" and "".join(arguments[:1]).startswith("-v"):
            if not re.fullmatch(f"-v {NAME}", " ".join(arguments[:2])):
                context.report_unread("this form is not followed; write printf -v NAME")
                return SUCCESS
            value = format_printf(arguments[2:], context.budget)
            self._variables.write(
                arguments[1], context.mark_unknown(context.text, _NOT_READ) if value is None else value
            )
            return SUCCESS
        text = format_echo(arguments) if name == "echo" else format_printf(arguments, context.budget)
        context.write(UNKNOWN_OUTPUT if text is None else text)
        if not context.state.in_substitution:
            # The text may be a password for a pipe or a file.
            context.drop(harmless.PRINTS, f"{name} …")
        return SUCCESS

    def _jump(self, name: str, arguments: list[str]) -> ExitStatus:
        context = self._context
        number = int(arguments[0]) if arguments and re.fullmatch("-?[0-9]{1,9}", arguments[0]) else None
        if name in ("break", "continue"):
            raise ShellJump(name, SUCCESS, context.source, max(1, number or 1))
        status = context.guess_status() if number is None else context.compute_status(number % 256)
        raise ShellJump(name, status if arguments else context.state.status, context.source)

    def _change_directory(self, name: str, arguments: list[str]) -> ExitStatus:
        context = self._context
        state = context.state
        before = state.directory, state.changed_directory
        path = next((word for word in arguments if word == "-" or not word.startswith("-")), None)
        if name == "popd" or path == "-":
            earlier = state.directory_stack[-1:] if name == "popd" else state.previous_directory
            state.directory, state.changed_directory = earlier[0] if earlier else before
            state.directory_stack = state.directory_stack[:-1] if name == "popd" else state.directory_stack
        else:
            path = self._variables.read_text("HOME") or "" if path is None else path
            state.directory = self._resolve(path)
            context.budget.spend_chars(len(state.directory))
            is_relative = context.is_local(state.directory)
            start = os.path.dirname(os.path.abspath(context.origin.file))
            state.changed_directory = os.path.relpath(state.directory, start) if is_relative else state.directory
            state.directory_stack = (
                (*state.directory_stack[-100:], before) if name == "pushd" else state.directory_stack
            )
        state.previous_directory = (before,)
        if name != "cd" or path == "-":
            context.write(UNKNOWN_OUTPUT)
        if not state.in_substitution:
            context.drop(_OWN_DIRECTORY)
        return SUCCESS

    def _set(self, _: str, arguments: list[str]) -> ExitStatus:
        state = self._context.state
        options, rest = split_options(arguments)
        self._context.apply_options(state, options)
        if not arguments:
            self._context.write(UNKNOWN_OUTPUT)
        if rest:
            state.arguments = tuple(rest[1:] if rest[0] == "--" else rest)
            state.assumptions = {**dict.fromkeys(self._context.doubts, "return"), **state.assumptions}
            state.changes += 1
        self._context.drop(harmless.SHELL_ONLY)
        return SUCCESS

    def _set_named_options(self, name: str, arguments: list[str]) -> ExitStatus:
        if arguments[:1] in (["-s"], ["-u"]):
            self._context.apply_options(self._context.state, dict.fromkeys(arguments[1:], arguments[0] == "-s"))
        elif any(re.match("-.*[su]", word) for word in arguments):
            self._context.report_unread(NOT_FOLLOWED)
        else:
            return self._query(name, arguments)
        self._context.drop(harmless.SHELL_ONLY)
        return SUCCESS

    def _shift(self, _: str, arguments: list[str]) -> ExitStatus:
        state = self._context.state
        if not re.fullmatch("[0-9]{0,6}", "".join(arguments)):
            self._context.report_unread("its number is not known; write it")
            return FAILURE
        count = int("".join(arguments) or 1)
        if count > len(state.arguments or ()):
            return FAILURE
        state.arguments = state.arguments and state.arguments[count:]
        self._context.budget.spend(len(state.arguments or ()) / 200)
        state.changes += 1
        return SUCCESS

    def _get_option(self, _: str, arguments: list[str]) -> ExitStatus:
        """Follow `getopts` for options that are words of their own."""
        variables = self._variables
        if len(arguments) < 2:
            return FAILURE
        letters, name, *given = arguments
        index = variables.read_text("OPTIND") or "1"
        at = int(index) - 1 if re.fullmatch("[1-9][0-9]{0,5}", index) else 0
        word, following, *_rest = (*(given or list(variables.read_elements("@").values()))[at : at + 2], "", "")
        if not re.fullmatch("-.+", word) or word == "--":
            variables.write("OPTIND", str(at + 1 + (word == "--")))
            return FAILURE
        has_value = f"{word[1]}:" in letters
        if word[2:] and not has_value:
            self._context.report_unread(f"the options {word} are not separated; write each as a word of its own")
        variables.write(name, word[1] if word[1] in letters else "?")
        variables.write("OPTARG", (word[2:] or following) if has_value else "")
        variables.write("OPTIND", str(at + (3 if has_value and not word[2:] else 2)))
        return SUCCESS

    def _unset(self, _: str, arguments: list[str]) -> ExitStatus:
        context = self._context
        state = context.state
        for word in arguments:
            found = re.fullmatch(rf"({NAME})(?:\[(.*)\])?", word)
            if "-f" in arguments:
                state.functions = {name: body for name, body in state.functions.items() if name != word}
            elif found and found[2] is None:
                old = state.get(word)
                removed = word != "IFS" and (old.inherited or old.exported or old.removed)
                doubts = context.doubts.union(state.assumptions)
                state.variables[word] = ShellVariable(source=context.source, doubts=doubts, removed=removed)
                state.changes += old.value is not None
            elif word != "-v" and not (found and self._remove_element(found[1], found[2])):
                context.report_unread("the name of the variable is not known; write it")
        return SUCCESS

    def _remove_element(self, name: str, index: str) -> bool:
        try:
            removed = self._variables.find_key(name, index)
        except NotComputableError:
            return False
        elements = self._variables.read_elements(name)
        self._context.budget.spend(len(elements) / 50)
        self._variables.write(name, {key: value for key, value in elements.items() if key != removed})
        return True

    def _read(self, command: str, arguments: list[str]) -> ExitStatus:
        context = self._context
        text, position = context.state.input
        names = []
        options = ""
        words = iter(arguments)
        for word in words:
            if found := _READ_OPTION.fullmatch(word):
                options += word
                if found[2] == "p":
                    next(words, None)
            elif word.startswith("-") or not re.fullmatch(NAME, word):
                text = None
            else:
                names.append(word)
        names = names or ["REPLY" if command == "read" else "MAPFILE"]
        is_array = command != "read" or "a" in options
        if text is None or ("\\" in text and "r" not in options and command == "read"):
            for name in names:
                mark = context.mark_unknown(context.text, _NOT_READ)
                self._variables.write(name, {0: mark} if is_array else mark)
            return context.guess_status()
        end = (text.find("\n", position) + 1 if command == "read" else 0) or len(text)
        line = text[position:end]
        context.budget.spend(len(text) / 5000 + len(line) / 10)
        context.state.input = StandardInput(text, end)
        context.state.changes += end > position
        if command != "read":
            self._variables.write(names[0], dict(enumerate(line.splitlines(keepends="t" not in options))))
            return SUCCESS
        self._assign_fields(names, line.removesuffix("\n"), is_array)
        return context.compute_status(int(not line.endswith("\n"))) if is_known(line) else context.guess_status()

    def _assign_fields(self, names: list[str], line: str, is_array: bool) -> None:
        separators = "" if names == ["REPLY"] else self._expander.read_separators()
        line = line.strip("".join(char for char in separators if char in " \t"))
        fields = [""]
        starts = [0]
        at = 0
        for token, is_separator in split_fields(line, separators):
            at += len(token)
            fields[-1:] = [fields[-1], ""] if is_separator else [token]
            starts += [at] if is_separator else []
        fields = fields if fields[-1] else fields[:-1]
        if is_array:
            self._variables.write(names[0], dict(enumerate(fields)))
            return
        if len(fields) > len(names):
            fields[len(names) - 1] = line[starts[len(names) - 1] :]
        missing = "" if is_known(line) else self._context.mark_unknown(self._context.text, _NOT_READ)
        for name, value in zip(names, [*fields, *[missing] * len(names)], strict=False):
            self._variables.write(name, value)
