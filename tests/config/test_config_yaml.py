import codecs

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.config.decoding import decode_text, read_clean_text
from yrnode.config.limits import MAX_BYTES
from yrnode.config.yaml import Document, format_key_path, parse_yaml
from yrnode.model.errors import UsageError


def read(text: str) -> Document:
    return parse_yaml(text.encode(), "c.yaml")


def test_scalars_follow_yaml_1_2() -> None:
    words = "yes, no, on, off, true, False, ~, null, 'null', 2001-01-01, 1:30, 1_000, .inf, 0o17, 017, 0x10, 1e3"
    assert read(f"words: [{words}]\n").data["words"] == [
        *("yes", "no", "on", "off", True, False, None, None, "null", "2001-01-01", "1:30", "1_000", ".inf"),
        *(15, 17, 16, 1000.0),
    ]


def test_numbers_keep_their_text() -> None:
    values = read("v: [0x10, 0.90, 007, 1e3]\n").data["v"]
    assert [value.text for value in values] == ["0x10", "0.90", "007", "1e3"]


def test_every_key_and_item_has_its_line() -> None:
    document = read("a: 1\n# note\nb:\n  c:\n    - x\n    - y\n  d: {e: 1,\n      f: 2}\n")
    assert dict(document.lines) == {
        (): 1,
        ("a",): 1,
        ("b",): 3,
        ("b", "c"): 4,
        ("b", "c", 0): 5,
        ("b", "c", 1): 6,
        ("b", "d"): 7,
        ("b", "d", "e"): 7,
        ("b", "d", "f"): 8,
    }
    assert document.line(("b", "d", "missing", 3)) == 7
    assert document.format_problem(("b", "c", 1), "no") == "c.yaml:6: b.c[1]: no"


def test_merged_keys_are_overridden_and_keep_their_line() -> None:
    document = read("a: &a {x: 1, y: {z: 2}}\nb:\n  y: 3\n  <<: *a\nc:\n  <<: [*a, {w: 4, x: 5}]\n")
    assert document.data["b"] == {"y": 3, "x": 1}
    assert document.data["c"] == {"x": 1, "y": {"z": 2}, "w": 4}
    assert document.line(("b", "y")) == 3
    assert document.line(("b", "x")) == 1
    assert document.line(("c", "y", "z")) == 1
    assert document.line(("c", "w")) == 6


@pytest.mark.filterwarnings("error")
def test_an_anchor_is_defined_again_without_a_warning() -> None:
    assert read("a: &x 1\nb: *x\nc: &x secret\nd: *x\n").data == {"a": 1, "b": 1, "c": "secret", "d": "secret"}


def test_chinese_text_and_a_byte_order_mark_are_fine() -> None:
    document = parse_yaml("\ufeff# 集群\n模型: /数据/模型  # 路径\n".encode(), "集群.yaml")
    assert document.data == {"模型": "/数据/模型"}
    assert document.format_problem(("模型",), "x") == "集群.yaml:2: 模型: x"


BROKEN = [
    (b"", "c.yaml:1: the file is empty; set cluster, nodes and groups"),
    (b"# only a note\n---\n", "c.yaml:1: the file is empty; set cluster, nodes and groups"),
    (b"- a\n", "c.yaml:1: the file must be a mapping; use keys such as cluster: demo"),
    (b"\nword\n", "c.yaml:2: the file must be a mapping; use keys such as cluster: demo"),
    (b"a: 1\nb: \xff\n", "c.yaml:2: the text is not UTF-8; save the file as UTF-8"),
    ("a: 1\nb: 集群\n".encode("gbk"), "c.yaml:2: the text is not UTF-8; save the file as UTF-8"),
    (b"a: 1\nb: \x07\n", "c.yaml:2: a control character is in the text; remove it"),
    (b"a: 1\na: 2\n", "c.yaml:2: a is set twice, on lines 1 and 2; keep one"),
    (b"a:\n  b: 1\n  c: 2\n  b: 3\n", "c.yaml:4: a.b is set twice, on lines 2 and 4; keep one"),
    (b"a:\n\tb: 1\n", "c.yaml:2: invalid YAML: a tab indents this line; use spaces"),
    (b"#\r\r\rb: 1\r---\n", "c.yaml:5: invalid YAML: a second document begins here; keep one document in the file"),
    (b"a: 1\n---\nb: 1\n", "c.yaml:2: invalid YAML: a second document begins here; keep one document in the file"),
    (b"a: 'x\nb: 1\n", "c.yaml:3: invalid YAML: a quote opened on line 1 is not closed; close it"),
    (
        b"a: [1, 2\nb: 3\n",
        "c.yaml:2: invalid YAML: expected ',' or ']', but got ':'; "
        "add the comma, or close the bracket opened on line 1",
    ),
    (
        b"a: b: c\n",
        "c.yaml:1: invalid YAML: a second ': ' on this line, or wrong indentation; "
        "put the value in quotes or fix the indentation",
    ),
    (
        b"a: *x\n",
        "c.yaml:1: invalid YAML: an alias is not defined; "
        "define it with & above this line, or quote a text that begins with *",
    ),
    (
        b"a: @x\n",
        "c.yaml:1: invalid YAML: found character '@' that cannot start any token; "
        "check the indentation and the quotes of this line",
    ),
    (
        b"a: !!python/object/apply:os.system [id]\n",
        "c.yaml:1: a tag is not allowed; use the plain value, or quote a text that begins with !",
    ),
    (
        b"a: 1\nb: !mine x\n",
        "c.yaml:2: a tag is not allowed; use the plain value, or quote a text that begins with !",
    ),
    (b"a: 1\n? [b]\n: 2\n", "c.yaml:2: a key must be a string, followed by a colon"),
    (b"a: 1\n: 2\n", "c.yaml:2: a key must be a string, followed by a colon"),
    (b"a:\n  <<: 5\n", "c.yaml:2: << takes a mapping; use << : *name of one"),
    (b"a: &a [*a]\n", "c.yaml:1: the values are nested in more than 40 levels; reduce the nesting"),
    (b"- " * 3000, "c.yaml:1: the values are nested in more than 40 levels; reduce the nesting"),
    (
        b"a: " + b"x" * MAX_BYTES,
        "c.yaml: the file has more than 1 MB; is it a cluster file? Make it smaller",
    ),
]


@pytest.mark.parametrize(("content", "line"), BROKEN, ids=[line[:60] for _, line in BROKEN])
def test_invalid_yaml_is_explained_in_one_line(content: bytes, line: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_yaml(content, "c.yaml")
    assert caught.value.lines == (line,)


def test_an_alias_bomb_is_rejected() -> None:
    rows = ["a0: &a0 [1,1,1,1,1,1,1,1,1,1]"]
    rows += [f"a{n}: &a{n} [{','.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 9)]
    with pytest.raises(UsageError, match="more than 50,000 values, counting each use of an alias"):
        read("\n".join(rows))
    maps = ["m0: &m0 {k: 1}"] + [f"m{n}: &m{n} {{<<: [{','.join([f'*m{n - 1}'] * 20)}]}}" for n in range(1, 9)]
    with pytest.raises(UsageError, match="more than 50,000 values, counting each use of an alias"):
        read("\n".join(maps))


def test_all_problems_are_reported_together() -> None:
    with pytest.raises(UsageError) as caught:
        read("a: 1\na: 2\nb: !x 1\nc: {d: 1, d: 2}\n")
    assert [line.split(":")[1] for line in caught.value.lines] == ["2", "3", "4"]


def test_a_key_path_is_formatted_with_dots() -> None:
    assert format_key_path(("groups", "serve", "restart_with", 0)) == "groups.serve.restart_with[0]"


def outcome(content: bytes) -> tuple[str, ...]:
    """The faults of a text; none when it is a mapping."""
    try:
        assert isinstance(parse_yaml(content, "c.yaml").data, dict)
    except UsageError as error:
        return error.lines
    return ()


@given(st.binary(max_size=200) | st.text(max_size=200).map(str.encode))
def test_any_text_is_parsed_or_rejected(content: bytes) -> None:
    assert all(line.startswith("c.yaml:") and "\n" not in line for line in outcome(content))


@given(st.text(alphabet="ab:[]{},&*<!|>-'\"\n #?%@`", max_size=60))
def test_any_punctuation_is_parsed_or_rejected(text: str) -> None:
    assert all(line.startswith("c.yaml:") and "\n" not in line for line in outcome(text.encode()))


# The same text comes out, however an editor has saved it.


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
        ("a: 1\n".encode("utf-16") + b"b: 2\n", "f: the file starts as UTF-16"),
    ],
)
def test_the_encoding_of_a_value_is_not_guessed(content: bytes, start: str) -> None:
    with pytest.raises(UsageError) as caught:
        read_clean_text(content, "f")
    assert caught.value.lines[0].startswith(start)
