"""Follow one command: an assignment, a function, a builtin, another given script, or a program."""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import replace

from yrnode.importer.model.partial_values import is_known, is_unknown_part
from yrnode.importer.model.started_process import find_serve_arguments, is_address
from yrnode.importer.shell import harmless, syntax
from yrnode.importer.shell.assignments import expand_assignment, run_assignment, run_declaration
from yrnode.importer.shell.builtins import ShellBuiltins
from yrnode.importer.shell.container_shell import enter_container
from yrnode.importer.shell.containers import ContainerCommand, may_start_server, parse_container_command
from yrnode.importer.shell.context import UNKNOWN_OUTPUT, RunContext, ShellJump
from yrnode.importer.shell.expansion import ShellExpander
from yrnode.importer.shell.options import split_options
from yrnode.importer.shell.parser import DECLARATIONS, ScriptParser
from yrnode.importer.shell.process_builder import add_process
from yrnode.importer.shell.script_files import GivenScript, may_start_component
from yrnode.importer.shell.state import (
    EXPECTED,
    FAILURE,
    FUNCTION_SCOPE,
    INHERITED,
    SUCCESS,
    Doubt,
    ExitStatus,
    ShellVariable,
)
from yrnode.importer.shell.word_parser import ScriptSyntaxError
from yrnode.importer.shell.wrappers import SHELLS, UnwrappedCommand, find_inner_command, unwrap_command

RUN_FOR_OUTPUT = "it is run for its output, which is not known; replace it with the value"
_WRAPPER = "the cluster file has no key for words before a command, so they are left out"
_SUDO = "sudo removes most exported variables, but the cluster file has them all; check them"
_NOT_GIVEN = "this script is not among the files; import it too"
_NOT_SOURCED = (
    "not followed; import it too, or add its absolute path to env_from, which needs export before each variable"
)
_STRAY_FLAG = (
    "bash runs this as a separate command; the line before it is missing a backslash, or is a comment or empty"
)
_SSH_OPTIONS_WITH_VALUE = re.compile(r"-[a-zA-Z]*[bcEeFiJlmOop]")


class CommandRunner:
    def __init__(self, context: RunContext, run: Callable[[syntax.Statement], ExitStatus]) -> None:
        self._context = context
        self._run = run
        self.expander = ShellExpander(context, run)
        self.builtins = ShellBuiltins(context, self.expander)

    def run(self, command: syntax.SimpleCommand) -> ExitStatus:
        context = self._context
        expander = self.expander
        context.begin_command(command.source, command.text)
        expander.substitution_status = SUCCESS
        if command.words and (name := syntax.get_bare_text(command.words[0])) in DECLARATIONS:
            run_declaration(context, expander, name, command.words[1:])
            return SUCCESS
        argv = tuple(expander.expand_words(word for word in command.words if isinstance(word, tuple)))
        if not argv:
            for assignment in command.assignments:
                run_assignment(context, expander, assignment)
            if command.words and context.doubts:
                context.findings.unread.extend(context.doubts)
            return expander.substitution_status
        context.state.hidden.append({})
        try:
            for assignment in command.assignments:
                value = expand_assignment(expander, assignment)
                self._set_for_command(assignment.name, value, assignment.appends)
            return self._run_words(argv, command)
        finally:
            context.state.leave_scope()

    def _set_for_command(self, name: str, value: str | None, appends: bool = False) -> None:
        context = self._context
        old = self.expander.variables.read_text(name) or "" if appends else ""
        context.state.make_local(name, for_command=True)
        if value is None:
            context.state.variables[name] = ShellVariable(removed=True)
        else:
            context.state.assign(name, old + value, context.source, context.doubts)
            context.state.export(name)

    def _run_words(self, argv: tuple[str, ...], command: syntax.SimpleCommand) -> ExitStatus:
        context = self._context
        if argv[0] in context.state.functions:
            return self._call(context.state.functions[argv[0]], argv[1:], is_function=True)
        unwrapped = unwrap_command(argv)
        if len(unwrapped.argv) == len(argv):
            return self._run_unwrapped(argv, command)
        first = len(context.findings.processes)
        wrappers = context.state.wrappers
        self._apply_wrappers(unwrapped)
        try:
            status = self._run_unwrapped(unwrapped.argv, command)
        finally:
            context.state.wrappers = wrappers
        if unwrapped.detaches:
            context.mark_background(first)
        if unwrapped.replaces_shell:
            raise ShellJump("exit", status, command.source)
        return status

    def _apply_wrappers(self, unwrapped: UnwrappedCommand) -> None:
        context = self._context
        state = context.state
        exported = [name for name, variable in state.variables.items() if variable.exported]
        context.budget.spend(len(state.variables) / 20)
        for name in exported if unwrapped.clears_environment else ():
            state.make_local(name, for_command=True)
            state.variables[name] = ShellVariable()
        for name, value in unwrapped.variables.items():
            self._set_for_command(name, value)
        if unwrapped.wrappers:
            state.wrappers += (Doubt(context.source, " ".join(unwrapped.wrappers), _WRAPPER),)
        if unwrapped.filters_environment and exported:
            context.add_doubt("sudo", _SUDO)

    def _run_unwrapped(self, argv: tuple[str, ...], command: syntax.SimpleCommand) -> ExitStatus:
        context = self._context
        name, *arguments = argv
        program = os.path.basename(name)
        if builtin := self.builtins.commands.get(name if program not in ("echo", "printf") else program):
            return builtin(program, arguments)
        if name in DECLARATIONS:
            run_declaration(context, self.expander, name, [(syntax.TextPart(word, True),) for word in arguments])
            return SUCCESS
        if name in ("source", "."):
            return self._source(arguments)
        if name == "eval":
            return self._run_text(" ".join(arguments))
        if program in SHELLS:
            return self._start_shell(arguments)
        if script := self._find_script(name, needs_path=True):
            return self._start_script(script, arguments, script.options)
        if program == "ssh" and (status := self._run_remotely(arguments)):
            return status
        if reason := harmless.find_drop_reason(argv):
            return self.builtins.run_harmless(argv, reason)
        if (container := parse_container_command(argv)) and (status := self._run_container(container, command)):
            return status
        if not container and find_serve_arguments(argv) is None and (start := find_inner_command(argv)):
            return self._run_behind_program(argv, start, command)
        return self._start_program(argv, command)

    def _run_container(self, container: ContainerCommand, command: syntax.SimpleCommand) -> ExitStatus | None:
        """Follow the command in a container. Return None if it starts no process, or is not followed."""
        context = self._context
        first = len(context.findings.processes)
        doubts = context.doubts
        if None not in container.variables.values():
            context.doubts = frozenset(doubt for doubt in doubts if doubt.reason != _SUDO)
        state = enter_container(context, container)
        if not may_start_server(container.argv, has_input=bool(context.state.input.rest)):
            return None
        state.hidden.append({})
        context.run_shell(state, lambda: self._run_words(container.argv, command))
        context.begin_command(command.source, command.text)
        context.doubts = doubts
        if container.detaches:
            context.mark_background(first)
        return context.guess_status(EXPECTED) if context.findings.processes[first:] else None

    def _run_behind_program(self, argv: tuple[str, ...], start: int, command: syntax.SimpleCommand) -> ExitStatus:
        """Follow the words from `start` on, which an unknown program such as srun seems to run."""
        context = self._context
        wrappers = context.state.wrappers
        wrapper = Doubt(context.source, " ".join(argv[:start]), _STRAY_FLAG if argv[0].startswith("-") else _WRAPPER)
        context.findings.unread.append(wrapper)
        context.state.wrappers += (wrapper,)
        try:
            return self._run_unwrapped(argv[start:], command)
        finally:
            context.state.wrappers = wrappers

    def _start_program(self, argv: tuple[str, ...], command: syntax.SimpleCommand) -> ExitStatus:
        context = self._context
        state = context.state
        if argv[0].startswith("-"):
            context.report_unread(_STRAY_FLAG)
        elif argv[0].endswith(".sh"):
            context.report_unread(_NOT_GIVEN)
        elif argv[1:2] and re.fullmatch(r"=[^= ]*", argv[1]):
            context.report_unread("bash runs this as a command; write NAME=value, without spaces around =")
        elif state.in_substitution and not state.in_background and find_serve_arguments(argv) is None:
            context.report_unread(RUN_FOR_OUTPUT)
        else:
            own_variables = tuple(name for name in state.hidden[-1] if state.get(name).exported)
            add_process(context, argv, own_variables, command.comment)
        context.write(UNKNOWN_OUTPUT)
        return context.guess_status(EXPECTED)

    def _call(self, body: syntax.Statement, arguments: tuple[str, ...] | None, is_function: bool) -> ExitStatus:
        """Run a function or a sourced script, which `return` ends. Without `arguments`, the present ones stay."""
        context = self._context
        with context.assume(context.doubts):
            state = context.state
            outer_arguments, outer_assumptions = state.arguments, state.assumptions
            state.arguments = outer_arguments if arguments is None else arguments
            state.hidden += [{FUNCTION_SCOPE: INHERITED}] if is_function else []
            try:
                status = self._run(body)
            except ShellJump as jump:
                may_have_returned = context.list_skips(outer_assumptions, "return")
                if jump.command != "return" and not (jump.command == "exit" and may_have_returned):
                    raise
                status = jump.status if jump.command == "return" else SUCCESS
            finally:
                if arguments is not None:
                    context.state.arguments = outer_arguments
                if is_function:
                    context.state.leave_scope()
            skips = context.end_skips(outer_assumptions, "return")
        # A function that waits for a server returns early if it succeeds.
        return ExitStatus(0, status.doubts | skips) if skips else status

    def _find_script(self, path: str, needs_path: bool = False) -> GivenScript | None:
        context = self._context
        if needs_path and "/" not in path and not path.endswith(".sh"):
            return None
        script = context.scripts.find(path, context.source.file, context.state.directory, context.state.address)
        if script and script.address and context.state.address not in ("", script.address):
            context.report_unread(f"read from {script.file}, in the folder of another node; check that it fits")
        return script

    def _source(self, arguments: list[str]) -> ExitStatus:
        context = self._context
        if not arguments:
            return FAILURE
        path, *rest = arguments
        if script := self._find_script(path):
            # Without its variables, the commands of the caller would be wrong.
            if script.error and may_start_component(context.scripts[context.state.script].code):
                raise script.error
            context.called.add(script.file)
            return self._call(script.body, tuple(rest) or None, is_function=False)
        if not is_known(path) or not re.match("/(?!dev/|proc/)", path) or context.is_local(path):
            context.report_unread(_NOT_SOURCED, f"source {path}")
            return SUCCESS
        if rest:
            context.report_unread("env_from passes no arguments to a script; check that it works without them")
        state = context.state
        context.budget.spend(len(state.sourced) / 50)
        context.write(UNKNOWN_OUTPUT)
        self.expander.variables.doubt_settings(path)
        state.sourced += () if path in state.sourced else (path,)
        state.assumptions = {**state.assumptions, **dict.fromkeys(context.doubts.union(state.assumptions), "exit")}
        return SUCCESS

    def _run_text(self, text: str) -> ExitStatus:
        """Run the text of `eval` or `bash -c`."""
        context = self._context
        context.budget.spend_chars(len(text))
        if UNKNOWN_OUTPUT in text or is_unknown_part(text):
            context.report_unread("the commands that it runs are not known; write them out")
            return context.guess_status()
        try:
            body = ScriptParser(text, context.source, context.budget).parse_all()
        except ScriptSyntaxError as error:
            context.report_unread(f"the text that it runs has an error: {error}")
            return FAILURE
        with context.assume(context.doubts):
            return self._run(body)

    def _start_script(self, script: GivenScript, arguments: list[str], options: Mapping[str, bool]) -> ExitStatus:
        context = self._context
        with context.assume(context.doubts):
            child = context.start_child(script.file, tuple(arguments))
            context.apply_options(child, options)
            child.address = child.address or script.address
            context.called |= {script.file} - {context.state.script}
            return context.run_shell(child, lambda: self._run(script.body))

    def _start_shell(self, arguments: list[str]) -> ExitStatus:
        context = self._context
        options, rest = split_options(arguments)
        rest = rest[1:] if rest[:1] == ["--"] else rest
        if rest and "c" not in options and "s" not in options:
            if script := self._find_script(rest[0]):
                return self._start_script(script, rest[1:], options)
            context.report_unread(_NOT_GIVEN)
            return context.guess_status(EXPECTED)
        text, parameters = (rest[0], rest[2:]) if rest and "c" in options else (context.state.input.rest, rest)
        child = context.start_child(context.state.script, tuple(parameters))
        context.apply_options(child, options)
        return context.run_shell(child, lambda: self._run_text(UNKNOWN_OUTPUT if text is None else text))

    def _run_remotely(self, arguments: list[str]) -> ExitStatus | None:
        """Follow `ssh ADDRESS COMMAND`. Return None for another form."""
        context = self._context
        at = 0
        while at < len(arguments) and arguments[at].startswith("-"):
            at += 2 if _SSH_OPTIONS_WITH_VALUE.fullmatch(arguments[at]) else 1
        address = "".join(arguments[at : at + 1]).rpartition("@")[2]
        text = " ".join(arguments[at + 1 :]) or context.state.input.rest
        if not text:
            return None
        if not is_address(address):
            context.add_doubt(f"ssh {address}", "its node is not known; write an IPv4 address")
            address = ""
        child = context.start_child(context.state.script, ())
        child = replace(child, address=address, variables={}, functions={}, sourced=(), changed_directory="")
        return context.run_shell(child, lambda: self._run_text(text))
