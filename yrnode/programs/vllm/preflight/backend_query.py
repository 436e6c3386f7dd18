"""A query of the yuanrong backend and the datasystem's SDK in a rank's Python (see `preflight/query.py`)."""

from __future__ import annotations

import ast
import contextlib
import inspect
import json
import sys
from pathlib import Path
from typing import Any

from yrnode.injected.cache_plugin.bridge import SDK_DISTRIBUTION, bridge_client
from yrnode.programs.base.preflight.query_library import (
    find_package,
    get_package_version,
    list_required_imports,
    run_imports,
)
from yrnode.programs.vllm.preflight.backend_source import CLIENT_CLASS, ClientCall, list_client_calls

SDK = "yr.datasystem"
BACKEND = "yuanrong_backend.py"
CALLER = "pool_worker.py"
FAKE_CALL = ClientCall("KVClient", positional=3, keywords=("req_timeout_ms",))
"""How the fake vLLM creates its client."""
ADDRESS = {"host": "127.0.0.1", "port": 1}
"""A client connects only in `init`, which the query does not call."""


def describe_backend(is_fake: bool) -> dict[str, Any]:
    """Return the fields of `InstalledBackend`."""
    package = find_package("vllm_ascend")
    file = next(package.glob(f"distributed/**/{BACKEND}"), None) if package else None
    source = file.read_text("utf-8") if file else ""
    caller = file.parent.parent / CALLER if file else None
    # Since 0.10, only the import of a client loads the SDK's libraries.
    imports = [*ast.parse(f"from {SDK} import KVClient").body, *list_required_imports(ast.parse(source).body)]
    sdk_error = run_imports(statement for statement in imports if SDK in ast.unparse(statement))
    calls = [FAKE_CALL] if is_fake else list_client_calls(source)
    return {
        "version": get_package_version("vllm-ascend") or "",
        "package": str(package or ""),
        "file": str(file or ""),
        "source": source,
        "caller_source": caller.read_text("utf-8") if caller and caller.is_file() else "",
        "sdk_error": sdk_error,
        **({} if sdk_error else describe_sdk(calls)),
    }


def describe_sdk(calls: list[ClientCall]) -> dict[str, Any]:
    """Describe the SDK as a rank sees it, which is through the bridge of the cache plug-in."""
    sdk = sys.modules[SDK]
    package = Path(str(sdk.__file__)).resolve().parent
    client = getattr(sdk, CLIENT_CLASS, None)
    if client:
        bridge_client(sdk)
    return {
        "sdk_version": read_sdk_version(package),
        "sdk_package": str(package),
        "sdk_flags": list_worker_flags(package),
        "client": {name: list_parameters(value) for name, value in inspect.getmembers(client)} if client else {},
        "client_error": next(filter(None, (create_client(sdk, call) for call in calls)), ""),
    }


def read_sdk_version(package: Path) -> str:
    """Return the package's own version. Behind PYTHONPATH or a link, pip's record may belong to another one."""
    with contextlib.suppress(OSError):
        return (package / "VERSION").read_text("utf-8").strip()
    return get_package_version(SDK_DISTRIBUTION) or ""


def list_worker_flags(package: Path) -> list[str]:
    """List the flags of the worker that has come with this SDK."""
    with contextlib.suppress(OSError, ValueError):
        return list(json.loads((package / "worker_config.json").read_bytes()))
    return []


def create_client(sdk: Any, call: ClientCall) -> str:
    """Create a client with the call's arguments, and return the error if the SDK does not take them.

    Their values are unknown, so each gets its default. Any other error may be due to that, and is raised.
    """
    client_class = getattr(sdk, call.class_name)
    parameters = inspect.signature(client_class).parameters
    values = {name: each.default for name, each in parameters.items() if each.default is not each.empty} | ADDRESS
    names = [*ADDRESS, *list(parameters)[len(ADDRESS) :], *[""] * call.positional][: call.positional]
    # False passes for a flag and for a number.
    positional = [values.get(name, False) for name in names]
    try:
        client_class(*positional, **{name: values.get(name, False) for name in call.keywords})
    except TypeError as e:
        if "argument" not in str(e):
            raise
        return f"TypeError: {e}"
    return ""


def list_parameters(function: object) -> list[str] | None:
    """Return the names of the function's parameters, or None if it may take any."""
    if not inspect.isfunction(function):
        return None
    parameters = inspect.signature(function).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    return None if takes_any else list(parameters)
