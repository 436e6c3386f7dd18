"""A query of the packages that the router's script needs (see `programs/base/preflight/query.py`)."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

from yrnode.programs.base.preflight.query_library import find_package, list_required_imports, run_imports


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
