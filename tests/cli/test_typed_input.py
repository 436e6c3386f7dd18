"""Options and the cluster file read hosts, durations and booleans in the same ways."""

import re

import pytest

from yrnode.cli.main import create_parser
from yrnode.deploy.init.host_names import expand_hosts
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.model.errors import UsageError

FILE = "cluster: c\nnodes: {a: {address: 127.0.0.1}}\ngroups: {g: {model: m, ranks: {a: 1}}}\n"


def parse(command, *words):
    return create_parser(command).parse_args(words)


@pytest.mark.parametrize("option", ["hosts", "spare"])
@pytest.mark.parametrize(
    "words", ["--{0}=n1 --{0}=n2", "--{0} n1 n2", "--{0} n1, n2,", "--{0} n[1-2]", "--{0} n{{1..2}}"]
)
def test_no_host_is_lost(option, words):
    args = parse("init", *words.format(option).split(), "--", "vllm", "serve")
    assert (expand_hosts(*getattr(args, option)), args.extra) == (["n1", "n2"], ["vllm", "serve"])


def test_a_host_with_a_port():
    assert expand_hosts("root@npu1:2222 fd00::1") == ["ssh://root@npu1:2222", "fd00::1"]


@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("npu1\uff0cnpu2", "FULLWIDTH COMMA"),
        ("10.0.0.1-3", "use '10.0.0.[1-3]'"),
        ("me@10.0.0.1-10.0.0.3", "use 'me@10.0.0.[1-3]'"),
        ("10.0.0.0/24", "is not a valid host"),
        ("npu1..3", "is not a valid host"),
        ("hosts.txt", "$(cat hosts.txt)"),
    ],
)
def test_what_is_no_host(tmp_path, monkeypatch, word, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts.txt").touch()
    with pytest.raises(UsageError, match=re.escape(message)):
        expand_hosts(word)


@pytest.mark.parametrize(
    ("text", "seconds"), [("10min", 600), ("1h30m", 5400), ("30 Seconds", 30), ("2d", 172800), ("1 day 1h", 90000)]
)
def test_a_duration_means_the_same_everywhere(monkeypatch, text, seconds):
    monkeypatch.setattr("time.time", lambda: 1e6)
    file = f"{FILE}restarts: {{recovery_timeout: {text}}}"
    cluster = parse_for_host(file)
    assert cluster.restarts.recovery_timeout == parse("drain", "--timeout", text).timeout == seconds
    assert {parse(name, "--since", text).since for name in ("events", "incidents", "availability")} == {1e6 - seconds}


@pytest.mark.parametrize(("word", "is_on"), [("yes", True), ("On", True), ('"true"', True), ("no", False)])
def test_a_boolean_means_the_same_everywhere(word, is_on):
    kind = "vllm-router" if is_on else "command, argv: route"
    file = f"{FILE}datasystem: {word}\nrouter: {{node: a, kind: {kind}, relay: {word}}}"
    cluster = parse_for_host(file)
    assert cluster.datasystem.enabled == bool(cluster.router.relay) == is_on


@pytest.mark.parametrize(("words", "seconds"), [("--drain g", 60), ("g --drain", 60), ("--drain 5min g", 300)])
def test_a_group_is_no_time(words, seconds):
    args = parse("stop", *words.split())
    assert (args.target, args.drain) == ("g", seconds)
