"""Escape sequences of `$'…'`, `printf` and `echo -e`."""

import re

from yrnode.importer.model.partial_values import mark_output

_SEQUENCE = re.compile(r"\\(?:(0?[0-7]{1,3})|x([0-9a-fA-F]{1,2})|u([0-9a-cA-C][0-9a-fA-F]{3})|(.))", re.DOTALL)
_NOT_FOLLOWED = ("c", "u", "U")
_LETTERS = dict(zip("abeEfnrtv\\'\"", "\a\b\x1b\x1b\f\n\r\t\v\\'\"", strict=True))


def replace_escapes(text: str) -> str:
    return _SEQUENCE.sub(_replace_escape, text).replace("\0", "")


def _replace_escape(match: re.Match[str]) -> str:
    octal, byte, code_point, letter = match.groups()
    if letter in _NOT_FOLLOWED:
        return mark_output(match[0])
    if letter is not None:
        return _LETTERS.get(letter, match[0])
    return chr(int(octal, 8) if octal else int(byte or code_point, 16))
