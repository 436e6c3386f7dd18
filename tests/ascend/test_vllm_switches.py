"""What yrnode lists about flags is true in the real parsers. The lists need not be complete."""

import json
import subprocess

import pytest

from tests.support.ascend import build_env
from tests.support.waiting import scale
from yrnode.config import vllm_switches
from yrnode.programs.vllm.spec import block_settings

pytestmark = [pytest.mark.ascend, pytest.mark.foreign, pytest.mark.timeout(1800)]

DESCRIBE_PARSER = """
import json
import torch
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = ServeSubcommand().subparser_init(FlexibleArgumentParser().add_subparsers())
actions = ((name[2:], a) for name, a in parser._option_string_actions.items() if name.startswith("--"))
print(json.dumps({name: {"values": a.nargs, "default": str(a.default)} for name, a in actions}))
"""


@pytest.fixture(scope="module")
def flags(lab):
    done = subprocess.run(
        [lab.python, "-c", DESCRIBE_PARSER],
        capture_output=True,
        text=True,
        env=build_env(),
        timeout=scale(900),
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return {name: flag for name, flag in json.loads(done.stdout.splitlines()[-1]).items() if name != "help"}


def test_a_flag_that_false_switches_off_has_a_negation(flags):
    assert "enable-prefix-caching" in flags
    assert [name for name in vllm_switches.ON_BY_DEFAULT & flags.keys() if f"no-{name}" not in flags] == []


def test_a_switch_is_a_flag_without_a_value(flags):
    assert [name for name, flag in flags.items() if vllm_switches.is_switch(name) and flag["values"] != 0] == []


def test_the_flags_with_several_values_take_them(flags):
    assert {flags[name]["values"] for name in vllm_switches.WITH_SEVERAL_VALUES & flags.keys()} <= {"+", "*"}


def test_the_defaults_that_keep_the_cache_are_those_of_the_parser(flags):
    assert {name: flags[name]["default"] for name in block_settings.DEFAULTS} == block_settings.DEFAULTS
