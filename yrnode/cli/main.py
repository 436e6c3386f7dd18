"""The command line: finds the command, imports only its module, and returns an exit code for every outcome."""

import argparse
import contextlib
import itertools
import json
import os
import shlex
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any, NoReturn

from yrnode import __version__
from yrnode.cli.command_place import HOST_COMMAND, belongs_in_container, find_remote_cluster
from yrnode.cli.help import EXAMPLES, explain_name, format_overview, list_keys, list_problem_sections
from yrnode.cli.imports import speed_up_imports
from yrnode.model.errors import EXIT_INTERRUPTED, EXIT_USAGE, CommandFailed, SeveralFailures, UsageError
from yrnode.model.text import sanitize_text

COMMANDS = {
    "run": ("run", "run the yrnode daemon in the foreground"),
    "demo": ("demo", "run a complete stack in a temporary directory"),
    "init": ("init", "inspect hosts and a model, and generate a cluster file for them"),
    "deploy": ("deploy", "install and start a cluster over ssh; also add hosts and upgrade yrnode"),
    "files": ("files", "write out the systemd unit, example cluster files, alerts and the dashboard"),
    "check": ("check", "validate the cluster file, and check whether this host can run its part of it"),
    "certs": ("certs", "create, install or renew etcd's certificates for several nodes"),
    "render": ("render", "show the exact command lines, environments and files of all components"),
    "import": ("import_scripts", "create a cluster file from the vLLM-Ascend scripts, without running them"),
    "status": ("status", "show whether the cluster serves, what is wrong, and what to do"),
    "incidents": ("incidents", "show past and open incidents: root cause, duration, and time per phase"),
    "availability": ("features.availability.command", "show downtime and reduced capacity, and their causes"),
    "starts": ("starts", "show the startup time of the ranks by phase, compared with previous starts"),
    "events": ("events", "show what happened on this node, and why"),
    "logs": ("logs", "show the output of a component"),
    "requests": (
        "features.requests.command",
        "find a request by its ID, or list failed and slow requests and the busiest clients",
    ),
    "apply": ("apply", "make a cluster file the current revision on all nodes; most changes then need a rollout"),
    "rollout": ("rollout", "run a rolling update of groups, cache, router or etcd to the current revision"),
    "config": ("config", "show the revisions of the cluster file: history, text and differences"),
    "keys": ("keys", "add, revoke and list the named API keys of clients, without a restart"),
    "start": ("control", "start a component, a group, a node, or all"),
    "stop": ("control", "stop a component, a group, a node, or all"),
    "restart": ("control", "restart a component, a group, or all, with the revision that it runs"),
    "pause": ("control", "suspend automatic starts, stops and restarts"),
    "resume": ("control", "resume automatic starts, stops and restarts"),
    "drain": ("drain", "remove a node's ranks from the router, finish their requests, and stop them"),
    "fence": ("control", "declare a node powered off, so that the others no longer wait for it"),
    "recover-etcd": ("recover_etcd", "start a new etcd on this node, if the machines of the old one are dead"),
    "etcdctl": ("etcdctl", "run etcdctl with the address and the certificates of the cluster's etcd"),
    "notify": ("features.notifications.command", "show whether notifications arrive, or send a test message"),
    "replace": ("replace", "move all roles of a node to a spare; a running node is drained first"),
    "drill": ("features.drill.command", "inject one fault, and measure how fast it is detected and repaired"),
    "clean": ("clean", "show what dead components have left on this node, and remove it"),
    "backup": (
        "features.backup.backup_command",
        "write the cluster file with its history, the CA, all keys and the usage into one archive",
    ),
    "restore": ("features.backup.restore_command", "merge a backup into the cluster, or prepare its rebuild"),
    "collect": ("collect", "create a support archive: logs, states and versions, with secrets redacted"),
    "probe": ("probe", "check whether this node is live or ready, for a container's health check"),
    "cache": ("cache", "show hit rates of the ranks' prefix caches, local and external"),
    "kv-check": (
        "features.kv_check.command",
        "write values on one node and read them on another: hits and latencies",
    ),
    "verify": ("verify", "check with real requests that the ranks serve and use the external cache"),
}
"""Each command's module, and its help. A module without a package is in `cli/`.

The module has `add_arguments(parser)` and `run(args)`, which returns the exit code.
"""

COMMON_OPTIONS_TITLE = "common options"
_IGNORED_OPTIONS = {"node": ("demo", "files", "import", "init"), "config": ("demo", "files", "import")}
"""The commands that do not use each common option. They only warn, since a script may pass it to every command."""


class CommandParser(argparse.ArgumentParser):
    """Reports errors in one line, and accepts no abbreviated options."""

    def __init__(self, prog: str, description: str) -> None:
        super().__init__(prog=prog, description=description, allow_abbrev=False)

    def format_help(self) -> str:
        example = EXAMPLES.get(self.get_default("verb"))
        return super().format_help() + (f"\nexample:\n  {example}\n" if example else "")

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, but never a name as an optional time: `stop --drain serve` stops `serve`."""
        words = list(args)
        for at, (word, following) in enumerate(itertools.pairwise(args)):
            action = self._option_string_actions.get(word)
            if action and (action.nargs, action.metavar) == ("?", "TIME") and following[:1].isalpha():
                words[at] = f"{word}={action.const}"
        parsed, unknown = super().parse_known_args(self._join_dates(words), namespace)
        if self.get_default("passed_words") is None:
            return parsed, unknown
        # The command passes them on to another program.
        parsed.passed_words = unknown
        return parsed, []

    def _join_dates(self, words: Sequence[str]) -> list[str]:
        """Join a date and a time that were pasted without quotes. Otherwise the time would be taken for a name."""
        options = {"--since", "--until"} & self._option_string_actions.keys()
        if not options:
            return list(words)
        from yrnode.util.moments import is_date, is_time_of_day

        joined: list[str] = []
        for word in words:
            # The date is a separate argument, or follows an equals sign.
            before = [part for each in joined[-2:] for part in each.split("=")][-2:]
            if len(before) == 2 and before[0] in options and is_date(before[1]) and is_time_of_day(word):
                joined[-1] += f" {word}"
            else:
                joined.append(word)
        return joined

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{self.prog}: {message}; see {self.prog} --help")


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command. Exit codes: 0 success, 1 failure, 2 wrong usage, 130 after Ctrl-C."""
    _open_standard_files()
    argv = list(sys.argv[1:] if argv is None else argv)
    try:
        code = _run_command(argv)
        sys.stdout.flush()
    except UsageError as e:
        return _report_error(e.lines[0] if e.lines else "usage", EXIT_USAGE, argv)
    except SeveralFailures as e:
        return _report_error(str(e), 1, argv, e.lines)
    except CommandFailed as e:
        return _report_error(str(e), 1, argv)
    except BrokenPipeError:
        # The reader, such as head, has ended.
        _discard_output()
        return 1
    except OSError as e:
        _discard_output()
        return _report_error(f"yrnode: {e.filename or 'output'}: {e.strerror or e}", 1, ())
    except UnicodeEncodeError as e:
        if e.encoding == "utf-8":
            raise
        problem = f"the locale's encoding ({e.encoding}) lacks the character U+{ord(e.object[e.start]):04X}"
        return _report_error(f"yrnode: {problem}; set LC_ALL=C.UTF-8", EXIT_USAGE, ())
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except Exception as e:
        # A library such as pydantic wraps what a signal raises while it calls back into Python.
        if isinstance(e.__cause__, KeyboardInterrupt):
            return EXIT_INTERRUPTED
        if isinstance(e.__cause__, SystemExit):
            raise e.__cause__ from None
        raise
    return code


def _run_command(argv: list[str]) -> int:
    if not argv:
        raise UsageError(f"yrnode: a command is missing: {', '.join(COMMANDS)}; see yrnode --help")
    name = argv[0]
    if name in ("-h", "--help", "help"):
        print(_format_help(" ".join(argv[1:]) if name == "help" else ""))
        return 0
    if name in ("-V", "--version", "version"):
        print(f"yrnode {__version__}")
        return 0
    if name not in COMMANDS:
        problem = "put the command first" if name.startswith("-") else f'there is no command "{name}"'
        raise UsageError(f"yrnode: {problem}: {', '.join(COMMANDS)}; see yrnode --help")
    try:
        args = create_parser(name).parse_args(argv[1:])
    except SystemExit as e:  # after --help
        return int(e.code or 0)
    for option, commands in _IGNORED_OPTIONS.items():
        if name in commands and getattr(args, option):
            print(f"warning: yrnode {name} ignores --{option}", file=sys.stderr)
    try:
        if file := find_remote_cluster(args):
            from yrnode.cli.forwarding import run_on_node

            return run_on_node(args, argv, file)
        if belongs_in_container(args):
            os.execv(HOST_COMMAND, [HOST_COMMAND, *argv])  # noqa: S606  no shell may expand the arguments
        return int(args.run(args))
    except UsageError as e:
        raise _summarize_error(e, args) from None


def _summarize_error(error: UsageError, args: argparse.Namespace) -> UsageError:
    """Shorten an error to its first line, with the command that shows the other lines for the same file."""
    if len(error.lines) < 2:
        return error
    file = args.file if args.verb in ("apply", "deploy") and args.file else args.config
    command = f"yrnode check --config {shlex.quote(file)}" if file else "yrnode check"
    return UsageError(f"{error.lines[0]} (and {len(error.lines) - 1} more: {command})")


def create_parser(name: str) -> CommandParser:
    """Create the parser of a command. The man page and the completions of shells are generated from it too."""
    module, description = COMMANDS[name]
    parser = CommandParser(f"yrnode {name}", f"{description[0].upper()}{description[1:]}.")
    with speed_up_imports():
        command = import_module(f"yrnode.{module}" if "." in module else f"yrnode.cli.{module}")
    command.add_arguments(parser)
    add_common_options(parser)
    parser.set_defaults(run=command.run, verb=name)
    return parser


def add_common_options(parser: argparse.ArgumentParser) -> None:
    options = parser.add_argument_group(COMMON_OPTIONS_TITLE)
    file = "the cluster file (default: YRNODE_CONFIG, or /etc/yrnode/cluster.yaml)"
    options.add_argument("--config", metavar="FILE", help=file)
    node = "this host's node (default: YRNODE_NODE, or by address); on another machine, the node to run on"
    options.add_argument("--node", metavar="NAME", help=node)
    options.add_argument("-o", dest="output", choices=("text", "json"), default="text", help="output format")
    options.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _format_help(name: str) -> str:
    if not name or name.startswith("-") or name == "help":
        return format_overview({command: text for command, (_, text) in COMMANDS.items()})
    parts = [create_parser(name).format_help().rstrip()] if name in COMMANDS else []
    parts += explain_name(name)
    if not parts:
        from difflib import get_close_matches

        keys = list_keys()
        names = {*COMMANDS, *list_problem_sections(), *keys, *(key.rpartition(".")[2] for key in keys)}
        similar = get_close_matches(name, names, 1)
        advice = f"did you mean {similar[0]}?" if similar else "see yrnode --help"
        raise UsageError(f'yrnode help: "{name}" is not a command, key, problem or section of the runbook; {advice}')
    return "\n\n".join(parts)


def _discard_output() -> None:
    # The interpreter flushes stdout again when it exits, which must not fail.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def _open_standard_files() -> None:
    """Open missing standard files, as in some cron jobs: otherwise another file gets their number."""
    for fd, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(fd)
        except OSError:
            # This gets the lowest free number, which is fd.
            os.open(os.devnull, os.O_RDWR)
        if getattr(sys, name) is None:
            setattr(sys, name, open(fd, mode, closefd=False))  # noqa: SIM115  open until the process ends


def _report_error(text: str, code: int, argv: Sequence[str], parts: Sequence[str] = ()) -> int:
    line = " ".join(text.splitlines())
    with contextlib.suppress(OSError):
        print("\n".join(map(sanitize_text, parts)) or line, file=sys.stderr, flush=True)
        if "-ojson" in argv or ("-o", "json") in itertools.pairwise(argv):
            print(json.dumps({"error": line}), flush=True)
    return code


if __name__ == "__main__":
    sys.exit(main())
