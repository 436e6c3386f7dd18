"""What yrnode lists about flags is true in the real parsers. The lists need not be complete."""

import json
import subprocess

import pytest

from tests.support.ascend import build_env
from tests.support.vllm_spellings import SPELLINGS
from tests.support.waiting import scale
from yrnode.config import vllm_switches
from yrnode.config.vllm_arguments import ABBREVIATIONS, normalize_flag
from yrnode.injected.cache_plugin import block_settings

pytestmark = [pytest.mark.ascend, pytest.mark.foreign, pytest.mark.timeout(1800)]

DESCRIBE_PARSER = """
import json
import shlex
import sys
import torch
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = ServeSubcommand().subparser_init(FlexibleArgumentParser().add_subparsers())
actions = ((name[2:], a) for name, a in parser._option_string_actions.items() if name.startswith("--"))
flags = {name: {"values": a.nargs, "default": str(a.default), "names": a.option_strings} for name, a in actions}
parsed = {}
for line, names in json.loads(sys.argv[1]).items():
    values = vars(parser.parse_args(["/m", *shlex.split(line)]))
    # The parser keeps this number as text.
    values["optimization_level"] = int(values["optimization_level"])
    parsed[line] = {name: values[name.replace("-", "_")] for name in names}
print(json.dumps({"flags": flags, "parsed": parsed}))
"""


@pytest.fixture(scope="module")
def parser(lab):
    done = subprocess.run(
        [lab.python, "-c", DESCRIBE_PARSER, json.dumps(SPELLINGS)],
        capture_output=True,
        text=True,
        env=build_env(),
        timeout=scale(900),
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture(scope="module")
def flags(parser):
    return {name: flag for name, flag in parser["flags"].items() if name != "help"}


def test_the_parser_reads_all_spellings_as_yrnode_does(parser):
    assert parser["parsed"] == SPELLINGS


def test_each_short_name_gets_its_full_name(flags):
    short_names = {name: flag["names"] for flag in flags.values() for name in flag["names"] if name[1] != "-"}
    assert "-tp" in short_names
    assert [name for name, names in short_names.items() if normalize_flag(name) not in {*names} - {name}] == []


def test_an_abbreviation_fits_only_its_flag(flags):
    for start, full in ABBREVIATIONS.items():
        assert [name for name in flags if name.startswith(start)] == [full]


def test_a_flag_that_false_switches_off_has_a_negation(flags):
    assert "enable-prefix-caching" in flags
    assert [name for name in vllm_switches.ON_BY_DEFAULT & flags.keys() if f"no-{name}" not in flags] == []


def test_a_switch_is_a_flag_without_a_value(flags):
    assert [name for name, flag in flags.items() if vllm_switches.is_switch(name) and flag["values"] != 0] == []


def test_the_flags_with_several_values_take_them(flags):
    assert {flags[name]["values"] for name in vllm_switches.WITH_SEVERAL_VALUES & flags.keys()} <= {"+", "*"}


def test_the_defaults_that_keep_the_cache_are_those_of_the_parser(flags):
    assert {name: flags[name]["default"] for name in block_settings.DEFAULTS} == block_settings.DEFAULTS
