"""Command lines and environments are redacted by the names of flags and variables."""

from __future__ import annotations

import pytest

from yrnode.model.redaction import Redactor
from yrnode.model.secrets import is_secret_name, redact_argv, redact_env, redact_text
from yrnode.programs.vllm.spec import block_settings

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
