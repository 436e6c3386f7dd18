"""`yrnode help` for commands, keys and the runbook."""

import shlex
from functools import cache

import pytest

from tests.support.commands import call_yrnode
from yrnode.cli.help import list_keys
from yrnode.cli.main import COMMANDS, create_parser

list_keys_once = cache(list_keys)


@pytest.fixture(autouse=True)
def _build_the_schema_once(monkeypatch):
    monkeypatch.setattr("yrnode.cli.help.list_keys", list_keys_once)


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_a_valid_example(name):
    own = call_yrnode(name, "--help").stdout
    program, command, *arguments = shlex.split(own.partition("\nexample:\n")[2])
    assert (program, create_parser(command).parse_args(arguments).verb) == ("yrnode", name)
    assert call_yrnode("help", name).stdout.startswith(own)


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("notify", ["usage: yrnode notify", "notify in the cluster file:", "Keys: receivers"]),
        ("start_timeout", ["datasystem.start_timeout in", "groups.NAME.start_timeout in", "Default: 30m"]),
        ("groups.blue.mode", ["Values: external, headless, hybrid"]),
        ("groups.standby", ["Default: false"]),
        ("A node is lost", ["yrnode fence NODE", "(docs/guides/nodes.md)"]),
        ("YrnodeDown", ["(yrnode help a-node-is-lost)"]),
        ("overload", ["The service is overloaded"]),
        ("handoff-failed", ["The handoff fails"]),
        ("节点丢失", ["备用节点"]),
    ],
)
def test_keys_and_sections(name, texts):
    output = call_yrnode("help", *name.split()).stdout
    assert [text for text in texts if text not in output] == []


def test_an_unknown_name():
    done = call_yrnode("help", "spare")
    assert (done.returncode, done.stderr.partition("; ")[2]) == (2, "did you mean spares?\n")
