"""The fake vLLM, installed as pip installs a version of the real one."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from yrnode.model.versions import is_before


def install_fake_vllm(prefix: Path, version: str) -> Path:
    """Replace any earlier version, and return the program."""
    shutil.rmtree(prefix / "lib", ignore_errors=True)
    site = prefix / "lib/python3.11/site-packages"
    (site / f"vllm-{version}.dist-info").mkdir(parents=True)
    (site / "vllm/engine").mkdir(parents=True)
    (site / "vllm/engine/arg_utils.py").write_text("" if is_before(version, "0.33.0") else '"--watchdog-config"')
    program = prefix / "bin/vllm"
    program.parent.mkdir(exist_ok=True)
    command = f'FAKE_VLLM_VERSION={version} exec {sys.executable} -m yrnode.fake_vllm "$@"'
    program.write_text(f"#!/bin/sh\n# in place of vllm.entrypoints\n{command}\n")
    program.chmod(0o755)
    return program
