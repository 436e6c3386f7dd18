"""The output of the small programs with which scripts compute values, such as `seq -s, 0 3` or `cut -d. -f4`.

Each function gets the arguments and the input. It returns None for a form that it does not support.
"""

import os
import re
from collections.abc import Callable, Sequence

from yrnode.importer.model.partial_values import is_known
from yrnode.importer.shell.escapes import replace_escapes
from yrnode.importer.shell.limits import StepBudget

_INTEGER = re.compile(r"-?[0-9]{1,15}")
_AWK_FIELD = re.compile(r"\s*(NR\s*==\s*1\s*)?\{\s*print\s*\$([0-9]{1,3}|NF)\s*(;\s*exit\s*)?;?\s*\}\s*")
_SED_LITERAL = re.compile(r"s([/|#])(\^?)([\w ,:=/-]+?)(\$?)\1([\w ,:=./-]*?)\1(g?)")
_CONVERSION = re.compile(r"(%[-0]{0,2}[0-9]{0,4}.?)", re.DOTALL)
_PRINTF_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,17})|")


def compute_output(program: str, arguments: Sequence[str], text: str | None, budget: StepBudget) -> str | None:
    """Return the output for the input `text`, or None if it is not known."""
    if program in ("dirname", "basename"):
        return _split_path(program, [word for word in arguments if word != "--"])
    if not all(map(is_known, arguments)):
        return None
    if program == "seq":
        return _list_numbers(arguments, budget)
    if program not in _FILTERS or text is None:
        return None
    budget.spend(len(text) / 20)
    # These take whole words, and an unknown part is one word.
    if not is_known(text) and program not in ("awk", "cut", "head", "cat", "xargs"):
        return None
    return _FILTERS[program](arguments, text)


def _parse_options(arguments: Sequence[str], with_value: str, switches: str = "") -> tuple[dict[str, str], list[str]]:
    """Return the short options and the other words. An unknown option is among the other words."""
    options: dict[str, str] = {}
    others = []
    rest = list(reversed(arguments))
    while rest:
        word = rest.pop()
        found = re.fullmatch(f"-([{switches} ]*)(?:([{with_value}])(.*))?", word, re.DOTALL)
        if not found or word == "-":
            others.append(word)
            continue
        options |= dict.fromkeys(found[1], "")
        if found[2]:
            options[found[2]] = found[3] or (rest.pop() if rest else "")
    return options, others


def _split_lines(text: str) -> list[str]:
    return text.removesuffix("\n").split("\n") if text else []


def _join_lines(lines: Sequence[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _split_path(program: str, arguments: list[str]) -> str | None:
    if not 1 <= len(arguments) <= (2 if program == "basename" else 1) or arguments[0].startswith("-"):
        return None
    folder, name = os.path.split(arguments[0].rstrip("/") or arguments[0])
    if not is_known(name) or ("/" not in arguments[0] and not is_known(arguments[0])):
        return None
    return f"{folder or '.'}\n" if program == "dirname" else f"{name.removesuffix(''.join(arguments[1:])) or name}\n"


def _list_numbers(arguments: Sequence[str], budget: StepBudget) -> str | None:
    options, words = _parse_options(arguments, "s", "w")
    if not 1 <= len(words) <= 3 or not all(map(_INTEGER.fullmatch, words)):
        return None
    *leading, last = map(int, words)
    first, step = (*leading, 1, 1)[:2]
    if not step:
        return None
    numbers = range(first, last + (1 if step > 0 else -1), step)
    budget.check_iterations(len(numbers))
    separator = options.get("s", "\n")
    budget.spend_chars(len(numbers) * len(separator))
    budget.spend(len(numbers) / 10)
    width = max(len(words[0]), len(words[-1])) if "w" in options else 0
    return separator.join(str(number).zfill(width) for number in numbers) + "\n" * bool(numbers)


def _awk(arguments: Sequence[str], text: str) -> str | None:
    options, words = _parse_options(arguments, "F")
    found = _AWK_FIELD.fullmatch(words[0]) if len(words) == 1 and len(words[0]) < 100 else None
    separator = options.get("F", " ")
    if not found or len(separator) != 1 or (separator != " " and not is_known(text)):
        return None
    lines = []
    for line in _split_lines(text)[: 1 if found[1] or found[3] else None]:
        fields = [line, *line.split(separator.strip() or None)]
        number = -1 if found[2] == "NF" else int(found[2])
        if number >= len(fields) and not is_known(line):
            return None
        lines.append(fields[number] if number < len(fields) else "")
    return _join_lines(lines)


def _cut(arguments: Sequence[str], text: str) -> str | None:
    options, words = _parse_options(arguments, "df")
    found = re.fullmatch(r"([1-9][0-9]{0,3})(-([0-9]{0,4}))?", options.get("f", ""))
    separator = options.get("d", "\t")
    if words or not found or len(separator) != 1 or not (is_known(text) or (separator, found[0]) == (" ", "1")):
        return None
    wanted = slice(int(found[1]) - 1, int(found[3]) if found[3] else None if found[2] else int(found[1]))
    lines = _split_lines(text)
    return _join_lines(
        [separator.join(line.split(separator)[wanted]) if separator in line else line for line in lines]
    )


def _count_lines(arguments: Sequence[str]) -> int | None:
    found = re.fullmatch(r"-(?:n ?)?([1-9][0-9]{0,5})", " ".join(arguments))
    return int(found[1]) if found else None


def _head(arguments: Sequence[str], text: str) -> str | None:
    return _join_lines(_split_lines(text)[:count]) if (count := _count_lines(arguments)) else None


def _tail(arguments: Sequence[str], text: str) -> str | None:
    return _join_lines(_split_lines(text)[-count:]) if (count := _count_lines(arguments)) else None


def _translate(arguments: Sequence[str], text: str) -> str | None:
    sets = [replace_escapes(word) for word in arguments]
    if len(sets) != 2:
        return None
    if sets in (["[:upper:]", "[:lower:]"], ["A-Z", "a-z"], ["[:lower:]", "[:upper:]"], ["a-z", "A-Z"]):
        return text.lower() if sets[0] in ("[:upper:]", "A-Z") else text.upper()
    if any(re.search(r".-.|\[.", chars) for chars in sets) or not sets[1]:
        return None
    if sets[0] == "-d":
        return text.translate(str.maketrans("", "", sets[1]))
    if re.match("-.", sets[0]):
        return None
    return text.translate(str.maketrans(sets[0], sets[1].ljust(len(sets[0]), sets[1][-1])[: len(sets[0])]))


def _paste(arguments: Sequence[str], text: str) -> str | None:
    options, words = _parse_options(arguments, "d", "s")
    separator = options.get("d", "\t")
    is_supported = "s" in options and words in ([], ["-"]) and len(separator) == 1
    return separator.join(_split_lines(text)) + "\n" if is_supported else None


def _sed(arguments: Sequence[str], text: str) -> str | None:
    found = _SED_LITERAL.fullmatch(arguments[0]) if len(arguments) == 1 and len(arguments[0]) < 100 else None
    if not found:
        return None
    pattern = re.compile(found[2] + re.escape(found[3]) + found[4])
    return _join_lines([pattern.sub(found[5], line, count=0 if found[6] else 1) for line in _split_lines(text)])


def _count(arguments: Sequence[str], text: str) -> str | None:
    count = {"-l": text.count("\n"), "-w": len(text.split())}.get(" ".join(arguments))
    return None if count is None else f"{count}\n"


_FILTERS: dict[str, Callable[[Sequence[str], str], str | None]] = {
    "awk": _awk,
    "cat": lambda arguments, text: None if arguments else text,
    "cut": _cut,
    "head": _head,
    "paste": _paste,
    "sed": _sed,
    "tail": _tail,
    "tr": _translate,
    "wc": _count,
    "xargs": lambda arguments, text: (
        None if arguments or re.search("['\"\\\\]", text) else " ".join(text.split()) + "\n"
    ),
}


def format_echo(arguments: Sequence[str]) -> str:
    count = next((at for at, word in enumerate(arguments) if not re.fullmatch("-[neE]+", word)), len(arguments))
    options = "".join(arguments[:count])
    text = " ".join(arguments[count:])
    return (replace_escapes(text) if "e" in options else text) + ("" if "n" in options else "\n")


def format_printf(arguments: Sequence[str], budget: StepBudget) -> str | None:
    """Return the output of printf, or None if the format is not supported or a value is not known."""
    template, *values = (arguments[1:] if arguments[:1] == ["--"] else arguments) or [""]
    if "%" in template and not is_known(template):
        return None
    values.reverse()
    output = []
    length = 0
    while True:
        count = len(values)
        for at, piece in enumerate(_CONVERSION.split(template)):
            if at % 2 == 0 or piece == "%%":
                text: str | None = "%" if at % 2 else replace_escapes(piece)
            else:
                text = _convert(piece, values.pop() if values else "")
            if text is None:
                return None
            output.append(text)
            length += len(text)
            budget.spend()
            budget.check_chars(length)
        if len(values) in (0, count):
            return "".join(output)


def _convert(conversion: str, value: str) -> str | None:
    if conversion == "%b":
        return replace_escapes(value)
    if conversion == "%s" or (conversion[-1] == "s" and is_known(value)):
        return conversion % value
    if conversion[-1] in "di" and _PRINTF_INTEGER.fullmatch(value):
        return conversion % int(value or 0)
    return None
