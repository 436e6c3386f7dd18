"""The outline of a body has what vLLM reads with `json.loads`, so a client can hide nothing in it."""

import json
import random

import pytest

from tests.relay.test_json_body import OTHER_ENCODINGS, describe_result, generate_bodies, generate_value
from yrnode.injected.middleware import journal, marks, outline
from yrnode.injected.middleware.outline import MIN_OUTLINE_BYTES, LazyArray, read_outline

PADDING = b" " * MIN_OUTLINE_BYTES


def read_all_items(body):
    fields = read_outline(body)
    if not isinstance(fields, dict):
        return fields
    return {name: list(value) if isinstance(value, LazyArray) else value for name, value in fields.items()}


def generate_array_bodies(seed, count=3000):
    """Yield large objects with values in an array, where the outline skips them. Every second one is damaged."""
    generator = random.Random(seed)
    for _ in range(count):
        items = ",".join(generate_value(generator, 2) for _ in range(generator.randrange(4)))
        body = bytearray(f'{{"messages":[{items}]}}'.encode(errors="surrogatepass"))
        if generator.random() < 0.5:
            body[generator.randrange(len(body))] = generator.choice(b'\0\f\n "\\,:{}[]+-.0eNu\x80\xc0\xed\xff')
        yield PADDING[: generator.randrange(100)] + bytes(body) + PADDING


@pytest.mark.parametrize("generate", [generate_bodies, generate_array_bodies])
def test_an_outline_has_the_values_and_the_errors_of_the_standard_parser(monkeypatch, generate):
    monkeypatch.setattr(outline, "MIN_OUTLINE_BYTES", 0)
    lazy = 0
    for body in generate(seed=4):
        expected = describe_result(json.loads, body)
        assert describe_result(read_all_items, body) == expected, body
        unread = describe_result(read_outline, body)
        if "LazyArray" in unread:
            lazy += 1
            assert expected.startswith("{"), f"only an item has raised the error: {body}"
    assert lazy > 100


@pytest.mark.parametrize("encoding", ["utf-8", *OTHER_ENCODINGS])
def test_the_last_field_counts_however_its_name_is_written(encoding):
    text = r'{"model":"a","cache_salt":[1],"m\u006fdel":"b","cache\u005fsalt":"c"}' + PADDING.decode()
    fields = read_outline(text.encode(encoding))
    assert (fields["model"], fields["cache_salt"]) == ("b", "c")


def test_an_integer_beyond_the_limit_is_found_at_any_offset():
    for offset in range(500):
        with pytest.raises(ValueError, match="4300 digits"):
            read_outline(b'{"a":[%s%s]}%s' % (b" " * offset, b"9" * 4301, PADDING))


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_a_skipped_item_has_a_limit_for_its_depth(opening, closing):
    with pytest.raises(RecursionError):
        read_outline(b'{"a":[%s1%s]}' % (opening * 1_000_000, closing * 1_000_000))


def test_only_an_item_that_is_read_is_built():
    built = []
    items = read_outline(b'{"a":[1,2,3]}' + PADDING, built.append)["a"]
    assert (len(items), built) == (3, [])
    assert (items[-1], items[2:], built) == (None, [None], [b"3"])


@pytest.mark.parametrize(
    ("api", "fields", "is_marked"),
    [
        (marks.COMPLETIONS, {"prompt": [1, 2]}, True),
        (marks.COMPLETIONS, {"prompt": ["a", "b"]}, False),
        (marks.RESPONSES, {"tools": [{"type": "function"}]}, True),
        (marks.RESPONSES, {"tools": [{"type": "function"}, {"type": "mcp"}]}, False),
        (marks.RESPONSES, {"include": ["message.output_text.logprobs"]}, False),
    ],
)
def test_a_rank_reads_the_arrays_of_an_outline(api, fields, is_marked):
    body = json.dumps({"stream": True, marks.ARGUMENTS: marks.create_ticket(), **fields}).encode()
    assert journal.take_ticket(read_outline(body + PADDING), api).is_marked == is_marked
