"""`check` finds a vLLM that lacks a name of the relay's hook."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import create_context, write_files
from yrnode.injected import middleware as rank
from yrnode.programs.vllm.preflight.handoff_hook import HANDOFF_NAMES, RELEASE_NAMES, check_handoff_hook

NAMES = HANDOFF_NAMES | RELEASE_NAMES


def check_installation(directory, python, env):
    cluster = {
        "cluster": "c",
        "nodes": {"n0": {"address": "127.0.0.1"}},
        "groups": {
            name: {"ranks": {"n0": 1}, "devices": {"n0": [at]}, "port": 7000 + at, "model": "m"}
            for at, name in enumerate("pd")
        },
        "router": {"node": "n0", "kind": "relay", "prefill": "p", "decode": "d"},
        "bin": {"vllm": [str(python), "-m", "x"]},
        "env": env,
        **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
    }
    (finding,) = check_handoff_hook(create_context(directory, json.dumps(cluster)))
    return finding


@pytest.mark.parametrize(
    ("renamed", "env", "severity", "text"),
    [
        ("", {}, "OK", "has the names"),
        ("add_request_async", {}, "BLOCKER", "is missing add_request_async.*ascend-proxy"),
        ("core_engines", {}, "WARNING", "is missing core_engines.*timeout"),
        ("", {"VLLM_PLUGINS": "ascend"}, "OK", "has the names"),
    ],
)
def test_the_source_is_searched(tmp_path, renamed, env, severity, text):
    for pattern, names in NAMES.items():
        source = "\n".join(f"{name}_v2" if name == renamed else name for name in names)
        write_files(tmp_path / "site/vllm", {"__init__.py": "", pattern.replace("**/*", "module"): source})
    finding = check_installation(tmp_path, sys.executable, {"PYTHONPATH": str(tmp_path / "site"), **env})
    assert finding.severity.name == severity
    assert re.search(text, finding.line)


def test_no_name_is_required_that_the_hook_does_not_use():
    used = {word for file in Path(rank.__path__[0]).glob("*.py") for word in re.findall(r"\w+", file.read_text())}
    assert {name for names in NAMES.values() for name in names} <= used
