"""The output of `echo` and `printf`."""

import re
from collections.abc import Sequence

from yrnode.extras.importer.model.partial_values import is_known
from yrnode.extras.importer.shell.escapes import replace_escapes
from yrnode.extras.importer.shell.limits import StepBudget

_CONVERSION = re.compile(r"(%[-0]{0,2}[0-9]{0,4}.?)", re.DOTALL)
_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,17})|")


def format_echo(arguments: Sequence[str]) -> str:
    count = next((at for at, word in enumerate(arguments) if not re.fullmatch("-[neE]+", word)), len(arguments))
    options = "".join(arguments[:count])
    text = " ".join(arguments[count:])
    return (replace_escapes(text) if "e" in options else text) + ("" if "n" in options else "\n")


def format_printf(arguments: Sequence[str], budget: StepBudget) -> str | None:
    """Return None for a format that is not supported, or a value that is not known."""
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
    if conversion[-1] in "di" and _INTEGER.fullmatch(value):
        return conversion % int(value or 0)
    return None
