"""The lists of switches agree with the parsers of the real releases."""

import json
import subprocess

import pytest

from tests.support.ascend import build_env
from yrnode.config import vllm_switches

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]

DESCRIBE_PARSER = """
import json
import torch
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = ServeSubcommand().subparser_init(FlexibleArgumentParser().add_subparsers())
actions = ((name[2:], a) for a in parser._actions for name in a.option_strings if name.startswith("--"))
print(json.dumps({name: {"values": a.nargs, "is_off": a.default is False} for name, a in actions}))
"""


@pytest.fixture(scope="module")
def flags(lab):
    done = subprocess.run(
        [lab.python, "-c", DESCRIBE_PARSER], capture_output=True, text=True, env=build_env(), timeout=900, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return {name: flag for name, flag in json.loads(done.stdout.splitlines()[-1]).items() if name != "help"}


def test_false_switches_off_every_flag_that_may_be_on(flags):
    negated = {name for name in flags if f"no-{name}" in flags}
    # Its default None only counts as false.
    assert {name for name in negated if not flags[name]["is_off"]} - {"enable-lora"} <= vllm_switches.ON_BY_DEFAULT
    assert vllm_switches.ON_BY_DEFAULT & flags.keys() <= negated


def test_a_switch_is_a_flag_without_a_value(flags):
    assert [name for name, flag in flags.items() if vllm_switches.is_switch(name) != (flag["values"] == 0)] == []


def test_the_flags_with_several_values_are_known(flags):
    several = {name for name, flag in flags.items() if flag["values"] in ("+", "*")}
    with_commas = {"collect-detailed-traces", "numa-bind-cpus"}
    assert several - with_commas == vllm_switches.WITH_SEVERAL_VALUES & flags.keys()
