"""The command `yrnode` of a host whose yrnode is in a container. It runs with the host's Python, 3.7 or later."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import IO, cast

from yrnode.deploy.agent.stale_mounts import describe_stale_mounts
from yrnode.deploy.remote import runner
from yrnode.deploy.remote.caller import ForwardedCommand
from yrnode.deploy.remote.file_arguments import FileArguments
from yrnode.model.errors import EXIT_INTERRUPTED, EXIT_USAGE, CommandFailed, UsageError

_PASSED_VARIABLES = ("YRNODE_NODE", "YRNODE_OPERATOR")


def main(runtime: str, container: str, program: str, *argv: str) -> int:
    """Run `yrnode ARGV` in the container, and return its exit code. `program` is the path of yrnode there."""
    try:
        return _run_in_container(runtime, container, program, argv)
    except UsageError as e:
        return _report_error(str(e), EXIT_USAGE, argv)
    except CommandFailed as e:
        return _report_error(str(e), 1, argv)
    except BrokenPipeError:
        return 1
    except OSError as e:
        return _report_error(f"yrnode: {e.filename or 'output'}: {e.strerror}", 1, ())
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _run_in_container(runtime: str, container: str, program: str, argv: Sequence[str]) -> int:
    _open_standard_files()
    files = FileArguments(argv, os.environ.get("YRNODE_CONFIG", ""))
    python = os.path.join(os.path.dirname(program), "python")
    command = [runtime, "exec", "-i", container, python, "-I", "-m", runner.__name__]
    # In its own session, the runtime gets no Ctrl-C, which it would not pass on.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        replies, requests = cast("tuple[IO[bytes], IO[bytes]]", (process.stdout, process.stdin))
        pipes = runner.MessagePipes(replies.fileno(), requests.fileno())
        if not pipes.wait_for_greeting():
            # The runtime has printed the reason, such as a stopped container.
            return process.wait() or 1
        variables = [f"{name}={os.environ[name]}" for name in _PASSED_VARIABLES if os.environ.get(name)]
        prefix = ["env", *variables] if variables else []
        failure = _warn_of_stale_mounts(runtime, container, python) if _delivers_changes(argv) else ""
        code = ForwardedCommand(pipes, files, f"the container {container}").run(*prefix, program)
    # The command still runs, because it may be the repair of something else.
    if failure and not code and "--dry-run" not in argv:
        return _report_error(f"{argv[0]}: {failure}", 1, ())
    return code


def _warn_of_stale_mounts(runtime: str, container: str, python: str) -> str:
    """Print a warning if the container still has mounted files that the host has replaced.

    Return an error message if the cluster file names such a path, and otherwise an empty string.
    """
    stale, is_used, node = describe_stale_mounts(runtime, container, python)
    if stale:
        print(f"warning: {node}: {stale}", file=sys.stderr, flush=True)
    if not is_used:
        return ""
    return f"finished, but the replaced files take effect on {node} only after: {runtime} restart {container}"


def _delivers_changes(argv: Sequence[str]) -> bool:
    return bool(argv) and argv[0] in ("apply", "rollout") and {"-h", "--help"}.isdisjoint(argv)


def _open_standard_files() -> None:
    """Open /dev/null for a closed stdin, stdout or stderr, as in some cron jobs.

    Otherwise a pipe would get its number.
    """
    while os.open(os.devnull, os.O_RDWR) <= 2:
        pass


def _report_error(line: str, code: int, argv: Sequence[str]) -> int:
    print(line, file=sys.stderr)
    if "-ojson" in argv or any(tuple(argv[at : at + 2]) == ("-o", "json") for at in range(len(argv))):
        print(json.dumps({"error": line}))
    return code
