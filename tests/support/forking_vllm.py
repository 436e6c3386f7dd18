"""Real ranks on CPU that fork their processes, as vllm-ascend can. They start in about half the time."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support import vllm

PLUGIN = Path(__file__).parents[1] / "tools/vllm_fork_plugin"


def build_forking_env(*python_paths: Path) -> dict[str, str]:
    """The lab's variables, with the plugin and these directories in PYTHONPATH."""
    return vllm.lab_env() | {"PYTHONPATH": os.pathsep.join(map(str, (PLUGIN, *python_paths)))}
