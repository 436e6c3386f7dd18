"""Close the own port of a sample proxy to clients without an API key, and check that it is closed."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_router_health
from yrnode.config.routed_groups import list_answering_groups
from yrnode.config.router import Router
from yrnode.model.check_params import KeyParams
from yrnode.model.check_result import CheckResult, fail, not_tested, ok
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import describe_request_error, send_request
from yrnode.programs.router import proxy_gate
from yrnode.programs.router.client_keys import list_client_keys
from yrnode.programs.vllm.spec.rank_packages import write_package_files
from yrnode.relay.protocol.client_key import hash_key
from yrnode.relay.protocol.paths import HEALTH_PATHS

_CALLBACK_PATH = "/v1/metaserver"
"""Decode sends no key. It names a running request by its random ID instead."""
_BACKEND_PATHS = ("/instances/add", "/instances/remove")
"""Only the proxy on loopback has them. Other nodes reach them through the relay, with a node's credential."""


def add_key_gate(spec: ComponentSpec, cluster: Cluster, router: Router, env: Mapping[str, str]) -> ComponentSpec:
    """Let a sample proxy require a key if its relay does. `env`: after the scripts of `env_from`. Blocks."""
    if not router.is_sample_proxy or router.is_open:
        return spec
    by_group = [list_client_keys(cluster, name, env) for name in list_answering_groups(cluster)]
    if not by_group or not all(by_group):
        return spec
    keys = sorted({key for each in by_group for key in each})
    settings = {
        "hashes": [hash_key(key) for key in keys],
        "open_paths": [*HEALTH_PATHS, urlsplit(get_router_health(router)).path, _CALLBACK_PATH, *_BACKEND_PATHS],
    }
    checks = spec.checks
    if router.kind == "layerwise-proxy":
        params = KeyParams(url=spec.url, keys=keys)
        check = CheckSpec(
            "keys", period_s=10.0, timeout_s=10.0, triggers_restart=False, depends_on=("health",), params=params
        )
        checks = (*checks, check)
    return replace(spec, key_gate=json.dumps(settings), checks=checks)


def write_gate(spec: ComponentSpec) -> None:
    """Write `proxy_gate.py` under the name that Python imports at its start."""
    if spec.key_gate:
        files = {"sitecustomize.py": Path(proxy_gate.__file__).read_text("utf-8")}
        with use_rights_of(spec.account):
            write_package_files(_get_gate_dir(spec), files)


def choose_gate_variables(spec: ComponentSpec) -> dict[str, str]:
    """Return the variables that a start adds for the gate."""
    if not spec.key_gate:
        return {}
    paths = (str(_get_gate_dir(spec)), spec.env.get("PYTHONPATH"))
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths)), proxy_gate.VARIABLE: spec.key_gate}


def _get_gate_dir(spec: ComponentSpec) -> Path:
    return spec.working_dir / "key-gate"


class ProxyKeysCheck(Check):
    """Sends a GET without a key, which starts no completion. A proxy keeps its gate, so a success is final."""

    params: KeyParams
    _has_passed = False

    async def probe(self, subject: CheckSubject) -> CheckResult:
        if not self._has_passed:
            url = f"{self.params['url']}/v1/completions"
            try:
                status, _ = await send_request(self.context.http, "GET", url, allow_redirects=False)
            except aiohttp.ClientError as e:
                return not_tested(Message("it does not respond: {}", "无响应：{}", describe_request_error(e)))
            self._has_passed = status == HTTPStatus.UNAUTHORIZED
        if self._has_passed:
            return ok(Message("its own port requires an API key", "其自身端口要求 API 密钥"))
        return fail(
            Message(
                "its own port accepts requests without an API key; let a wrapper in bin.python keep "
                "PYTHONPATH, and run: yrnode restart router",
                "其自身端口接受不带 API 密钥的请求；"
                "请让 bin.python 的包装脚本保留 PYTHONPATH，然后执行：yrnode restart router",
            )
        )
