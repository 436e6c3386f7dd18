"""The nodes and the text of `yrnode kv-check`."""

from __future__ import annotations

import json
from unittest.mock import AsyncMock

import pytest

from tests.support.commands import call_yrnode
from yrnode.features.kv_check.command import format_text
from yrnode.features.kv_check.kv_benchmark import BenchmarkError, KvBenchmark, SizeResult


def test_each_size_has_a_row_with_its_counts_and_latencies() -> None:
    durations = {"set": [0.001], "get": [0.002]}
    size = SizeResult(4096, keys=4, hits=1, misses=2, errors=1, error="timeout", durations=durations)
    report = {"good": False, "from": "a", "to": "b", "same_worker": False, "not_deleted": 3}
    nodes, titles, row, *errors, result = format_text({**report, "sizes": [size.to_dict()]})
    assert "a" in nodes
    assert titles.split()[:6] == ["SIZE", "KEYS", "HITS", "MISSES", "MISMATCHES", "ERRORS"]
    assert row.split() == ["4KB", "4", "1", "2", "0", "1", "1.0", "1.0", "2.0", "2.0"]
    assert ["timeout" in errors[0], "3 keys" in errors[1], result] == [True, True, "FAILED"]


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(
        f"cluster: c\nstate_dir: {tmp_path}/state\ndatasystem: {{shared_memory: 256MB}}\n"
        "nodes: {a: {address: 127.0.0.2}, b: {address: 127.0.0.3}, s: {address: 127.0.0.4}}\n"
        "etcd: {nodes: [a]}\nspares: [s]\ngroups: {serve: {model: /m, ranks: {a: 1, b: 1}}}\n"
    )
    return file


def test_a_spare_is_neither_chosen_nor_accepted(file, monkeypatch):
    monkeypatch.setattr(KvBenchmark, "run", AsyncMock(return_value=([], 0)))
    command = ("kv-check", "--config", file, "--node", "b")
    chosen = call_yrnode(*command, "-o", "json")
    assert chosen.stderr == ""
    assert json.loads(chosen.stdout)["to"] == "a"
    refused = call_yrnode(*command, "--to", "s")
    assert refused.returncode == 2
    assert "s is a spare and has no worker" in refused.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--to", "n9"), "a, b"),
        (("--sizes", "1MB", "--count", "65"), "256 MB"),
        (("--sizes", "1MB,"), "--sizes"),
        (("--sizes", "0B"), "1B"),
        (("--sizes", "1KB,1024B"), "--sizes"),
        (("--count", "0"), "--count"),
        (("--concurrency", "33"), "32"),
    ],
)
def test_invalid_arguments_are_explained(file, monkeypatch, arguments, message):
    monkeypatch.setattr(KvBenchmark, "run", AsyncMock(return_value=([], 0)))
    done = call_yrnode("kv-check", "--config", file, "--node", "a", *arguments)
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr
    assert done.stderr.count("\n") == 1


def test_a_user_without_the_keys_is_told_how_to_get_them(file, monkeypatch):
    monkeypatch.setattr(KvBenchmark, "run", AsyncMock(side_effect=BenchmarkError("AK/SK or token not provide")))
    done = call_yrnode("kv-check", "--config", file, "--node", "a")
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert all(words in done.stderr for words in ("usually root", "DATASYSTEM_SECRET_KEY", "cache-keys.env"))
