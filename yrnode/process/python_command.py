"""Command lines that run yrnode's own Python code.

In isolated mode (`-I`) Python imports nothing from the current directory, the user's packages or PYTHONPATH: each may
belong to another user. The current directory itself is inherited, so relative paths keep their meaning.
"""

from __future__ import annotations

import sys
from pathlib import Path

_MAIN = Path(__file__).resolve().parents[1] / "__main__.py"


def build_yrnode_command(*arguments: str) -> list[str]:
    """Return the command line that runs `yrnode ARGUMENTS…` from this installation."""
    return build_script_command(_MAIN, *arguments)


def build_script_command(script: Path, *arguments: str) -> list[str]:
    """Return the command line that runs a script of yrnode with yrnode's own interpreter."""
    return build_isolated_command(sys.executable, script, *arguments)


def build_isolated_command(python: str, script: Path, *arguments: str) -> list[str]:
    """Return the command line that runs a script of yrnode with the given interpreter, in isolated mode."""
    return [python, "-I", str(script), *arguments]
