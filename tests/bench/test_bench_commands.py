"""The benchmark of the commands covers all of them, and marks each kind of miss."""

import pytest

from bench.commands.__main__ import list_misses
from bench.commands.cases import COMMANDS
from yrnode.cli import main


def test_every_command_is_timed():
    assert {line.split()[0] for line in COMMANDS} == {"--help", *main.COMMANDS}


@pytest.mark.parametrize(
    ("small", "large", "misses"),
    [(0.1, 1.0, []), (0.5, 1.1, ["large"]), (1.1, 1.2, ["small", "large"]), (0.05, 0.6, ["growth"])],
)
def test_misses_are_marked(small, large, misses):
    assert list_misses({"small": small, "large": large}, 1.0) == misses
