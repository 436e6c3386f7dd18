"""A rank behind a relay gets either the middleware or vLLM's Rust frontend, and `check` reports the choice."""

import json
import re

import pytest

from tests.programs.preflight.contexts import create_context
from yrnode.programs.vllm.preflight.frontend import check_rust_frontend
from yrnode.programs.vllm.spec.resumption import prepare_resumption
from yrnode.programs.vllm.spec.rust_frontend import VARIABLE

REPLICAS = {"kind": "relay", "groups": ["a", "b"]}
STAGES = {"kind": "relay", "prefill": "a", "decode": "b"}
PROXY = {"script": "/proxy.py", "prefill": "a", "decode": "b"}
NO_RELAY = {"kind": "command", "argv": ["route"], "groups": ["a", "b"]}
LOSES = "^WARNING .*group b runs without it: its interrupted streams end with an error"
CHANGED = "^WARNING .*is changed to 0 for group b.*, or to 1 "
NEEDED = "^BLOCKER .*which group b needs as prefill or decode"
CASES = {
    "not set": (REPLICAS, None, None, None, True, "^$"),
    "off": (REPLICAS, "0", None, "0", True, "^$"),
    "on": (REPLICAS, "1", None, "1", False, LOSES),
    "another number": (REPLICAS, " 2", None, " 2", False, LOSES),
    "auto": (REPLICAS, "auto", None, "0", True, CHANGED),
    "invalid": (REPLICAS, "true", None, "0", True, CHANGED),
    "on in a script": (REPLICAS, None, "1", "0", True, CHANGED),
    "off despite a script": (REPLICAS, "0", "1", "0", True, "^$"),
    "taken from a script": (REPLICAS, f"${{{VARIABLE}}}", "1", "1", False, LOSES),
    "stages": (STAGES, "1", None, "0", True, NEEDED),
    "stages behind a proxy": (PROXY, "1", None, "0", True, NEEDED),
    "stages and a script": (STAGES, None, "1", "0", True, r"^WARNING .*set it to 0 in groups\.b\.env$"),
    "no relay": (NO_RELAY, "1", None, "1", False, "^$"),
    "no relay and a script": (NO_RELAY, None, "auto", "auto", False, "^$"),
}
"""The router; the value in the file, in a script and in the rank; whether that has the middleware; the finding."""


@pytest.mark.parametrize(
    ("router", "in_file", "in_script", "value", "has_middleware", "finding"), CASES.values(), ids=CASES
)
def test_the_frontend_of_a_rank(tmp_path, router, in_file, in_script, value, has_middleware, finding):
    (tmp_path / "env.sh").write_text(f"export {VARIABLE}={in_script}\n" if in_script else "")
    envs = {"a": {VARIABLE: "0"}, "b": {VARIABLE: in_file} if in_file else {}}
    cluster = {
        "cluster": "c",
        "nodes": {"n0": {"address": "127.0.0.1"}},
        "groups": {
            name: {"ranks": {"n0": 1}, "devices": {"n0": [at]}, "port": 7000 + at, "model": "m", "env": env}
            for at, (name, env) in enumerate(envs.items())
        },
        "router": {"node": "n0", **router},
        "env_from": ["./env.sh"],
        **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
    }
    context = create_context(tmp_path, json.dumps(cluster), path="/usr/bin:/bin")
    _, rank = context.select_specs("rank")
    rank.working_dir.mkdir(parents=True)
    assert rank.env.get(VARIABLE) == value
    assert ("--middleware" in prepare_resumption(rank, None)) == has_middleware
    assert any(check.name == "resume" for check in rank.checks) == has_middleware
    lines = [f"{found.severity.name} {found.line}" for found in check_rust_frontend(context)]
    assert re.search(finding, "\n".join(lines))
    assert len(lines) <= 1


@pytest.mark.parametrize(
    ("keys", "has_key", "has_store"),
    [
        ({}, False, False),
        ({"args": {"api-key": "k"}}, True, False),
        ({"env": {"VLLM_API_KEY": "k"}}, True, False),
        ({"kv_connector": {"ascend_store": {}}}, False, True),
    ],
)
def test_the_warning_names_the_protections_that_the_frontend_may_ignore(tmp_path, keys, has_key, has_store):
    cluster = {
        "cluster": "c",
        "nodes": {"n0": {"address": "127.0.0.1"}},
        "env": {VARIABLE: "1"},
        "groups": {"a": {"ranks": {"n0": 1}, "model": "m", **keys}},
        "router": {"node": "n0", "kind": "relay"},
        **{f"{name}_dir": f"./{name}" for name in ("state", "run", "log")},
    }
    (found,) = check_rust_frontend(create_context(tmp_path, json.dumps(cluster), path="/usr/bin:/bin"))
    assert ("accept requests without the API key" in found.line) == has_key
    assert ("corrupted blocks" in found.line) == has_store
