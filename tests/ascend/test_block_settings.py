"""Every setting of the real releases is classified as harmful or harmless for the cached blocks."""

import json
import re
import subprocess

import pytest

from tests.support.ascend import build_env
from yrnode.programs.vllm.spec import block_settings

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]

DESCRIBE_PARSER = """
import dataclasses, json
import torch
from vllm.config import SpeculativeConfig
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = ServeSubcommand().subparser_init(FlexibleArgumentParser().add_subparsers())
flags = {name[2:]: str(a.default) for a in parser._actions for name in a.option_strings if name.startswith("--")}
print(json.dumps([flags, [field.name for field in dataclasses.fields(SpeculativeConfig)]]))
"""
ADVICE = "add them to yrnode/programs/vllm/spec/block_settings.py"


@pytest.fixture(scope="module")
def parser(lab):
    """The defaults by flag of `vllm serve`, and the keys of `speculative-config`."""
    done = subprocess.run(
        [lab.python, "-c", DESCRIBE_PARSER], capture_output=True, text=True, env=build_env(), timeout=900, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


def find_names(lab, files, pattern):
    sources = (file.read_text() for file in (lab.site_packages / "vllm_ascend").glob(files))
    return {name for source in sources for name in re.findall(pattern, source)}


def list_unknown_keys(flag, keys):
    assert len(keys) > 5
    return sorted(set(keys) - block_settings.HARMFUL_KEYS[flag] - block_settings.HARMLESS_KEYS[flag])


def test_every_flag_is_classified(parser):
    flags = {flag.removeprefix("no-") for flag in parser[0]}
    assert "tensor-parallel-size" in flags
    assert sorted(flags - block_settings.HARMFUL_FLAGS - block_settings.HARMLESS_FLAGS) == [], ADVICE


def test_the_defaults_are_those_of_the_parser(parser):
    assert {flag: parser[0][flag] for flag in block_settings.DEFAULTS} == block_settings.DEFAULTS


def test_every_key_of_the_speculative_config_is_classified(parser):
    assert list_unknown_keys("speculative-config", parser[1]) == [], ADVICE


def test_every_key_of_the_additional_config_is_classified(lab):
    keys = find_names(lab, "**/*.py", r'additional_config(?:\.get\(|\[|,)\s*"(\w+)"')
    assert list_unknown_keys("additional-config", keys) == [], ADVICE


def test_every_key_of_the_store_is_classified(lab):
    keys = find_names(lab, "**/ascend_store/*.py", r'extra_config(?:\.get\(|\[)\s*"(\w+)"') - {"connectors"}
    assert list_unknown_keys("ascend_store", keys) == [], ADVICE


def test_every_variable_of_the_plugin_is_classified(lab):
    names = find_names(lab, "envs.py", rf'"({block_settings.ASCEND_PREFIX}\w+)":')
    assert names
    assert sorted(names - block_settings.HARMLESS_ASCEND_VARIABLES - block_settings.HARMFUL_VARIABLES) == [], ADVICE
