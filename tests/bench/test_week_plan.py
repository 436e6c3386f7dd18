"""A seed fixes the order of the week's steps, and the printed command repeats it."""

import itertools
import shlex
import subprocess

import pytest

from bench.week import plan
from bench.week.__main__ import describe_seed, parse_arguments
from tests.support.pages import ROOT
from tests.support.waiting import scale

EPISODES = plan.list_episodes(site=None)
FIXED_ORDER = [name for name, _ in plan.select_steps(EPISODES, "")]


def draw_names(seed, only="", duration_s=3600):
    steps = itertools.islice(plan.draw_steps(EPISODES, only, seed, duration_s), 100)
    return [name for name, _ in steps]


def test_a_seed_gives_the_same_sequence():
    assert len(draw_names(1)) == 100
    assert draw_names(1) == draw_names(1) != draw_names(2)


def test_etcd_grows_first_and_a_round_has_every_other_step():
    names = [name.rpartition(". ")[2] for name in draw_names(1)]
    assert names.count("one etcd to three") == 1
    assert names[0] == "one etcd to three"
    assert sorted(names[: len(FIXED_ORDER)]) == sorted(FIXED_ORDER)


def test_a_dead_machine_returns_before_the_run_ends(monkeypatch):
    monkeypatch.setattr(plan, "time", type("Clock", (), {"monotonic": itertools.count(step=60).__next__}))
    assert draw_names(1, "dead rank: power off", duration_s=100) == [
        "one etcd to three",
        "1. dead rank: power off",
        "1. dead rank: kill a rank of the other group",
        "1. dead rank: the spare takes over",
    ]


@pytest.mark.parametrize("words", [[], ["--seed=0", "--kind=relay", "--only=reboot n1|dead rank"]])
def test_the_printed_command_repeats_the_run(words):
    args = parse_arguments(["--minutes=5", *words])
    command = shlex.split(describe_seed(args).partition("to repeat the run: ")[2])
    output = subprocess.check_output([*command, "--dry-run"], cwd=ROOT, text=True, timeout=scale(30))
    [line] = (line for line in output.splitlines() if "-m bench.week" in line)
    assert parse_arguments(shlex.split(line.partition("-m bench.week")[2])) == args


@pytest.mark.parametrize("words", [["--seed=1"], ["--minutes=0"]])
def test_a_random_run_needs_a_time(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(words)
    assert "error: --" in capsys.readouterr().err
