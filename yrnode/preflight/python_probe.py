"""Probes of the packages that a Python has (see `probe.py`). They are quick, and must not import yrnode."""

from __future__ import annotations

import ast
import importlib.metadata
import importlib.util
import inspect
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

DISTRIBUTIONS = ("vllm", "vllm-ascend", "transformers", "openyuanrong-datasystem")
BACKEND = "yuanrong_backend.py"
CALLER = "pool_worker.py"


def describe_packages(model_types: list[str]) -> dict[str, Any]:
    """The fields of `InstalledPackages`."""
    transformers = find_package("transformers")
    return {
        "versions": {name: get_package_version(name) for name in DISTRIBUTIONS},
        "model_types": [name for name in model_types if transformers and (transformers / "models" / name).is_dir()],
    }


def describe_backend() -> dict[str, Any]:
    """The fields of `InstalledBackend`."""
    package = find_package("vllm_ascend")
    file = next(package.glob(f"distributed/**/{BACKEND}"), None) if package else None
    source = file.read_text("utf-8") if file else ""
    caller = file.parent.parent / CALLER if file else None
    imports = [*ast.parse("import yr.datasystem").body, *list_required_imports(ast.parse(source).body)]
    sdk_error = run_imports(statement for statement in imports if "yr.datasystem" in ast.unparse(statement))
    return {
        "versions": {name: get_package_version(name) for name in DISTRIBUTIONS},
        "package": str(package or ""),
        "file": str(file or ""),
        "source": source,
        "caller_source": caller.read_text("utf-8") if caller and caller.is_file() else "",
        "sdk_error": sdk_error,
        "client": {} if sdk_error else describe_client(),
    }


def import_for_script(script: str) -> str:
    """Run only the imports of the script. Return the first error, or an empty string."""
    sys.path[0] = str(Path(script).resolve().parent)
    try:
        statements = list(list_required_imports(ast.parse(Path(script).read_bytes(), script).body))
    except SyntaxError as e:
        return f"SyntaxError: {e}"
    return run_imports(statement for statement in statements if not is_installed_vllm_module(statement))


def is_installed_vllm_module(statement: ast.stmt) -> bool:
    """Whether it imports a file of vLLM or vllm-ascend that exists. The import itself would take half a minute."""
    name, *parts = ast.unparse(statement).split()[1].split(".")
    package = find_package(name) if name in ("vllm", "vllm_ascend") else None
    if package is None:
        return False
    module = package.joinpath(*parts)
    return module.is_dir() or any(module.parent.glob(f"{module.name}.*"))


def try_kv_helper(source: str, address: str) -> str:
    """Run the calls of `kv_helper.py` with a client that never connects. Return why the SDK rejects one, if it does.

    The SDK checks the arguments of each call, and then reports that the client is not ready.
    """
    if error := run_imports(ast.parse("from yr.datasystem import KVClient").body):
        return error
    sys.modules["yr.datasystem"].KVClient.init = lambda _: None
    helper: dict[str, Any] = {"__name__": "kv_helper"}
    exec(source, helper)  # noqa: S102  yrnode's own file
    clients = helper["KvClients"](1000, 1, [address])
    requests = (
        {"call": "connect"},
        {"call": "check", "key": "key", "size": 1, "suffix": ""},
        {"call": "set", "key": "key", "size": 1},
        {"call": "get", "key": "key"},
        {"call": "delete", "keys": ["key"]},
    )
    answers = (helper["handle_request"](clients, request) for request in requests)
    return next((answer["error"] for answer in answers if answer.get("incompatible")), "")


def get_package_version(name: str) -> str | None:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def find_package(name: str) -> Path | None:
    """Its directory. This does not import the package, which would take long."""
    spec = importlib.util.find_spec(name)
    directories = (spec.submodule_search_locations or ()) if spec else ()
    return next((Path(directory).absolute() for directory in directories), None)


def list_required_imports(statements: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """The imports of a module and its constructors that have no condition and no fallback."""
    for statement in statements:
        match statement:
            case ast.Import() | ast.ImportFrom(level=0):
                yield statement
            case ast.ClassDef() | ast.FunctionDef(name="__init__"):
                yield from list_required_imports(statement.body)
            case ast.Try() if all(isinstance(handler.body[-1], ast.Raise) for handler in statement.handlers):
                yield from list_required_imports(statement.body)


def run_imports(statements: Iterable[ast.stmt]) -> str:
    """Return the first error, or an empty string. One that the sandbox may have caused is raised."""
    for statement in statements:
        try:
            exec(ast.unparse(statement), {})  # noqa: S102  an import
        except PermissionError:
            raise
        except Exception as e:
            return f"{type(e).__name__}: {e}"[:200]
    return ""


def describe_client() -> dict[str, list[str] | None]:
    """By attribute of the SDK's client for devices: the names of its parameters, or None if it may take any."""
    client = getattr(sys.modules["yr.datasystem"], "HeteroClient", None)
    return {name: list_parameters(value) for name, value in inspect.getmembers(client)} if client else {}


def list_parameters(function: object) -> list[str] | None:
    if not inspect.isfunction(function):
        return None
    parameters = inspect.signature(function).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    return None if takes_any else list(parameters)
