"""Parse a bash script in one pass. A syntax error is reported with its line and cause."""

import re

from yrnode.importer.model.import_notes import ScriptLine
from yrnode.importer.model.partial_values import format_unknown
from yrnode.importer.shell import syntax
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.syntax import Statement, TextPart, Word, get_bare_text
from yrnode.importer.shell.word_parser import NAME, REGEX_TEXT, WordParser

DECLARATIONS = ("export", "declare", "typeset", "local", "readonly")
_WORD_END = r"(?=[ \t\n;&|()<>]|\\\n|\Z)"
_OPENING = re.compile(rf"(?:if|for|while|until|case|function|\{{|\[\[){_WORD_END}")
_CLOSING = re.compile(rf"(?:then|elif|else|fi|do|done|esac|\}}){_WORD_END}|\)|;;&?|;&|\Z")
_PREFIX = re.compile(r"(!|time(?: -p)?)[ \t]+")
_IN = re.compile(rf"in{_WORD_END}")
_VARIABLE = re.compile(NAME)
_FUNCTION = re.compile(r"([\w:.-]+)[ \t]*\([ \t]*\)")
_FUNCTION_NAME = re.compile(r"([\w:.-]+)(?:[ \t]*\([ \t]*\))?")
_COMMENT = re.compile(r"#[^\n]*")
_LINE = re.compile(r"([^\n]*)\n?")
_CHAIN = re.compile(r"&&|\|\|")
_PIPE = re.compile(r"\|&|\|(?!\|)")
_SEPARATOR = re.compile(r"&|;(?![;&])|(?=[\n#])")
_REDIRECTION = re.compile(r"([0-9]*)(<<<|<<-?|&>>?|>>|[<>]&|>\||<>|[<>](?!\())")
_TEST_OPERATOR = re.compile(r"&&|\|\||[()<>]")
_MESSAGE_COMMAND = re.compile(r"echo|printf|_?(log|print|info|warn|err|die|fail|fatal|msg|debug|usage)\w*")
_ALL_ARGUMENTS: Word = (syntax.QuotedPart((syntax.ParameterPart("$@", "@"),)),)


class ScriptParser(WordParser):
    def __init__(self, text: str, first_line: ScriptLine, budget: StepBudget, depth: int = 0) -> None:
        super().__init__(text, first_line, budget, depth)
        self.prose: list[tuple[int, int]] = []
        """Start and end of each comment and message."""
        self._comment = ""
        self._substitutions = 0
        self._documents: list[tuple[syntax.Redirection, bool]] = []
        """Here-documents that begin on the next line, and whether each is a message."""

    def parse_all(self) -> Statement:
        body = self._parse_sequence()
        if self.at < len(self.text):
            self._fail_unexpected()
        return body

    def parse_substitution(self) -> Statement:
        comment = self._comment
        self._substitutions += 1
        body, _ = self._parse_block(self.at, "$(", ")")
        self._substitutions -= 1
        self._comment = comment
        return body

    def skip_lines(self) -> None:
        while True:
            self.skip_blanks()
            start = self.at
            if comment := self.match(_COMMENT):
                self.prose.append(comment.span())
                # A comment behind a command does not describe the next one.
                if not self.text[self.text.rfind("\n", 0, start) + 1 : start].strip():
                    self._comment = format_unknown(comment[0]).lstrip("# ")
            if not self.accept("\n"):
                return
            self.budget.spend(0.2)
            while self._documents:
                self._read_document(*self._documents.pop(0))

    def _fail_unexpected(self) -> None:
        found = self.text[self.at : self.at + 20].split()
        is_visible = found and found[0].isprintable() and not self.text.startswith("\n", self.at)
        self.fail(self.at, f"syntax error at {found[0] if is_visible else 'the end of the line'}")

    def _parse_block(self, start: int, opening: str, *closings: str) -> tuple[Statement, str]:
        """Parse commands up to one of the closing words. Return them, and that word."""
        with self.nest():
            body = self._parse_sequence()
        found = _CLOSING.match(self.text, self.at)
        if not found or found[0] not in closings:
            self.fail(start, f"syntax error: {opening} has no {closings[-1]}")
        self.at = found.end()
        return body, found[0]

    def _parse_sequence(self) -> Statement:
        statements = []
        self.skip_lines()
        while not _CLOSING.match(self.text, self.at):
            statement = self._parse_chain()
            separator = self.match(_SEPARATOR)
            if not separator and not _CLOSING.match(self.text, self.at):
                self._fail_unexpected()
            in_background = separator is not None and separator[0] == "&"
            statements.append(syntax.Subshell(statement, in_background=True) if in_background else statement)
            self.skip_lines()
        return statements[0] if len(statements) == 1 else syntax.CommandSequence(statements)

    def _parse_chain(self) -> Statement:
        links = [("", self._parse_pipeline())]
        while operator := self.match(_CHAIN):
            self.skip_lines()
            links.append((operator[0], self._parse_pipeline()))
        return syntax.CommandChain(links) if len(links) > 1 else links[0][1]

    def _parse_pipeline(self) -> Statement:
        negated = False
        while prefix := self.match(_PREFIX):
            negated ^= prefix[1] == "!"
        commands = [self._parse_command()]
        while self.match(_PIPE):
            self.skip_lines()
            commands.append(self._parse_command())
        return syntax.CommandPipeline(commands, negated) if negated or len(commands) > 1 else commands[0]

    def _parse_command(self) -> Statement:
        start = self.at
        source = self.budget.source = self.locate(start)
        redirections: list[syntax.Redirection] = []
        body = self._parse_compound(start) or self._parse_simple(source, redirections)
        self.skip_blanks()
        while self._parse_redirection(redirections):
            self.skip_blanks()
        return syntax.RedirectedCommand(source, body, redirections) if redirections else body

    def _parse_simple(self, source: ScriptLine, redirections: list[syntax.Redirection]) -> Statement:
        start = end = self.at
        command = syntax.SimpleCommand(source, "", [], [], self._comment)
        program = ""
        while not self.text.startswith("#", self.at):
            if self._parse_redirection(redirections, is_message=program == "cat"):
                self.skip_blanks()
                continue
            assignment = self.parse_assignment() if not command.words or program in DECLARATIONS else None
            if assignment and not command.words:
                command.assignments.append(assignment)
            elif word := assignment or self.parse_word():
                command.words.append(word)
                program = get_bare_text(command.words[0])
            else:
                break
            end = self.at
            self.skip_blanks()
        if end == start and not redirections:
            self._fail_unexpected()
        if program == "select":
            self.fail(start, "select is not supported; write the choice into the script")
        if _MESSAGE_COMMAND.fullmatch(program) and not self._substitutions:
            self.prose.append((start, end))
        if command.words and program not in DECLARATIONS:
            self._comment = ""
        command.text = self.text[start:end]
        return command

    def _parse_redirection(self, redirections: list[syntax.Redirection], is_message: bool = False) -> bool:
        found = self.match(_REDIRECTION)
        if not found:
            return False
        self.skip_blanks()
        target = self.parse_word()
        if not target:
            self.fail(found.start(), f"syntax error: no file after {found[2]}; if it is a placeholder, replace it")
        redirection = syntax.Redirection(found[1], found[2], target, self.text[found.start() : self.at])
        if found[2] in ("<<", "<<-"):
            self._documents.append((redirection, is_message and not self._substitutions))
        redirections.append(redirection)
        return True

    def _read_document(self, redirection: syntax.Redirection, is_message: bool) -> None:
        start = self.at
        written = redirection.text.partition(redirection.operator)[2].strip()
        delimiter = re.sub(r"""['"\\]""", "", written)
        lines = []
        while self.at < len(self.text) and (found := self.match(_LINE)):
            self.budget.spend(0.2)
            line = found[1].lstrip("\t") if redirection.operator == "<<-" else found[1]
            if line == delimiter:
                break
            lines.append(f"{line}\n")
        else:
            self.fail(start - 1, "the here-document is not closed by a line with only its delimiter")
        text = "".join(lines)
        redirection.target = self.parse_expression(text, start) if written == delimiter else (TextPart(text, True),)
        self.prose += [(start, self.at)] if is_message else []

    def _parse_compound(self, start: int) -> Statement | None:
        if (expression := self.read_arithmetic()) is not None:
            return self._build_arithmetic(expression, start)
        if self.accept("("):
            return syntax.Subshell(self._parse_block(start, "(", ")")[0])
        opening = self.match(_OPENING)
        if not opening:
            return self._parse_function(self.match(_FUNCTION))
        self.skip_blanks()
        match opening[0]:
            case "{":
                return self._parse_block(start, "{", "}")[0]
            case "[[":
                return self._parse_test(start)
            case "if":
                return self._parse_if(start)
            case "case":
                return self._parse_case(start)
            case "for":
                return self._parse_for(start)
            case "function":
                return self._parse_function(self.match(_FUNCTION_NAME))
        condition, _ = self._parse_block(start, opening[0], "do")
        condition = syntax.CommandPipeline([condition], negated=opening[0] == "until")
        return syntax.WhileLoop(self.locate(start), condition, self._parse_block(start, opening[0], "done")[0])

    def _build_arithmetic(self, text: str, start: int) -> Statement:
        return syntax.ArithmeticCommand(self.locate(start), f"(({text}))", self.parse_expression(text, start))

    def _parse_function(self, name: re.Match[str] | None) -> Statement | None:
        if not name:
            return None
        self.skip_lines()
        with self.nest():
            return syntax.FunctionDefinition(name[1], self._parse_command())

    def _parse_if(self, start: int) -> Statement:
        clauses: list[tuple[Statement | None, Statement]] = []
        closing = "elif"
        while closing == "elif":
            condition, _ = self._parse_block(start, "if", "then")
            body, closing = self._parse_block(start, "if", "elif", "else", "fi")
            clauses.append((condition, body))
        if closing == "else":
            clauses.append((None, self._parse_block(start, "if", "fi")[0]))
        return syntax.IfCommand(clauses)

    def _parse_for(self, start: int) -> Statement:
        source = self.locate(start)
        if (header := self.read_arithmetic()) is not None:
            if header.count(";") != 2:
                self.fail(start, "syntax error: for ((…)) needs three expressions")
            first, condition, step = (self._build_arithmetic(e.strip() or "1", start) for e in header.split(";"))
            return syntax.CommandSequence([first, syntax.WhileLoop(source, condition, self._parse_body(start), step)])
        name = self.match(_VARIABLE) or self.fail(start, "syntax error: for has no variable")
        self.skip_lines()
        words = [_ALL_ARGUMENTS]
        if self.match(_IN):
            words = []
            self.skip_blanks()
            while not self.text.startswith("#", self.at) and (word := self.parse_word()):
                words.append(word)
                self.skip_blanks()
        text = self.text[start : self.at]
        return syntax.ForLoop(source, text, name[0], words, self._parse_body(start))

    def _parse_body(self, start: int) -> Statement:
        self.skip_blanks()
        self.accept(";")
        self.skip_lines()
        if self.accept("{"):
            return self._parse_block(start, "{", "}")[0]
        if get_bare_text(self.parse_word()) != "do":
            self.fail(start, "syntax error: for has no do")
        return self._parse_block(start, "for", "done")[0]

    def _parse_case(self, start: int) -> Statement:
        subject = self.parse_word()
        text = self.text[start : self.at]
        self.skip_lines()
        if not self.match(_IN):
            self.fail(start, "syntax error: case has no in")
        clauses = []
        closing = ""
        while closing != "esac":
            self.skip_lines()
            if self.accept("esac"):
                break
            self.accept("(")
            patterns: list[Word] = []
            while not patterns or self.accept("|"):
                self.skip_blanks()
                patterns.append(self.parse_word())
                self.skip_blanks()
            if not self.accept(")"):
                self.fail(start, "syntax error: case has no esac, or a pattern has no )")
            body, closing = self._parse_block(start, "case", ";;", ";&", ";;&", "esac")
            if closing.endswith("&"):
                self.fail(self.at, f"{closing} is not supported; end each clause of case with ;;")
            clauses.append((patterns, body))
        return syntax.CaseCommand(self.locate(start), text, subject, clauses)

    def _parse_test(self, start: int) -> Statement:
        words: list[Word] = []
        while True:
            self.skip_lines()
            if words and get_bare_text(words[-1]) == "=~":
                word = self.parse_word(REGEX_TEXT)
            else:
                operator = self.match(_TEST_OPERATOR)
                word = (TextPart(operator[0]),) if operator else self.parse_word()
            if get_bare_text(word) == "]]":
                return syntax.BracketTest(self.locate(start), self.text[start : self.at], words)
            words.append(word or self.fail(start, "syntax error: [[ has no ]] with a space before it"))
