"""Read and parse the given files, and find the one that a script calls. No other file is opened."""

import os
import re
import stat
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from yrnode.config.characters import reject_misleading_characters
from yrnode.config.decoding import clean_text, decode_text
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import is_address
from yrnode.importer.shell.limits import MAX_FILE_BYTES, MAX_FILES, MAX_TOTAL_BYTES, ScriptLimitError, StepBudget
from yrnode.importer.shell.options import split_options
from yrnode.importer.shell.parser import ScriptParser
from yrnode.importer.shell.state import SEARCH_PATHS
from yrnode.importer.shell.syntax import CommandSequence, Statement
from yrnode.importer.shell.word_parser import NAME, ScriptSyntaxError
from yrnode.model.errors import UsageError

GIVE_SCRIPTS = "give the shell scripts that start vLLM and its services"
_UNPARSED = "this script is skipped; if it starts or sets up a component, correct it and import again"
_ASSIGNMENT = re.compile(rf"(?<![\w$-])({NAME})\+?=(?=([^\n;]{{0,200}}))")
_EXPORT = re.compile(r"\bexport ([^\n;]*)")
_START = re.compile(r"vllm\W{1,9}(serve|entrypoints)|launch_online_dp|dscli\s{1,9}start|\betcd\s{1,9}[-\\]")
_ONLY_MENTIONS = re.compile(r"#.*|\b(echo|p?grep|pkill)\b[^\n;&|]*")


@dataclass(frozen=True)
class GivenScript:
    file: str
    code: str
    """Its text without comments and messages."""
    body: Statement
    address: str
    """The name of its folder, if that is an address."""
    internal_variables: frozenset[str]
    """Variables that it assigns somewhere and never exports, so the operator does not provide them."""
    options: Mapping[str, bool]
    """The options of the shell in its first line."""
    error: UsageError | None = None
    """Why a helper script cannot be parsed. It is then read as an empty one."""


class GivenScripts(dict[str, GivenScript]):
    """The scripts by the paths that the operator has given."""

    def __init__(self, files: Sequence[str], budget: StepBudget, notes: ImportNotes) -> None:
        super().__init__()
        self._by_path: dict[str, GivenScript] = {}
        self._by_name: dict[str, list[GivenScript]] = defaultdict(list)
        budget.source = ScriptLine(files[-1] if files else "", 0)
        budget.require(len(files) <= MAX_FILES, f"more than {MAX_FILES} files")
        size = 0
        for file in map(os.path.normpath, files):
            if os.path.abspath(file) in self._by_path:
                continue
            budget.source = ScriptLine(file, 0)
            content = _read_file(file)
            size += len(content)
            budget.require(len(content) <= MAX_FILE_BYTES, f"larger than {MAX_FILE_BYTES // 1024} KB")
            budget.require(size <= MAX_TOTAL_BYTES, f"all files are larger than {MAX_TOTAL_BYTES // 2**20} MB")
            script = self[file] = self._by_path[os.path.abspath(file)] = _parse_file(file, content, budget, notes)
            self._by_name[os.path.basename(file)].append(script)

    def add_text(self, name: str, text: str, budget: StepBudget) -> GivenScript:
        """Add a script that is not a file. The caller has checked its characters. Raises UsageError."""
        budget.source = ScriptLine(name, 1)
        parser = ScriptParser(text, budget.source, budget)
        body = parser.parse_all()
        self[name] = GivenScript(name, _remove_spans(text, parser.prose), body, "", frozenset(), {})
        return self[name]

    def find(self, path: str, caller: str, directory: str, address: str) -> GivenScript | None:
        """Find a script by its path, or else by its name: in the caller's folder, or the only one for this node."""
        name = os.path.basename(path)
        # A file of CANN is not the operator's script with the same name.
        if name not in self._by_name or path.startswith("/usr/local/Ascend/"):
            return None
        if exact := self._by_path.get(os.path.normpath(os.path.join(directory, path))):
            return exact
        beside = self._by_path.get(os.path.abspath(os.path.join(os.path.dirname(caller), name)))
        if beside and beside.address in ("", address):
            return beside if beside.file != caller else None
        others = [script for script in self._by_name[name] if script.file != caller]
        for candidates in ([script for script in others if address and script.address == address], others):
            if len(candidates) == 1:
                return candidates[0]
        return None


def _read_file(path: str) -> bytes:
    try:
        mode = os.stat(path).st_mode
        # A pipe would block.
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            raise UsageError(f"{path}: not a regular file; {GIVE_SCRIPTS}")
        with open(path, "rb") as stream:
            return stream.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        raise UsageError(f"{path}: {getattr(error, 'strerror', None) or error}; {GIVE_SCRIPTS}") from None


def _parse_file(file: str, content: bytes, budget: StepBudget, notes: ImportNotes) -> GivenScript:
    written = decode_text(content, file)
    if any(mark in written for mark in ("\0", *partial_values.MARKS)):
        raise UsageError(f"{file}: not a text file; {GIVE_SCRIPTS}")
    if re.match(r"#![^\n\r]*python", written) or file.endswith((".py", ".yaml", ".yml", ".json")):
        raise UsageError(f"{file}: not a shell script; {GIVE_SCRIPTS}")
    if count := written.count("\r"):
        notes.dropped.add(ScriptLine(file, 0), f"CR at {count} line ends", "read as Unix line ends")
    text = partial_values.mark_placeholders(clean_text(written))
    try:
        return _parse_text(file, text, budget)
    except UsageError as error:
        if isinstance(error, ScriptLimitError) or may_start_component(text):
            raise
        problem = str(error).replace(f"{file}:", "line ", 1)
        notes.not_read.add(ScriptLine(file, 0), problem, _UNPARSED)
        return GivenScript(file, "", CommandSequence([]), _find_address(file), frozenset(), {}, error)


def may_start_component(text: str) -> bool:
    """Whether a script has a command for vLLM, a worker or etcd. Any other one is a helper script."""
    return bool(_START.search(_ONLY_MENTIONS.sub("", text)))


def _find_address(file: str) -> str:
    folder = os.path.basename(os.path.dirname(os.path.abspath(file)))
    return folder if is_address(folder) else ""


def _parse_text(file: str, text: str, budget: StepBudget) -> GivenScript:
    parser = ScriptParser(text, ScriptLine(file, 1), budget)
    try:
        body = parser.parse_all()
    except ScriptSyntaxError:
        # A character that only looks right is the more likely cause.
        _check_characters(_remove_spans(text[: parser.at + 1], parser.prose), file)
        raise
    code = _remove_spans(text, parser.prose)
    _check_characters(code, file)
    shell = re.match(r"#![^\n]*?sh ([^\n]*)", text)
    options, _ = split_options(shell[1].split() if shell else ())
    return GivenScript(file, code, body, _find_address(file), _list_internal_variables(code), options)


def _check_characters(code: str, file: str) -> None:
    reject_misleading_characters(partial_values.format_unknown(code), file)


def _remove_spans(text: str, spans: Iterable[tuple[int, int]]) -> str:
    """Replace parts of a text by blanks. Lines and columns stay."""
    pieces = []
    at = 0
    for start, end in sorted(spans):
        if start >= at:
            pieces += [text[at:start], re.sub(r"[^\n]+", lambda line: " " * len(line[0]), text[start:end])]
            at = end
    return "".join(pieces) + text[at:]


def _list_internal_variables(code: str) -> frozenset[str]:
    assigned: set[str] = set()
    external = {
        *SEARCH_PATHS,
        *(word for line in _EXPORT.findall(code) for word in re.findall(r"(?<![\w${])\w+", line)),
    }
    for name, value in _ASSIGNMENT.findall(code):
        # `A="$A -x"` collects words, whereas `A=${A:-1}` reads the environment.
        collects = f"${name} " in value or f"${{{name}}} " in value
        (external if not collects and (f"${name}" in value or f"${{{name}" in value) else assigned).add(name)
    return frozenset(assigned - external)
