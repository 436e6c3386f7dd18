"""Follow a script as bash would run it, without running anything. For example, these lines

    for rank in 0 1; do
      ASCEND_RT_VISIBLE_DEVICES=$rank vllm serve /models/a --port $((8000 + rank)) &
    done

start two processes, with the ports 8000 and 8001.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from yrnode.importer.model.partial_values import OWN_ADDRESS, is_known, is_unknown_part
from yrnode.importer.shell import harmless, syntax
from yrnode.importer.shell.branches import follow_branches
from yrnode.importer.shell.commands import CommandRunner
from yrnode.importer.shell.conditions import run_bracket_test
from yrnode.importer.shell.context import UNKNOWN_OUTPUT, RunContext, ShellJump
from yrnode.importer.shell.limits import ScriptLimitError
from yrnode.importer.shell.patterns import match_pattern
from yrnode.importer.shell.script_files import may_start_component
from yrnode.importer.shell.state import COMPUTED, FAILURE, NO_DOUBTS, SUCCESS, Doubt, ExitStatus, StandardInput

_NO_LEVEL = (syntax.CommandSequence, syntax.RedirectedCommand)
_OUTPUT_NAMES = ("1", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")
_Step = Callable[[], ExitStatus]
_UNKNOWN_LIST = "the values of this loop are not known, so it is read once; write them out"
_ENDLESS = "an endless loop; yrnode restarts and checks the components itself"
_MONITOR_ITERATIONS = 1000
_MONITOR = f"read for only {_MONITOR_ITERATIONS} iterations; if it has to keep running, add it to services"


def follow_script(context: RunContext) -> ShellJump | None:
    """Follow the script of the context's shell. Return the `exit` that ends it, if any."""
    script = context.scripts[context.state.script]
    context.apply_options(context.state, script.options)
    try:
        _Interpreter(context).run(script.body)
    except ShellJump as jump:
        return jump
    except RecursionError:
        raise ScriptLimitError(context.source, "conditions or calls are nested deeper than Python's stack") from None
    return None


class _Interpreter:
    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._commands = CommandRunner(context, self.run)
        self._expander = self._commands.expander
        self._depth = 0
        self._loops = 0

    def run(self, statement: syntax.Statement) -> ExitStatus:
        context = self._context
        context.budget.spend(1 + len(context.state.assumptions) / 10)
        is_level = not isinstance(statement, _NO_LEVEL)
        self._depth += is_level
        try:
            context.budget.check_depth(self._depth)
            status = self._dispatch(statement)
        except ShellJump as jump:
            # Outside of a loop, bash only prints an error.
            if self._loops or jump.command not in ("break", "continue"):
                raise
            status = SUCCESS
        finally:
            self._depth -= is_level
        context.state.status = status
        return status

    def _dispatch(self, statement: syntax.Statement) -> ExitStatus:
        context = self._context
        status = SUCCESS
        match statement:
            case syntax.SimpleCommand():
                status = self._commands.run(statement)
            case syntax.CommandSequence():
                for part in statement.statements:
                    status = self.run(part)
            case syntax.RedirectedCommand():
                status = self._run_redirected(statement)
            case syntax.CommandChain():
                status = self._run_chain(statement.links, 0, SUCCESS)
            case syntax.CommandPipeline():
                status = self._run_pipeline(statement.commands)
                status = status.negate() if statement.negated else status
            case syntax.Subshell():
                status = self._run_subshell(statement)
            case syntax.IfCommand():
                clauses = [(partial(self.run, test) if test else None, body) for test, body in statement.clauses]
                status = self._choose(clauses)
            case syntax.CaseCommand():
                status = self._run_case(statement)
            case syntax.ForLoop():
                status = self._run_for(statement)
            case syntax.WhileLoop():
                status = self._run_loop(self._iterate_while(statement))
            case syntax.FunctionDefinition():
                context.budget.spend(len(context.state.functions) / 100)
                context.state.functions = {**context.state.functions, statement.name: statement.body}
            case syntax.ArithmeticCommand():
                context.begin_command(statement.source, statement.text)
                status = self._commands.builtins.run_arithmetic(self._expander.expand_text(statement.expression))
            case syntax.BracketTest():
                context.begin_command(statement.source, statement.text)
                status = run_bracket_test(context, self._expander, statement.words)
        return status

    def _run_subshell(self, subshell: syntax.Subshell) -> ExitStatus:
        context = self._context
        first = len(context.findings.processes)
        state = context.copy_state()
        state.in_background |= subshell.in_background
        status = context.run_shell(state, partial(self.run, subshell.body))
        if not subshell.in_background:
            return status
        context.mark_background(first)
        return SUCCESS

    def _run_pipeline(self, commands: Sequence[syntax.Statement]) -> ExitStatus:
        context = self._context
        if len(commands) == 1:
            return self.run(commands[0])
        given = context.state.input
        status, output, doubts = SUCCESS, "", NO_DOUBTS
        for command in commands:
            with context.assume(doubts):
                state = context.copy_state()
                state.input = given
                status, output, added = context.capture(partial(context.run_shell, state, partial(self.run, command)))
            doubts |= added
            given = StandardInput(None if UNKNOWN_OUTPUT in output else output)
        context.findings.output.append((output, doubts))
        return status

    def _run_redirected(self, command: syntax.RedirectedCommand) -> ExitStatus:
        context = self._context
        context.begin_command(command.source, " ".join(redirection.text for redirection in command.redirections))
        given = None
        hides_output = False
        own_text = command.body.text if isinstance(command.body, syntax.SimpleCommand) else None
        # Without a command, as in `$(<file)`, the input is the output.
        adds_output = own_text == ""
        files = []
        for redirection in command.redirections:
            if redirection.operator.startswith("<"):
                given = self._read_input(redirection) if redirection.descriptor in ("", "0") else given
                continue
            files.append(self._expander.expand_text(redirection.target))
            # Error messages, which `2>&1` adds, are not known. `cd` is assumed to succeed.
            is_output = files[-1] in _OUTPUT_NAMES or ">(" in redirection.text
            adds_output |= is_output and not hides_output and not str(own_text).startswith("cd ")
            hides_output |= redirection.descriptor in ("", "1")
        self._commands.builtins.report_written_files(tuple(files))
        note = Doubt(command.source, context.text, harmless.OUTPUT_IN_LOG_DIR)
        outer_input = context.state.input
        first_process, first_output = len(context.findings.processes), len(context.findings.output)
        context.state.input = given or outer_input
        try:
            with context.assume(context.doubts if given else NO_DOUBTS):
                return self.run(command.body)
        finally:
            context.state.input = outer_input if given else context.state.input
            if hides_output:
                del context.findings.output[first_output:]
            if adds_output:
                context.write(UNKNOWN_OUTPUT)
            started = context.findings.processes[first_process:]
            if started and files:
                context.dropped[note] = None
            if given and given.text != "" and any(found.process.text == own_text for found in started):
                context.findings.unread.append(note._replace(reason="components get no input"))

    def _read_input(self, redirection: syntax.Redirection) -> StandardInput:
        match redirection.target:
            case (syntax.CommandPart(is_file=True) as part,):
                return StandardInput(output if is_known(output := self._expander.run_substitution(part)) else None)
        text = self._expander.expand_text(redirection.target)
        if redirection.operator.startswith("<<"):
            return StandardInput(f"{text}\n" if redirection.operator == "<<<" else text)
        return StandardInput("" if text == "/dev/null" else None)

    def _run_chain(self, links: Sequence[tuple[str, syntax.Statement]], start: int, status: ExitStatus) -> ExitStatus:
        for at in range(start, len(links)):
            operator, statement = links[at]
            self._context.budget.spend(0.1)
            if status.doubts:
                on_success, on_failure = (partial(self._run_chain, links, at, s) for s in (SUCCESS, FAILURE))
                return follow_branches(self._context, status, on_success, on_failure)
            if (operator == "||") == bool(status.code):
                status = self.run(statement)
        return status

    def _choose(self, clauses: Sequence[tuple[_Step | None, syntax.Statement]]) -> ExitStatus:
        """Run the body of the first clause whose test succeeds."""
        for at, (test, body) in enumerate(clauses):
            status = test() if test else SUCCESS
            if status.doubts:
                others = partial(self._choose, clauses[at + 1 :])
                return follow_branches(self._context, status, partial(self.run, body), others)
            if not status.code:
                return self.run(body)
        return SUCCESS

    def _run_case(self, command: syntax.CaseCommand) -> ExitStatus:
        context = self._context
        context.begin_command(command.source, command.text)
        context.budget.spend(len(command.clauses) / 10)
        subject = self._expander.expand_text(command.subject)
        doubts = context.doubts

        def test(words: list[syntax.Word]) -> ExitStatus:
            context.begin_command(command.source, command.text)
            context.doubts = doubts
            patterns = [self._expander.expand_pattern(word) for word in words]
            if "*" in patterns:
                return SUCCESS
            if not all(map(is_known, (subject, *patterns))):
                return context.guess_status()
            return context.compute_status(not any(match_pattern(subject, p, context.budget) for p in patterns))

        return self._choose([(partial(test, words), body) for words, body in command.clauses])

    def _run_for(self, loop: syntax.ForLoop) -> ExitStatus:
        context = self._context
        context.begin_command(loop.source, loop.text)
        values = self._expander.expand_words(loop.words)
        context.budget.check_iterations(len(values))
        if any(is_unknown_part(value) and value != OWN_ADDRESS for value in values):
            context.add_doubt(loop.text, _UNKNOWN_LIST)
        if not values and context.doubts:
            status = context.compute_status(1)
            return follow_branches(
                context, status, partial(self._run_loop, self._iterate_for(loop, [""])), ExitStatus
            )
        with context.assume(context.doubts):
            return self._run_loop(self._iterate_for(loop, values))

    def _iterate_for(self, loop: syntax.ForLoop, values: Sequence[str]) -> Iterator[_Step]:
        self._context.used.add(loop.name)
        for value in values:
            self._context.begin_command(loop.source, loop.text)
            self._expander.variables.write(loop.name, value)
            yield partial(self.run, loop.body)

    def _iterate_while(self, loop: syntax.WhileLoop) -> Iterator[_Step]:
        """Yield the iterations, until the condition fails, is not known, or the loop only repeats itself."""
        context = self._context
        outer = context.state.assumptions
        seen: set[object] = set()
        count = 0
        while True:
            count += 1
            context.budget.source = loop.source
            context.budget.check_iterations(count)
            first, changes = len(context.findings.processes), context.state.changes
            status = self.run(loop.condition)
            body = partial(self.run, loop.body)
            if status.doubts and (status.code or status.basis != COMPUTED):
                yield partial(self._run_last_iteration, status, body)
                return
            if status.code:
                return
            context.state.assumptions = {**dict.fromkeys(status.doubts, ""), **context.state.assumptions}
            yield body
            if loop.step:
                self.run(loop.step)
            started = {found.identity for found in context.findings.processes[first:]}
            is_new = not started <= seen
            seen |= started
            if not is_new and context.list_skips(outer, "break", "return", "exit"):
                return
            if not is_new and (changes == context.state.changes or self._has_server(first)):
                context.dropped[Doubt(loop.source, "while", _ENDLESS)] = None
                return
            if not is_new and count == _MONITOR_ITERATIONS and self._is_in_monitor():
                context.findings.unread.append(Doubt(loop.source, "while", _MONITOR))
                return

    def _is_in_monitor(self) -> bool:
        """Whether this is a helper script that sleeps. With a counter, its loop would run into the limits."""
        code = self._context.scripts[self._context.state.script].code
        return "sleep" in code and not may_start_component(code)

    def _has_server(self, first: int) -> bool:
        return any(found.process.serve_arguments is not None for found in self._context.findings.processes[first:])

    def _run_last_iteration(self, condition: ExitStatus, body: _Step) -> ExitStatus:
        return follow_branches(self._context, condition, body, ExitStatus)

    def _run_loop(self, iterations: Iterator[_Step]) -> ExitStatus:
        context = self._context
        outer = context.state.assumptions
        status = SUCCESS
        self._loops += 1
        try:
            for iteration in iterations:
                try:
                    status = iteration()
                except ShellJump as jump:
                    status = SUCCESS
                    if jump.command == "continue" and (jump.levels == 1 or self._loops == 1):
                        continue
                    raise
                finally:
                    context.end_skips(outer, "continue")
        except ShellJump as jump:
            is_own = jump.command in ("break", "continue") and (jump.levels == 1 or self._loops == 1)
            # A loop that waits for a server is left by `break` before it gives up.
            if not is_own and not (jump.status.code and context.list_skips(outer, "break")):
                jump.levels -= 1
                raise
        finally:
            self._loops -= 1
            context.end_skips(outer, "break", "")
        return status
