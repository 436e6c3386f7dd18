"""vLLM plugin for tests: fork the engine and its worker. vLLM finds it if this directory is in PYTHONPATH.

On a CPU, vLLM overrides VLLM_WORKER_MULTIPROC_METHOD with spawn, so each process of a rank imports it again.
"""

import os


def register():
    from vllm.utils import system_utils

    # vLLM calls it each time before it reads the variable.
    system_utils._maybe_force_spawn = lambda: os.environ.update(VLLM_WORKER_MULTIPROC_METHOD="fork")
