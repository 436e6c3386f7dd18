"""Calls one function of a query. The Python of a component runs this program, so it must not import yrnode.

The input is JSON: `{"modules": {NAME: TEXT}, "source": TEXT OF THE QUERY, "function": NAME, "arguments": {…}}`.
The last line of the output is the function's result as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from types import ModuleType
from typing import Any

WRITTEN_DIRECTORIES = (
    "HOME", "TMPDIR", "XDG_CACHE_HOME", "VLLM_CACHE_ROOT", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR",
    "ASCEND_PROCESS_LOG_PATH", "ASCEND_WORK_PATH", "ASCEND_CACHE_PATH", "PROMETHEUS_MULTIPROC_DIR",
    "HF_MODULES_CACHE", "VLLM_RPC_BASE_PATH", "DATASYSTEM_CLIENT_LOG_DIR",
)  # fmt: skip
NETWORK_EVENTS = {"socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"}


def forbid_network(event: str, _: object) -> None:
    if event in NETWORK_EVENTS:
        raise PermissionError("the check may not use the network")


def isolate_environment() -> None:
    """Isolate the query from the host's files, the network and the ranks' ports.

    Called after Python has started, so that it has found the packages in the user's real home directory.
    """
    os.environ.update(dict.fromkeys(WRITTEN_DIRECTORIES, os.getcwd()))
    os.environ.update(HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1", PYTHONDONTWRITEBYTECODE="1")
    # vLLM would bind this port, which a rank that is starting may need.
    os.environ.pop("VLLM_PORT", None)


def reject_hidden_directories() -> None:
    """Exit if a directory of the search paths cannot be entered.

    Root has no capabilities here, so a package that the component finds could seem to be missing.
    """
    directories = [*sys.path, *os.environ.get("LD_LIBRARY_PATH", "").split(":")]
    for directory in filter(None, directories):
        try:
            os.stat(f"{directory}/.")
        except PermissionError:
            sys.exit(f"the check runs without the capabilities of root, and cannot enter {directory}")
        except OSError:
            continue


def main() -> None:
    request = json.load(sys.stdin)
    if os.geteuid() == 0:
        reject_hidden_directories()
    isolate_environment()
    sys.addaudithook(forbid_network)
    with open(os.dup(1), "w") as output:
        # Libraries log to standard output.
        os.dup2(2, 1)
        query: dict[str, Any] = {"__name__": "query"}
        try:
            for name, source in request["modules"].items():
                module = sys.modules[name] = ModuleType(name)
                exec(source, vars(module))  # noqa: S102  yrnode's own file
            exec(request["source"], query)  # noqa: S102  yrnode's own file
            output.write(f"\n{json.dumps(query[request['function']](**request['arguments']))}\n")
        except Exception:
            traceback.print_exc()
    # A normal exit would wait for the threads of libraries, and leave their processes.
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()
