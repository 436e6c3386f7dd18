"""Which changes of etcd's version are accepted."""

import pytest

from tests.programs.preflight.contexts import create_context
from yrnode.programs.etcd.preflight_upgrade import check_etcd_upgrade, evaluate_etcd_upgrade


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
