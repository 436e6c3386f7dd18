"""Parses command lines with vLLM's parser. The ranks' Python runs this program, so it must not import yrnode.

The input is JSON: `{"module": MODULE, "commands": [["serve", …], …]}`. The output is one line of JSON with a pair
`[RESULT, MESSAGE]` for each command. RESULT is a value of `FlagResult`.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import os
import signal
import sys
import traceback
from collections.abc import Callable

WRITTEN_DIRECTORIES = (
    "HOME", "TMPDIR", "XDG_CACHE_HOME", "VLLM_CACHE_ROOT", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR",
    "ASCEND_PROCESS_LOG_PATH", "ASCEND_WORK_PATH", "ASCEND_CACHE_PATH", "PROMETHEUS_MULTIPROC_DIR",
)  # fmt: skip
NETWORK_EVENTS = {"socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"}


def forbid_network(event: str, _: object) -> None:
    if event in NETWORK_EVENTS:
        raise PermissionError("the flag check may not use the network")


def load_parser(module: str) -> Callable[[list[str]], object]:
    if not module.startswith("vllm."):
        parse_fake: Callable[[list[str]], object] = importlib.import_module(f"{module}.options").parse_options
        return parse_fake
    serve = importlib.import_module("vllm.entrypoints.cli.serve")
    parser, command = serve.FlexibleArgumentParser(prog="vllm"), serve.ServeSubcommand()
    # This also loads the plug-ins.
    command.subparser_init(parser.add_subparsers(dest="subparser"))
    return lambda words: command.validate(parser.parse_args(words))


def parse_command(parse: Callable[[list[str]], object], words: list[str]) -> tuple[str, str]:
    errors = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors):
            parse(words)
    except SystemExit:
        return "rejected", errors.getvalue().partition(": error: ")[2] or "a flag such as --help makes vLLM exit"
    except FileNotFoundError as e:
        return "rejected", describe_error(e)
    except (OSError, ImportError, MemoryError, RuntimeError) as e:
        # For example a file that the rank may read, but this process may not.
        return "not-checked", f"{type(e).__name__}: {e}"
    except Exception as e:
        return "rejected", describe_error(e)
    return "accepted", ""


def describe_error(error: Exception) -> str:
    """Name the flag whose value was being converted, if any. argparse does that only for some types of error."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_name == "_get_value" and (
            flags := getattr(frame.f_locals.get("action"), "option_strings", ())
        ):
            return f"argument {flags[0]}: {type(error).__name__}: {error}"
    return str(error).removeprefix("Error: ")


def main() -> None:
    request = json.load(sys.stdin)
    # Set after Python has started, so that it has found the packages in the user's real home directory.
    os.environ.update(
        dict.fromkeys(WRITTEN_DIRECTORIES, os.getcwd()), HF_HUB_OFFLINE="1", PYTHONDONTWRITEBYTECODE="1"
    )
    sys.addaudithook(forbid_network)
    with open(os.dup(1), "w") as output:
        # vLLM logs to standard output.
        os.dup2(2, 1)
        try:
            parse = load_parser(request["module"])
            results = [parse_command(parse, words) for words in request["commands"]]
        except Exception as e:
            results = [("not-checked", f"cannot load vLLM's parser: {type(e).__name__}: {e}")] * len(
                request["commands"]
            )
        output.write(f"\n{json.dumps(results)}\n")
    # A normal exit would wait for the threads of plug-ins, and leave their processes.
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()
