"""Use a node's worker as another program does, and start one that gets no keys."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.node import BIN, RunningNode
from tests.support.revisions import read_file
from tests.support.waiting import scale
from yrnode.store.cache_keys import load_cache_keys

REJECTED = "rejected"
_CLIENT = f"""
import os, sys
from yr.datasystem import KVClient

host, _, port = sys.argv[1].rpartition(":")
client = KVClient(host, int(port), 20000)
try:
    client.init()
    if sys.argv[3:]:
        client.set(*sys.argv[2:])
    print(client.get([sys.argv[2]], True)[0], flush=True)
except RuntimeError as error:
    print("{REJECTED}" if "AK/SK" in str(error) else " ".join(str(error).split()), flush=True)
os._exit(0)
"""


def read_key_variables(state_dir: Path) -> dict[str, str]:
    """Return the variables with which a client authenticates, or none if the cluster has no keys."""
    keys = load_cache_keys(state_dir)
    return keys.variables if keys else {}


def get_worker(node: RunningNode) -> str:
    file = read_file(node)
    return f"{file['nodes'][node.name or 'n0']['address']}:{file['datasystem']['port']}"


def use_worker(
    address: str,
    env: Mapping[str, str],
    log_dir: Path,
    key: str,
    *value: str,
    prefix: Sequence[str] = (),
    python: Path | str = sys.executable,
) -> str:
    """Set the key if there is a value. Return its value, `REJECTED`, or another error."""
    words = [*prefix, python, "-c", _CLIENT, address, key, *value]
    env = {"DATASYSTEM_CLIENT_LOG_DIR": str(log_dir), **env}
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=scale(60), check=True)
    return done.stdout.splitlines()[-1]


def write_isolated_dscli(directory: Path, python: Path | str = sys.executable, dscli: Path = BIN / "dscli") -> Path:
    """Write a wrapper of dscli whose Python ignores PYTHONPATH, so that its worker gets no keys."""
    wrapper = directory / "dscli"
    wrapper.write_text(f'#!/bin/sh\nexec {python} -E {dscli} "$@"\n')
    wrapper.chmod(0o755)
    return wrapper
