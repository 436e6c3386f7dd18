"""A sample proxy requires an API key on its own port, wherever its relay does."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.programs.conftest import by_name
from tests.programs.test_router_kinds import SEVERAL
from tests.support.waiting import scale
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.router.proxy_keys import choose_gate_variables, write_gate

KEYS = "args: {api-key: [first, second]}, role:"
STARLETTE = """
class Starlette:
    async def __call__(self, scope, receive, send):
        await send({"status": 200})
"""
SEND = """
import asyncio, json, sys
from starlette.applications import Starlette

async def print_status(message):
    print(message.get("status", ""))

for method, path, header in json.loads(sys.argv[1]):
    scope = {"type": "http", "method": method, "path": path, "headers": [(b"authorization", header.encode())]}
    asyncio.run(Starlette()(scope, None, print_status))
"""
STATUSES = {
    ("POST", "/v1/completions", "Bearer first"): 200,
    ("POST", "/v1/chat/completions", "bearer second"): 200,
    ("POST", "/v1/completions", ""): 401,
    ("POST", "/v1/completions", "Bearer "): 401,
    ("POST", "/v1/completions", "Basic first"): 401,
    ("POST", "/v1/chat/completions", "Bearer third"): 401,
    ("POST", "/v1/metaserver/../completions", ""): 401,
    ("POST", "/reset_prefix_cache", ""): 401,
    ("GET", "/v1/models", ""): 401,
    ("POST", "/v1/metaserver", ""): 200,
    ("POST", "/instances/remove", ""): 200,
    ("GET", "/healthcheck", ""): 200,
    ("OPTIONS", "/v1/completions", ""): 200,
}


def build_router(create_host, kind, keys=KEYS):
    text = SEVERAL.replace("KIND", kind).replace("SCRIPT", "/p.py").replace("role:", keys)
    return by_name(create_host(text))["router"]


def test_only_health_checks_callbacks_and_backends_need_no_key(create_host, tmp_path):
    (tmp_path / "starlette").mkdir()
    (tmp_path / "starlette/applications.py").write_text(STARLETTE)
    (tmp_path / "sitecustomize.py").write_text("print('own')")
    spec = build_router(create_host, "layerwise-proxy")
    spec = replace(spec, working_dir=tmp_path, account=None, env={"PYTHONPATH": str(tmp_path)})
    write_gate(spec)
    words = [sys.executable, "-c", SEND, json.dumps(list(STATUSES))]
    own, *statuses = subprocess.check_output(words, env=choose_gate_variables(spec), timeout=scale(60)).split()
    assert dict(zip(STATUSES, map(int, statuses), strict=True)) == STATUSES
    assert own == b"own"


@pytest.mark.parametrize(
    ("kind", "keys", "has_gate", "has_check"),
    [
        ("layerwise-proxy", KEYS, True, True),
        ("ascend-proxy", KEYS, True, False),
        ("layerwise-proxy", "role:", False, False),
        ("layerwise-proxy, guard: false", KEYS, False, False),
    ],
)
def test_an_open_endpoint_has_an_open_proxy(create_host, kind, keys, has_gate, has_check):
    spec = build_router(create_host, kind, keys)
    assert bool(choose_gate_variables(spec)) is has_gate
    assert ("keys" in [check.name for check in spec.checks]) is has_check
    assert "first" not in spec.key_gate
    assert ("second" in list_spec_secrets([spec])) is has_check
