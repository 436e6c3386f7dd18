"""A body means the same to the relay and to vLLM, which parses it with `json.loads`."""

import asyncio
import json
import random
import sys
from unittest.mock import Mock

import pytest
from aiohttp import StreamReader
from aiohttp.test_utils import make_mocked_request

from tests.support.relay import build_client_arguments
from yrnode.injected.middleware import marks, outline
from yrnode.relay import body_analysis, entry
from yrnode.relay.access import Access
from yrnode.relay.body_analysis import analyze_body
from yrnode.relay.client import RelayClient
from yrnode.relay.errors import RelayError
from yrnode.relay.json_body import parse_body
from yrnode.relay.protocol.client_key import ClientKey

CHAT = "/v1/chat/completions"
REQUEST = make_mocked_request("POST", CHAT)
SCALARS = (
    *("null", "true", "false", "NaN", "Infinity", "-Infinity", "1e999", "-1E+999", "1e-999", "5e-324", "-0", "-0.0"),
    *(str(2**63), str(-(2**64)), "9" * 400, "9" * 400 + ".5", "-" + "9" * 4300, "9" * 4301, "[" * 250 + "]" * 250),
)
CHARACTERS = ("a", "é", "文", "😀", "\x7f", "}", r"\n", r"\"", r"\\", r"\/", r"\u0000", r"\u6587", r"\uD83D\ude00")
LONE_SURROGATES = (r"\ud83d ", r"\ude00", "\udc80")
NAMES = ("model", "stream", "prompt", "", marks.ARGUMENTS, r"vllm\u005fxargs", marks.TICKET, r"\u0079rnode_ticket")
READ_NAMES = (
    *("messages", r"m\u0065ssages", "input", "system", "instructions", "prompt", "prompt_embeds", "tools", "n"),
    *("model", r"m\u006fdel", "cache_salt", r"cache\u005fsalt", "bad_words", "store", marks.ARGUMENTS),
)
OTHER_ENCODINGS = ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be")
TOO_DEEP = 1_000_000
"""From Python 3.14, only the size of the stack limits a parser's depth."""
SPACES = ("", "", " ", "\r\n\t")


def generate_value(generator, depth):
    match generator.randrange(6 if depth else 3):
        case 0:
            return generator.choice(SCALARS)
        case 1:
            return f"{generator.randint(-9, 9)}.{generator.getrandbits(80)}e{generator.randint(-330, 310)}"
        case 2:
            characters = CHARACTERS if generator.random() < 0.9 else CHARACTERS + LONE_SURROGATES
            return '"' + "".join(generator.choices(characters, k=generator.randrange(40))) + '"'
        case 3:
            return "[" + ",".join(generate_value(generator, depth - 1) for _ in range(generator.randrange(3))) + "]"
    return generate_object(generator, depth - 1)


def generate_object(generator, depth):
    names = generator.choices(NAMES, k=generator.randrange(5))
    members = ",".join(f'"{name}":{generate_value(generator, depth)}' for name in names)
    return generator.choice(SPACES) + "{" + members + "}" + generator.choice(SPACES)


def generate_bodies(seed, count=3000):
    """Yield objects with duplicate and escaped names. One in four has a damaged byte."""
    generator = random.Random(seed)
    for _ in range(count):
        encoding = "utf-8" if generator.random() < 0.8 else generator.choice(OTHER_ENCODINGS)
        body = bytearray(generate_object(generator, 2).encode(encoding, "surrogatepass"))
        if generator.random() < 0.25:
            body[generator.randrange(len(body))] = generator.choice(b'\0\f\n "\\,:{}[]+-.0eN\x80\xc0\xff')
        yield bytes(body)


def describe_result(parse, body):
    """Unlike the values, their texts are equal for NaN, and differ for 1 and 1.0."""
    try:
        return repr(parse(body))
    except ValueError as e:
        return repr(e)


def create_client(body, request=REQUEST):
    return RelayClient(*build_client_arguments(request, body, has_router=False))


@pytest.fixture(params=["whole", "outline"])
def either_parser(request, monkeypatch):
    if request.param == "outline":
        monkeypatch.setattr(outline, "MIN_OUTLINE_BYTES", 0)


def generate_request(generator):
    """Return a body with the fields that the relay reads, each in a usual form or with any value."""

    def generate_item():
        role = generator.choice(("system", "user", "assistant", "tool"))
        usual = (
            f'{{"role":"{role}","content":{generate_value(generator, 1)}}}',
            f'{{"role":"{role}","content":[{{"text":"{role}"}}],"type":"mcp","text":"a"}}',
            '{"type":"function","function":{"parameters":{}}}',
            "7",
        )
        return generator.choice((*usual, generate_value(generator, 1)))

    def generate_field():
        items = ",".join(generate_item() for _ in range(generator.randrange(5)))
        return generator.choice((f"[{items}]", f"[{items}]", '"text"', generate_value(generator, 1)))

    members = ",".join(f'"{name}":{generate_field()}' for name in generator.choices(READ_NAMES, k=5))
    return f"{{{members}}}".encode(errors="surrogatepass")


@pytest.mark.parametrize("path", [CHAT, "/v1/completions", "/v1/responses"])
def test_the_analysis_of_an_outline_is_that_of_the_whole_body(monkeypatch, path):
    def analyze(body):
        try:
            return analyze_body(request, body, access, sends_tickets=True)
        except RelayError as e:
            return e.code

    request = make_mocked_request("POST", path)
    access = Access(key=ClientKey(cache_id="team"))
    generator = random.Random(5)
    bodies = [generate_request(generator) for _ in range(1000)]
    monkeypatch.setattr(outline, "MIN_OUTLINE_BYTES", 0)
    results = list(map(analyze, bodies))
    monkeypatch.setattr(body_analysis, "parse_body", lambda body, **_: json.loads(body))
    for body, result in zip(bodies, results, strict=True):
        assert result == analyze(body), body


def test_the_parser_agrees_with_the_standard_one(monkeypatch):
    """`tests/injected/middleware/test_outline.py` has the same for a body that is large enough for an outline."""
    monkeypatch.setattr(outline, "MIN_OUTLINE_BYTES", sys.maxsize)
    for body in generate_bodies(seed=1):
        assert describe_result(parse_body, body) == describe_result(json.loads, body), body


@pytest.mark.usefixtures("either_parser")
def test_a_body_keeps_its_meaning_and_cannot_bring_a_ticket():
    forged = 0
    for body in generate_bodies(seed=2):
        try:
            fields = json.loads(body)
        except ValueError:
            with pytest.raises(RelayError, match="not valid JSON"):
                create_client(body)
            continue
        if marks.has_ticket(fields):
            forged += 1
            with pytest.raises(RelayError, match="is reserved"):
                create_client(body)
            continue
        sent = bytes(create_client(body).build_body())
        arguments = fields.pop(marks.ARGUMENTS, None) or {}
        if fields and isinstance(arguments, dict):
            assert repr(json.loads(sent)) == repr(fields | {marks.ARGUMENTS: arguments | marks.create_ticket()}), body
        else:
            assert sent == body
    assert forged > 50


@pytest.mark.parametrize("space", [b"", b"\r\n\t "])
@pytest.mark.usefixtures("either_parser")
def test_a_usual_body_needs_neither_the_slow_parser_nor_a_new_encoding(monkeypatch, space):
    monkeypatch.delattr(json, "loads")
    members = '{ "prompt": "文\\u6587\\n"'.encode()
    sent = bytes(create_client(space + members + b"}" + space).build_body())
    assert sent.startswith(members + b',"vllm_xargs":')


@pytest.mark.parametrize(
    "form", [b'{"a":%s}', b'{"messages":[%s]}', b'{"a":%s,"vllm_xargs":{}}', b'{"a":1,"vllm_xargs":{"b":%s}}']
)
@pytest.mark.usefixtures("either_parser")
def test_deep_nesting_passes_or_is_refused(form):
    def build_in_deeper_stack(client, frames):
        return build_in_deeper_stack(client, frames - 1) if frames else bytes(client.build_body())

    results = set()
    limit = sys.getrecursionlimit()
    for depth in (500, *range(limit - 150, limit), TOO_DEEP):
        nested = b"[" * depth + b"]" * depth
        try:
            assert nested in build_in_deeper_stack(create_client(form % nested), 10)
            results.add("passed")
        except RelayError as e:
            results.add(e.code)
    assert results == {"passed", "invalid_json"}


@pytest.mark.parametrize("value", [b"[" * TOO_DEEP + b"]" * TOO_DEEP, b"9" * 5000], ids=["depth", "digits"])
@pytest.mark.usefixtures("either_parser")
def test_a_limit_of_the_parser_hides_no_ticket(value):
    """vLLM ignores this header, and its Python may have higher limits."""
    request = make_mocked_request("POST", CHAT, {"Content-Encoding": "identity"})
    with pytest.raises(RelayError, match="not valid JSON"):
        create_client(b'{"a":%s,"vllm_xargs":{"yrnode_ticket":"[1]"}}' % value, request)


async def test_a_body_that_stalls_gets_408(monkeypatch):
    monkeypatch.setattr(entry, "CLIENT_TIMEOUT_S", 0.01)
    content = StreamReader(Mock(), limit=1024, loop=asyncio.get_running_loop())
    with pytest.raises(RelayError) as raised:
        await entry._await_data(make_mocked_request("POST", CHAT, payload=content))
    assert raised.value.status == 408


def test_the_hashes_are_those_of_earlier_releases():
    client = create_client(
        '{"system": "文\\n", "messages": [{"role": "user", "content": "\\ud83d\\ude00"}]}\n'.encode()
    )
    assert client.fingerprint == "b1c3fed456fcb542238f3226944a6ff7"
    assert client.demand.conversation.hex() == "b509abbbc081bb6e2cdd04c7a2ce57cdf70b7975132309ff7ec52104a262a4de"
