"""Write the man page yrnode(1) to stdout. docs/reference.py uses the same texts and parsers for the manual.

usage: manual.py      (SOURCE_DATE_EPOCH: the date of the page)
"""

from __future__ import annotations

import argparse
import datetime
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping

from yrnode import __version__
from yrnode.cli.main import COMMANDS, COMMON_OPTIONS_TITLE, CommandParser, create_parser
from yrnode.config.cluster import Cluster
from yrnode.config.paths import DEFAULT_FILE

EXIT_CODES = {
    "0": "success",
    "1": "failure: the answer is negative, or the command could not be carried out",
    "2": "wrong usage or an invalid cluster file. One line on stderr says what to do",
    "130": "ended by Ctrl-C",
    "129, 143": "ended by SIGHUP or SIGTERM. The commands init, deploy, check, certs and collect first remove "
    "their temporary files, for up to 15 s",
}
SIGNALS = {
    "SIGTERM, SIGINT": "stop all components in order, then exit. During a restart by systemd, only yrnode exits",
    "SIGUSR1": "only yrnode exits. Its components keep running, and the next yrnode adopts them",
    "SIGHUP": "is ignored, with one line in the log. To change the configuration, run yrnode apply",
}
VARIABLES = {
    "YRNODE_CONFIG": "the cluster file, if --config is not given",
    "YRNODE_NODE": "the node of the cluster file that this host is, if --node is not given",
    "YRNODE_OPERATOR": "USER@MACHINE, which the history, the keys and the events name for this command. "
    "yrnode sets it for a command that it runs over ssh",
    "YRNODE_JOIN_WITHOUT_TLS": "1 lets a node without a revision and without certificates join an existing cluster "
    "whose etcd has no TLS",
    "YRNODE_START_COMMAND": "for yrnode run: the command that other nodes advise while this one is down "
    "(default: detected)",
}
PATHS = {
    DEFAULT_FILE: "the cluster file, for the first start and for yrnode apply",
    "/etc/yrnode/environment": "environment variables for the service, one NAME=value per line",
    "/usr/share/yrnode/config": "example cluster files",
    **{
        str(Cluster.model_fields[key].default): f"{content} ({key})"
        for key, content in {
            "state_dir": "etcd's data, revisions, group records, operator requests and events. Must survive a reboot",
            "run_dir": "records of running processes, and sockets. Must not be deleted while components run",
            "log_dir": "the output of the components",
        }.items()
    },
}
DESCRIPTION = (
    "yrnode supervises the processes of a large-model serving cluster on one node: etcd, the openYuanrong datasystem "
    "worker as external KV cache, the vLLM ranks, and a router. It starts them in order, checks them continually, "
    "and restarts what has failed. All nodes share one configuration, which yrnode apply changes."
)


def manual() -> str:
    """The page in the macros of man(7)."""
    return "\n".join(_list_lines()) + "\n"


def _list_lines() -> Iterator[str]:
    timestamp = int(os.environ.get("SOURCE_DATE_EPOCH") or 0)
    utc = datetime.timezone.utc
    now = datetime.datetime.fromtimestamp(timestamp, utc) if timestamp else datetime.datetime.now(utc)
    yield f'.TH YRNODE 1 "{now.date()}" "yrnode {_escape(__version__)}" "System administration"'
    # Hyphenation and padded spaces would hide commands and flags from a search. groff 1.23 reads HY and AD.
    yield from (".nh", ".nr HY 0", ".ad l", ".ds AD l")
    yield from (".SH NAME", _escape("yrnode - run LLM serving with vLLM and the openYuanrong datasystem on a node"))
    yield from (".SH SYNOPSIS", r".B yrnode \fICOMMAND\fR [\fIoption\fR ...]", ".br", ".B yrnode --help | --version")
    yield from (".SH DESCRIPTION", _escape(DESCRIPTION), ".SH COMMANDS")
    parsers = {name: create_parser(name) for name in COMMANDS}
    for name, parser in parsers.items():
        yield from (f".SS {_escape(format_usage(name, parser))}", _escape(parser.description or ""))
        yield from _format_options(list_own_options(parser))
    yield ".SH COMMON OPTIONS"
    yield from _format_options(list_common_options(next(iter(parsers.values()))))
    sections = {
        "EXIT STATUS": EXIT_CODES,
        "SIGNALS TO yrnode run": SIGNALS,
        "ENVIRONMENT": VARIABLES,
        "FILES": PATHS,
    }
    for title, rows in sections.items():
        yield f".SH {title}"
        yield from _format_rows(rows)
    yield from (".SH SEE ALSO", r".BR systemctl (1), \ /usr/share/doc/yrnode")


def list_common_options(parser: CommandParser) -> list[argparse.Action]:
    """The options that every command has."""
    return [a for group in parser._action_groups if group.title == COMMON_OPTIONS_TITLE for a in group._group_actions]


def list_own_options(parser: CommandParser) -> list[argparse.Action]:
    """The arguments and options of this command alone."""
    common = list_common_options(parser)
    return [action for action in parser._actions if action not in common and action.dest != "help"]


def format_option(action: argparse.Action) -> str:
    """An option with its value, or an argument: "--timeout TIME"."""
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
    value = str(action.metavar or choices or action.dest.upper())
    if not action.option_strings:
        return value
    return ", ".join(action.option_strings) + ("" if action.nargs == 0 else f" {value}")


def format_usage(name: str, parser: CommandParser) -> str:
    """One line: "yrnode logs NAME [-f] [-n N]"."""
    words = [f"yrnode {name}"]
    for action in list_own_options(parser):
        optional = action.option_strings or action.nargs in ("?", "*")
        words.append(f"[{format_option(action)}]" if optional else format_option(action))
    return " ".join(words)


def _format_options(actions: Iterable[argparse.Action]) -> Iterator[str]:
    yield from _format_rows({format_option(action): action.help or "" for action in actions})


def _format_rows(rows: Mapping[str, str]) -> Iterator[str]:
    for name, text in rows.items():
        yield from (".TP", rf"\fB{_escape(name)}\fR", _escape(text))


def _escape(text: str) -> str:
    """Escape hyphens, so that they can be copied, leading dots, and letters unknown to old versions of troff."""
    plain = text.replace("\\", r"\e").replace("-", r"\-").replace("…", "...")
    # A long list of choices may be broken after a comma.
    plain = re.sub(r",(?=\w)", r",\\:", plain)
    plain = "".join(c if c.isascii() else rf"\[u{ord(c):04X}]" for c in plain)
    return rf"\&{plain}" if plain[:1] in (".", "'") else plain


if __name__ == "__main__":
    sys.stdout.write(manual())
