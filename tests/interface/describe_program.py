"""Print the commands, flags, choices, event types and reasons of the yrnode that this interpreter imports.

It runs under the interpreter of an earlier release too, so it imports nothing from the tests.
"""

import re
from pathlib import Path

import yrnode
from yrnode.cli import main
from yrnode.model import cause, event

SOURCE = Path(yrnode.__file__).parent


def describe_parser(command, parser):
    yield f"command {command}"
    for action in parser._actions:
        for flag in action.option_strings:
            yield f"flag {command} {flag}{'' if action.nargs == 0 else ' VALUE'}"
        for choice in action.choices or ():
            yield " ".join(("choice", command, *action.option_strings[:1], choice))


def list_variables():
    """Those that the programs and the scripts of the packages read or set. They include the fields of the journal."""
    python = (
        name for file in SOURCE.rglob("*.py") for name in re.findall(r'"(YRNODE_[A-Z_]+)["=]', file.read_text())
    )
    scripts = (SOURCE.parent / "packaging/scripts").iterdir()
    shell = (name for file in scripts for name in re.findall(r"\$\{?(YRNODE_[A-Z_]+)", file.read_text()))
    return {f"variable {name}" for name in (*python, *shell)}


def list_event_names():
    types = (f"event type={member.value}" for member in getattr(event, "EventType", ()))
    return {*types, *(f"reason {member.value}" for member in cause.Reason)}


if __name__ == "__main__":
    commands = getattr(main, "COMMANDS", None) or main.VERBS
    create_parser = getattr(main, "create_parser", None) or main.parser_of
    lines = [line for command in commands for line in describe_parser(command, create_parser(command))]
    print("\n".join([*lines, *list_variables(), *list_event_names()]))
