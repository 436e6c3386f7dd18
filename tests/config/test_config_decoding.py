"""The same text comes out, however an editor has saved it."""

import codecs

import pytest

from yrnode.config.decoding import decode_text, read_clean_text
from yrnode.model.errors import UsageError

TEXT = "# 两台机器的目录\na: 1  # 端口 '1'\n# 目录\nb: 'x # y'\n"
SAVED = {
    **{name: TEXT.encode(name) for name in ("utf-8", "utf-8-sig", "utf-16", "utf-32", "gbk", "gb18030")},
    "big-endian": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "crlf": TEXT.replace("\n", "\r\n").encode(),
    "crlf twice": TEXT.replace("\n", "\r\r\n").encode(),
    "cr": TEXT.replace("\n", "\r").encode(),
    "gbk with cr": TEXT.replace("\n", "\r").encode("gbk"),
    "notepad": TEXT.replace("\n", "\r\n").encode("utf-16"),
    "no-break spaces": TEXT.replace(" ", "\xa0").encode(),
    "wide space": TEXT.replace(": ", ":\u3000").encode(),
    "two encodings": TEXT[:10].encode("gbk") + TEXT[10:].encode(),
}


@pytest.mark.parametrize("name", SAVED)
def test_the_text_is_the_same(name: str) -> None:
    assert read_clean_text(SAVED[name], "f") == TEXT


def test_a_comment_may_have_any_encoding() -> None:
    content = "# Größe\n".encode("latin-1") + "# 許功蓋\n".encode("big5") + "a: /模型\n".encode()
    assert read_clean_text(content, "f").split("\n")[2:] == ["a: /模型", ""]


def test_utf_8_stays_as_it_is_because_revisions_are_named_by_its_hash() -> None:
    assert decode_text("\ufeffa:\xa01\r\n".encode(), "f") == "\ufeffa:\xa01\r\n"


@pytest.mark.parametrize(
    ("content", "start"),
    [
        ("a: 1\nb: /模型\n".encode("gbk"), "f:2: the text is not UTF-8"),
        ("a: 1\rb: 'x # 模型'\r".encode("gbk"), "f:2: the text is not UTF-8"),
        # These bytes are also valid UTF-8.
        ("# 模型\nb: /目录\n".encode("gbk"), "f:2: the text is not UTF-8"),
        ("a: 1\n".encode("utf-16-le"), "f:1: the text looks like UTF-16"),
        ("a: 1\n".encode("utf-16") + b"b: 2\n", "f: the file begins as UTF-16"),
    ],
)
def test_the_encoding_of_a_value_is_not_guessed(content: bytes, start: str) -> None:
    with pytest.raises(UsageError) as caught:
        read_clean_text(content, "f")
    assert caught.value.lines[0].startswith(start)
