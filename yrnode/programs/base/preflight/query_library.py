"""Functions for queries (see `query.py`). Each of them can import this module, which imports none of yrnode."""

from __future__ import annotations

import ast
import importlib.metadata
import importlib.util
from collections.abc import Iterable, Iterator
from pathlib import Path


def find_package(name: str) -> Path | None:
    """Return the package's directory, if it is installed. This does not import the package, which would take long."""
    spec = importlib.util.find_spec(name)
    directories = (spec.submodule_search_locations or ()) if spec else ()
    return next((Path(directory).absolute() for directory in directories), None)


def get_package_version(name: str) -> str | None:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def list_required_imports(statements: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Return the imports of a module and its constructors that have no condition and no fallback."""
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
