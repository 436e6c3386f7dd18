"""Secrets in any text are redacted, however they are written. Similar text stays readable."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.injected.cache_plugin import block_settings
from yrnode.model.redaction import Redactor, find_secret_values, redact_service, shorten_text
from yrnode.model.secrets import is_secret_name, redact_argv, redact_env, redact_text
from yrnode.programs.known_secrets import find_secret_key

SECRET = "Tr0ub4dor-xYz"


@pytest.mark.parametrize(
    "line",
    [
        f"HF_TOKEN={SECRET}",
        f"export VLLM_API_KEY='{SECRET}'",
        f"password: {SECRET}",
        f"etcd password = {SECRET}, user = root",
        f'{{"api_key": "{SECRET}", "port": 1}}',
        f'{{"env": {{"DB_PASSWORD": "a\\"{SECRET}"}}}}',
        f"{{'api_key': ['{SECRET}', 'b'], 'port': 1}}",
        f"non-default args: {{'model': 'm', 'api_key': ['{SECRET}']}}",
        f"vllm serve m --api-key {SECRET} --port 1",
        f"vllm serve m --api-key={SECRET}",
        f"['vllm', '--api-key', '{SECRET}', '--port', '1']",
        f'["vllm","--hf-token","{SECRET}"]',
        f'"argv": "[\\"--api-key\\", \\"{SECRET}\\"]"',
        f'body: "{{\\"api_key\\": \\"{SECRET}\\"}}"',
        f"Authorization: Bearer {SECRET}",
        f"authorization: Basic {SECRET}",
        f"curl -H 'Authorization: Bearer {SECRET}'",
        f"got header bearer {SECRET}",
        f"http://user:{SECRET}@proxy:3128/x",
        f"http://user:p@{SECRET}@proxy:3128",
        f"redis://:{SECRET}@h",
        f"GET /v1?token={SECRET}&n=1",
        f"accessToken: {SECRET}",
        f"apiKey={SECRET}",
        f"secret_key => {SECRET}",
        f"an incomplete line: token: '{SECRET}",
    ],
)
def test_a_value_after_the_name_of_a_secret(line: str) -> None:
    assert SECRET not in Redactor()(line)
    assert "***" in Redactor()(line)


@pytest.mark.parametrize(
    "line",
    [
        "sk-abcdefghijklmnop0123",
        "hf_abcdefghijklmnopqrstuvwxyz",
        "AKIAABCDEFGHIJKLMNOP",
        "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxMjM0NTY3ODkwIn0.abcdefgh",
    ],
)
def test_a_value_of_a_known_form(line: str) -> None:
    assert Redactor()(f"it is {line} here") == "it is *** here"


def test_a_private_key_of_several_lines() -> None:
    text = "a\n-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE\nxyz\n-----END EC PRIVATE KEY-----\nb"
    assert Redactor()(text) == "a\n-----BEGIN EC PRIVATE KEY-----***-----END EC PRIVATE KEY-----\nb"
    assert "MHcCAQEE" not in Redactor()("-----BEGIN PRIVATE KEY-----\nMHcCAQEE\n")


@pytest.mark.parametrize(
    "line",
    [
        "Avg prompt throughput: 10.1 tokens/s, max_num_batched_tokens=8192",
        "etcd: key=/yrnode/lab/groups/serve/record revision=7",
        "tokenizer_mode=auto, tokenizers: 3",
        "GET http://10.0.0.1:2379/health 200",
        "cluster token is initial",
        "the password file is not there",
        "etcd.auth.password_file: /etc/etcd/password is not there",
        "vllm --api-key-file /etc/key --port 1",
        "mail to root@localhost",
    ],
)
def test_text_that_only_resembles_a_secret(line: str) -> None:
    assert Redactor()(line) == line


def test_redacted_json_is_valid() -> None:
    data = {"api_key": 'a"b', "list": {"password": ["x", "y"]}, "token": "t", "n": [1, 2], "url": "http://u:p@h/"}
    redacted = json.loads(Redactor()(json.dumps(data)))
    assert redacted == {
        "api_key": "***",
        "list": {"password": ["***"]},
        "token": "***",
        "n": [1, 2],
        "url": "http://***@h/",
    }


TEXT = st.text(st.characters(codec="utf-8", categories=("L", "N", "P", "S")), min_size=8, max_size=40)


@given(TEXT.filter(lambda s: "*" not in s), st.text(max_size=20), st.text(max_size=20))
def test_a_known_secret_is_redacted_everywhere(known: str, before: str, after: str) -> None:
    redact = Redactor([known])
    for text in (before + known + after, json.dumps([before, known, after]), repr([known])):
        redacted = redact(text)
        assert known not in redacted
        assert json.dumps(known)[1:-1] not in redacted


def test_a_short_secret_is_redacted_only_as_a_word() -> None:
    assert Redactor(["hunt"])("hunt, hunter, x=hunt") == "***, hunter, x=***"
    assert Redactor(["abc", "true", "4096", ""])("abc is true: 4096") == "abc is true: 4096"


@pytest.mark.parametrize(
    ("text", "max_length", "expected"),
    [
        ("short enough", 12, "short enough"),
        ("it was Tr0ub4dor", 15, "it was …"),
        ("it was Tr0ub4dor then", 17, "it was …"),
        ("Tr0ub4dor", 8, "…"),
        ("", 8, ""),
    ],
)
def test_text_is_shortened_between_words(text: str, max_length: int, expected: str) -> None:
    assert shorten_text(text, max_length) == expected


@given(st.lists(st.text("ab", min_size=1, max_size=9)).map(" ".join), st.integers(8, 60))
def test_shortened_text_has_whole_words_and_a_limited_length(text: str, max_length: int) -> None:
    short = shorten_text(text, max_length)
    assert len(short) <= max_length
    assert short == text or text.split(" ")[: short.count(" ")] == short.split(" ")[:-1]


def test_secrets_are_found_in_nested_data() -> None:
    data = {
        "env": {"HF_TOKEN": "one1", "A": "b", "http_proxy": "http://u:two2@h"},
        "args": {"api-key": ["three", "four"], "deep": {"access_key": "five5"}},
        "secret": {"x": "six66"},
        "bin": ["python", "--api-key", "seven", "--password=eight", "--port", "1"],
        "etcd": {"auth": {"password_file": "/etc/pw"}, "port": 5},
    }
    found = set(find_secret_values(data))
    assert {"one1", "two2", "three", "four", "five5", "six66", "seven", "eight"} <= found
    assert not {"b", "1", "python"} & found


def test_redacted_text_is_valid_utf8() -> None:
    assert Redactor()("caf\udce9 \ud800") == r"caf\udce9 \ud800"
    assert Redactor()("升级") == "升级"


def test_a_known_secret_is_redacted_in_an_encoded_form() -> None:
    assert Redactor(["two words/9"])("q=two+words%2F9, two%20words%2F9") == "q=***, ***"


@pytest.mark.parametrize("redact", [Redactor(), Redactor(["hush@1"]), redact_text, redact_service])
def test_odd_credentials_are_hidden_and_other_urls_stay(redact):
    for text in ("redis://a:hush/hush@host", "redis://:hush@1/hush@host:1/0", "Authorization=Basic hush,host=1"):
        assert "hush" not in redact(text)
    for text in ("http://host:80/a@b", "http://[::1]:80/a@b", "http://host/a:b@c", "http://host:${PORT}/a@b"):
        assert redact(text) == text
    assert redact("http://a:b/c@one:80/d@e,http://a:b@two") == "http://***@one:80/d@e,http://***@two"


def test_a_password_with_a_slash_does_not_reject_a_file():
    url = "redis://a:hush/hush@host"
    assert not find_secret_key({"env": {"A": url, "B": json.dumps({"url": url})}, "services": {"s": {"argv": [url]}}})


# Command lines and environments are redacted by the names of flags and variables.


SECRET_IN_ANY_TEXT = ("MY_PWD", "JWT", "SESSION_SALT", "pwd", "clientToken", "HTTP_AUTHORIZATION", "ENCRYPTION_KEY")


@pytest.mark.parametrize("name", SECRET_IN_ANY_TEXT)
def test_the_same_names_are_secret_in_any_text(name: str) -> None:
    assert is_secret_name(name)
    assert Redactor()(f"export {name}=hunter2") == f"export {name}=***"


def test_the_working_directory_of_the_shell_is_not_secret() -> None:
    assert Redactor()("PWD=/srv/models OLDPWD=/root") == "PWD=/srv/models OLDPWD=/root"


@pytest.mark.parametrize(
    "name",
    [
        "--api-key",
        "VLLM_API_KEY",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_ACCESS_KEY_ID",
        "--hf-token",
        "TOKEN_IDP",
        "SECRET_TOKEN_ID",
        "OS_TOKEN_ID",
        "--auth-token-id",
        "access_token_id",
        "DB_PASSWD",
        "key",
        *SECRET_IN_ANY_TEXT,
    ],
)
def test_a_secret_name(name: str) -> None:
    assert is_secret_name(name)


@pytest.mark.parametrize(
    "name",
    [
        "--max-num-batched-tokens",
        "--long-prefill-token-threshold",
        "--dbo-decode-token-threshold",
        "VLLM_SHARED_EXPERTS_STREAM_TOKEN_THRESHOLD",
        "suffix_decoding_min_token_prob",
        "speculative_token_tree",
        "eos_token_id",
        "--allow-credentials",
        "--initial-cluster-token",
        "--peer-key-file",
        "--etcd_key",
        "--tokenizer",
        "--ssl-keyfile",
        "TOKENIZERS_PARALLELISM",
        "--kv-transfer-config",
        "MONKEY",
        "PWD",
        "OLDPWD",
        "BASALT",
    ],
)
def test_a_name_that_only_resembles_a_secret(name: str) -> None:
    assert not is_secret_name(name)


def test_only_two_settings_of_vllm_are_secrets() -> None:
    harmful = {"spec-tokens", "num_speculative_tokens", "speculative_token_tree", "prefix-caching-hash-algo"}
    names = block_settings.HARMLESS_FLAGS.union(harmful, *block_settings.HARMLESS_KEYS.values())
    assert set(filter(is_secret_name, names)) == {"api-key", "hf-token"}
    assert {name for name in names if "***" in Redactor()(f"{name}: 2048")} == {"api-key", "hf-token"}


def test_all_values_of_a_secret_flag_are_redacted() -> None:
    argv = ["vllm", "serve", "m", "--api-key", "a", "b", "--port", "1", "--api-key=c", "--hf-token", "d"]
    redacted = ["vllm", "serve", "m", "--api-key", "***", "***", "--port", "1", "--api-key=***", "--hf-token", "***"]
    assert redact_argv(argv) == redacted


def test_urls_and_json_are_redacted() -> None:
    assert redact_text("http://me:pw@proxy:3128/x") == "http://***@proxy:3128/x"
    assert (
        redact_text('{"backend": "b", "access_key": "s3\\"x", "port": 1}')
        == '{"backend": "b", "access_key": "***", "port": 1}'
    )
    assert redact_env({"http_proxy": "http://u:p@h", "VLLM_API_KEY": "x", "A": "b"}) == {
        "http_proxy": "http://***@h",
        "VLLM_API_KEY": "***",
        "A": "b",
    }


@pytest.mark.parametrize(
    "line",
    [
        "+ vllm serve /m --api-key KEY KEY --port 1",
        "vllm --api_key 'KEY' 'KEY' KEY 2> log",
        "vllm --api-key KEY KEY\nnext line",
        "['--api-key', 'KEY', 'KEY', '--port', '1']",
        '{"command": "vllm --api-key KEY KEY ", "next": "word"}',
    ],
)
def test_every_api_key_of_a_command_is_redacted(line):
    assert Redactor()(line.replace("KEY", "SEKRET2222")) == line.replace("KEY", "***")
