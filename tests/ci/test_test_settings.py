"""The settings of a test reach its cluster file, its daemons and its waits."""

import subprocess
import sys

import pytest

from tests.support import waiting
from tests.support.cluster_file import REMOVED, ClusterFile, cluster_file
from tests.support.windows import LEASE, add_windows, use_windows

PRINT_WINDOWS = """
import os
from yrnode.policy.cluster.cluster_sync import RESTORE_PERIOD_S
from yrnode.policy.group.serving import NODE_LOST_AFTER_S
print(RESTORE_PERIOD_S, NODE_LOST_AFTER_S, os.environ["PYTHONPATH"], "YRNODE_TEST_WINDOWS" in os.environ)
"""


@pytest.mark.windows({LEASE: 20})
def test_derived_windows_follow_and_children_inherit_nothing():
    env = add_windows({"PYTHONPATH": "/own"})
    output = subprocess.check_output([sys.executable, "-c", PRINT_WINDOWS], env=env, text=True)
    assert output.split() == ["40.0", "40.0", "/own", "False"]


def test_the_next_test_has_the_default_windows():
    assert add_windows({}) == {}


def test_an_unknown_window_is_an_error():
    with pytest.raises(AttributeError):
        use_windows({f"{LEASE}_RENAMED": 1})


def test_the_factor_scales_a_deadline(monkeypatch):
    monkeypatch.setattr(waiting, "DEADLINE_FACTOR", 0.001)
    with pytest.raises(AssertionError, match=r"not within 0\.06 s"):
        waiting.wait_until(bool, 60)


def test_a_change_makes_a_copy_whose_text_has_the_same_data():
    file = cluster_file(2)
    changed = file.changed({"nodes.n1": REMOVED, ("checks", "rank.speed", "mode"): "off"})
    assert list(file["nodes"]) == ["n0", "n1"]
    assert list(changed["nodes"]) == ["n0"]
    assert changed["checks"] == {"rank.speed": {"mode": "off"}}
    assert ClusterFile.parse(str(changed)) == changed
