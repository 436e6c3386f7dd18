"""Versions in several conventions."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.programs.preflight.contexts import create_context
from yrnode.programs.base.preflight.versions import is_at_least, parse_version
from yrnode.programs.etcd.preflight_upgrade import check_etcd_upgrade, evaluate_etcd_upgrade

RISING = (
    "0.1.dev1",
    "0.7.6rc1",
    "0.18.0.dev3",
    "0.18.0a1",
    "0.18.0rc1",
    "0.18.0rc2",
    "0.18.0",
    "0.18.1",
    "3.5.12",
    "8.2.RC1",
)


def test_the_order_of_versions() -> None:
    for first, second in pairwise(RISING):
        assert is_at_least(second, first), (first, second)
        assert not is_at_least(first, second), (first, second)


@pytest.mark.parametrize(
    ("text", "least", "expected"),
    [
        ("8.5.0", "8.5.0", True),
        ("8.5", "8.5.0", True),
        ("v3.5.12", "3.5.3", True),
        ("8.5.0.alpha002", "8.5.0", False),
        ("8.3.RC1", "8.5.0", False),
        ("8.5.0-beta", "8.5.0", False),
        ("25.3.rc1", "25.2.3", True),
        ("25.2.1", "25.2.3", False),
        # Builds of a release.
        ("8.5.0.B030", "8.5.0", True),
        ("8.5.0", "8.5.0.B030", True),
        ("25.5.0.b060", "25.5.0", True),
        ("25.2.3.B010", "25.2.3", True),
        ("25.2.3.B010", "25.5.0", False),
        ("0.18.0b1", "0.18.0", False),
        ("0.18.0b1", "0.18.0a2", True),
        ("8.5.0.beta1", "8.5.0", False),
        ("5.2.0+local", "5.2.0", True),
        ("5.10.0", "5.2.0", True),
        ("unknown", "5.2.0", None),
        ("", "1", None),
    ],
)
def test_at_least(text: str, least: str, expected: bool | None) -> None:
    assert is_at_least(text, least) is expected


@given(st.lists(st.integers(0, 99), min_size=1, max_size=4), st.integers(0, 9))
def test_release_candidates_and_trailing_zeros(parts: list[int], n: int) -> None:
    text = ".".join(map(str, parts))
    assert is_at_least(text, f"{text}rc{n}")
    assert not is_at_least(f"{text}.RC{n}", text)
    if len(parts) < 4:
        assert parse_version(text) == parse_version(f"{text}.0")


# Which changes of etcd's version are accepted.


@pytest.mark.parametrize(
    ("running", "cluster", "new", "advice"),
    [
        ("3.5.12", "3.5.0", "3.5.30", ""),
        ("3.5.30", "3.5.0", "3.5.12", ""),
        ("3.4.23", "3.4.0", "3.5.12", ""),
        ("3.5.26", "3.5.0", "3.6.14", ""),
        ("3.6.14", "3.6.0", "3.7.1", ""),
        ("3.6.14", "3.5.0", "3.5.30", ""),
        ("3.6.14", "3.5.0", "3.6.15", ""),
        ("3.5.12", "3.5.0", "unknown", ""),
        ("3.5.12", "3.5.0", "3.6.14", "3.5.26 or later first"),
        ("3.5.25", "not_decided", "3.6.0-rc.1", "3.5.26 or later first"),
        ("3.6.10", "3.6.0", "3.7.1", "3.6.11 or later first"),
        ("3.6.11", "3.6.0", "3.7.1", ""),
        ("3.4.23", "3.4.0", "3.6.14", "3.5 on all members first"),
        ("3.5.30", "3.5.0", "3.7.1", "3.6 on all members first"),
        ("3.6.14", "3.5.0", "3.7.1", "3.6 on all members first"),
        ("3.6.14", "3.6.0", "3.5.30", "keep 3.6"),
    ],
)
def test_steps_between_versions(running, cluster, new, advice):
    found = evaluate_etcd_upgrade(running, cluster, new)
    assert [(f.severity.value, advice in f.advice) for f in found] == ([("blocker", True)] if advice else [])


def test_an_unknown_step_is_neither_rejected_nor_passed_in_silence():
    [found] = evaluate_etcd_upgrade("3.7.1", "3.7.0", "3.8.0")
    assert (found.severity.value, "not tested, because" in found.message) == ("warning", True)


def test_nothing_is_asked_without_a_running_member(tmp_path, monkeypatch):
    monkeypatch.setattr("http.client.HTTPConnection", None)
    assert check_etcd_upgrade(create_context(tmp_path)) == []
