"""Turn the bytes of a cluster file or shell script into text, however an editor has saved them."""

import codecs
import contextlib
import re

from yrnode.model.errors import UsageError

# The mark of UTF-32 begins with that of UTF-16.
_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_QUOTED_OR_COMMENT = re.compile(rb""""[^"]*"|'[^']*'|(?<![^ \t])(#)""")
_GBK_READ_AS_UTF_8 = re.compile(r"[\x80-\x9f\xa1-\u07ff]")
"""Some Chinese words in GBK are also valid UTF-8, and then become these characters."""
_NO_BREAK_SPACE = re.compile(r"[\xa0\u2007\u202f]")
# As indentation, the width of a wide space is ambiguous. Within a word, it may be part of a name.
_WIDE_SPACE_BESIDE_SEPARATOR = re.compile(r"(?<=[:,])\u3000+|(?<!\u3000)\u3000+(?=[#\r\n]|\Z)")


def read_clean_text(content: bytes, file: str) -> str:
    """Return the text with ordinary spaces and line ends, and without a byte order mark. Raises UsageError."""
    return clean_text(decode_text(content, file))


def clean_text(text: str) -> str:
    """Replace unusual spaces and line ends, and keep the number of each line."""
    line_end = r"\r\r?\n" if "\n" in text else r"\r"
    return replace_spaces(re.sub(line_end, "\n", text.removeprefix("\ufeff")))


def replace_spaces(text: str) -> str:
    """Replace the spaces of web pages and input methods by ordinary ones. Each character keeps its position."""
    return _WIDE_SPACE_BESIDE_SEPARATOR.sub(lambda found: " " * len(found[0]), _NO_BREAK_SPACE.sub(" ", text))


def decode_text(content: bytes, file: str) -> str:
    """Accept UTF-8, UTF-16 and UTF-32 with a byte order mark, and any encoding in comments. Raises UsageError."""
    if encoding := next((name for mark, name in _ENCODINGS.items() if content.startswith(mark)), None):
        try:
            return content.decode(encoding)
        except UnicodeDecodeError:
            problem = f"the file starts as {encoding.upper()}, but continues in a different encoding"
            raise UsageError(f"{file}: {problem}; save it as UTF-8") from None
    if content[:4].count(0) == 2:
        raise UsageError(f"{file}:1: the text looks like UTF-16 without a byte order mark; save the file as UTF-8")
    with contextlib.suppress(UnicodeDecodeError):
        return content.decode()
    lines = content.removeprefix(codecs.BOM_UTF8).splitlines(keepends=True)
    return "".join(_decode_line(line, f"{file}:{number}") for number, line in enumerate(lines, 1))


def decode_leniently(content: bytes) -> str:
    """Decode a file that may be invalid. ASCII stays readable, so its secrets can be found."""
    try:
        return decode_text(content, "")
    except UsageError:
        return content.decode(errors="replace").replace("\0", "")


def _decode_line(line: bytes, place: str) -> str:
    """Decode one line. The encoding of a value is never guessed, because a wrong guess would name another file."""
    end = len(line.rstrip(b"\r\n"))
    start = next((found.start() for found in _QUOTED_OR_COMMENT.finditer(line) if found[1]), end)
    code = _decode_utf_8(line[:start])
    if code is None:
        raise UsageError(f"{place}: the text is not UTF-8; save the file as UTF-8")
    comment = _decode_utf_8(line[start:end]) or line[start:end].decode("gb18030", "replace")
    return code + "".join(char if char.isprintable() else " " for char in comment) + line[end:].decode()


def _decode_utf_8(content: bytes) -> str | None:
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return None
    return None if _GBK_READ_AS_UTF_8.search(text) else text
