"""The program of a standby: import vLLM, wait for a start request, and become the rank. See `process/standby.py`.

Arguments: its name, vLLM's module, vLLM's script (empty for `python -m`), and the source of `standby_template.py`.
Standard input is a bound socket. Marks are the environment variables by which yrnode recognizes its processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import re
import runpy
import socket
import sys
from pathlib import Path
from typing import Any

LATE_MODULES = (
    "vllm.v1.engine.async_llm",
    "vllm.entrypoints.serve.instrumentator.metrics",
    "vllm.entrypoints.serve.instrumentator.offline_docs",
    "vllm.entrypoints.serve.elastic_ep.api_router",
    "vllm.entrypoints.serve.profile.api_router",
    "vllm.entrypoints.serve.tokenize.api_router",
    "vllm.entrypoints.openai.chat_completion.api_router",
    "vllm.entrypoints.openai.completion.api_router",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.entrypoints.anthropic.api_router",
    "vllm.entrypoints.generate.structured_decisions.api_router",
    "vllm.entrypoints.scale_out.render.api_router",
    "model_hosting_container_standards.sagemaker",
    "uvicorn.protocols.http.auto",
    "uvicorn.protocols.websockets.auto",
    "anyio._backends._asyncio",
)
"""The modules that the API server imports only after it has read its command line. Some releases lack some."""
RESERVE_VARIABLE = "YRNODE_RESERVE"
"""A variable whose blank value reserves room in /proc/PID/environ for the rank's marks."""
ACCEPTED = b"accepted"
DEVICE = re.compile(r"/dev/(davinci|nvidia)\d+")
OOM_SCORE = Path("/proc/self/oom_score_adj")


def import_vllm(module: str) -> None:
    if not module.startswith("vllm."):
        # The fake vLLM is a package, of which `python -m` runs `__main__`.
        if hasattr(importlib.import_module(module), "__path__"):
            importlib.import_module(f"{module}.__main__")
        return
    # This imports all commands, loads the plug-ins and builds the parser, in vLLM's own order.
    sys.argv = ["vllm", "--version"]
    with contextlib.suppress(SystemExit):
        importlib.import_module(module).main()
    for name in LATE_MODULES:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    with contextlib.suppress(ImportError):
        # Any name imports all methods, as the server does to find that of its model.
        importlib.import_module("vllm.model_executor.layers.quantization").get_quantization_config("fp8")


def reject_side_effects() -> None:
    """Exit if importing vLLM has opened an NPU or GPU, or started a process.

    The running rank needs its devices, and a child process would keep the standby's marks.
    """
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if DEVICE.fullmatch(path := os.readlink(f"/proc/self/fd/{fd}")):
                sys.exit(f"importing vLLM has opened {path}")
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
        sys.exit("importing vLLM has started another process")


def list_packages(directories: list[str]) -> set[Path]:
    return {path for directory in directories for path in Path(directory).glob("*-info")}


def list_module_files(directories: list[str]) -> list[str]:
    """List the files of all imported modules, so that a later change of one can be detected.

    Directories that an import has added to `sys.path` are left out: PyTorch generates modules in a temporary one.
    """
    added = tuple(f"{directory}/" for directory in sys.path if directory not in directories)
    # Asking a lazy module for an attribute would import it.
    modules = (object.__getattribute__(m, "__dict__") for m in list(sys.modules.values()) if isinstance(m, type(sys)))
    files = (module.get("__file__") for module in modules)
    return [file for file in files if isinstance(file, str) and not file.startswith(added)]


def read_file_version(path: str) -> tuple[int, int, int] | None:
    try:
        info = os.stat(path)
    except OSError:
        return None
    return info.st_ino, info.st_size, info.st_mtime_ns


def overwrite_memory(start: int, end: int, words: list[str]) -> None:
    size = end - start
    ctypes.memmove(start, os.fsencode("\0".join(words))[: size - 1].ljust(size, b"\0"), size)


def read_addresses() -> list[int]:
    """Return the memory addresses of the command line's start and end, and of the environment's start."""
    addresses = [int(field) for field in Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:48]]
    return addresses if all(addresses) else sys.exit("this kernel does not let a process change its marks")


def show_command(name: str, argv: list[str]) -> None:
    """Overwrite the process name and the command line that `ps` shows."""
    start, end, _ = read_addresses()
    overwrite_memory(start, end, argv)
    Path("/proc/self/comm").write_text(name)


def replace_marks(marks: dict[str, str]) -> None:
    """Replace the standby's marks with the rank's, for child processes and in /proc/PID/environ.

    That file shows the memory of the initial environment, so this overwrites that memory.
    """
    os.environ.update(marks)
    del os.environ[RESERVE_VARIABLE]
    start = read_addresses()[2]
    for variable in Path("/proc/self/environ").read_bytes().split(b"\0"):
        name = os.fsdecode(variable.partition(b"=")[0])
        end = start + len(variable) + 1
        if name == RESERVE_VARIABLE:
            overwrite_memory(start, end, [f"{key}={value}" for key, value in marks.items()])
        elif name in marks:
            overwrite_memory(start, end, [])
        start = end


def receive_request(listener: socket.socket) -> tuple[socket.socket, int, dict[str, Any]]:
    """Wait for the daemon's start request, and return the connection, the rank's log descriptor and the request.

    A connection without a descriptor only tests whether the standby listens.
    """
    listener.listen()
    while True:
        connection, _ = listener.accept()
        _, fds, _, _ = socket.recv_fds(connection, 1, 1)
        if fds:
            with connection.makefile("rb") as stream:
                return connection, fds[0], json.loads(stream.readline())
        connection.close()


def become_rank(request: dict[str, Any], log_fd: int, name: str) -> None:
    os.chdir(request["directory"])
    replace_marks(request["marks"])
    show_command(name, request["argv"])
    sys.argv[1:] = request["arguments"]
    sys.stdout.flush()
    sys.stderr.flush()
    os.dup2(log_fd, 1)
    os.dup2(log_fd, 2)
    os.close(log_fd)


def wait_for_start(listener: socket.socket, module: str, script: str) -> None:
    directories = list(sys.path)
    score = OOM_SCORE.read_text()
    # If memory runs out, the kernel ends this process first.
    OOM_SCORE.write_text("1000")
    packages = list_packages(directories)
    import_vllm(module)
    reject_side_effects()
    versions = {file: read_file_version(file) for file in (script, *list_module_files(directories))}
    # Otherwise server and engines search all imported objects for garbage several times while they start.
    gc.collect()
    gc.freeze()
    connection, log_fd, request = receive_request(listener)
    with connection:
        changed = [file for file, version in versions.items() if read_file_version(file) != version]
        for path in (*sorted(packages ^ list_packages(directories)), *changed):
            connection.sendall(os.fsencode(f"{path} has changed"))
            sys.exit(1)
        OOM_SCORE.write_text(score)
        become_rank(request, log_fd, os.path.basename(script) or "python")
        connection.sendall(ACCEPTED)


def start_templates(source: str) -> str | None:
    """Execute the source of `standby_template.py`, and return the result of its `start_templates`."""
    names: dict[str, Any] = {"__name__": "standby_template"}
    exec(source, names)  # noqa: S102  yrnode's own source
    code: str | None = names["start_templates"]()
    return code


def main() -> None:
    name, module, script, template_source = sys.argv[1:5]
    # Read before the imports, which set it.
    has_chosen_method = "VLLM_WORKER_MULTIPROC_METHOD" in os.environ
    if not os.environ.get("SPT_NOENV"):
        sys.exit("without SPT_NOENV, process titles would overwrite the marks")
    if not sys.path[0]:
        # As if Python had been started with the script or module.
        sys.path[0] = os.path.dirname(os.path.realpath(script)) if script else os.getcwd()
    with contextlib.suppress(ImportError):
        # It finds the command line only while that is unchanged. Forked engines need it for their titles.
        importlib.import_module("setproctitle").getproctitle()
    show_command("standby", [name])
    with socket.socket(fileno=os.dup(0)) as listener, open(os.devnull) as null:
        os.dup2(null.fileno(), 0)
        wait_for_start(listener, module, script)
    if not script:
        package_main = f"{module}.__main__"
        sys.modules.pop(package_main if package_main in sys.modules else module)
    if not has_chosen_method and (code := start_templates(template_source)):
        exec(code, {})  # noqa: S102  what multiprocessing passes to `python -c`
    # Both replace the module `__main__`, which multiprocessing imports in each process that it spawns.
    elif script:
        runpy.run_path(script, run_name="__main__")
    else:
        runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
