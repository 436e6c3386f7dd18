"""A URL of a rank leads to the Unix socket of its `uds` flag."""

from __future__ import annotations

import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web

from tests.programs.checks.conftest import RANK, create_context
from yrnode.config import layout
from yrnode.config.load import load_cluster
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.http import HttpCheck
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.store.http_responses import open_session


@pytest.fixture
def directory() -> Iterator[Path]:
    """A socket needs a short path."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


async def check_health(directory: Path, args: str) -> CheckResult:
    file = directory / "cluster.yaml"
    group = f"{{ranks: {{n0: 1}}, model: m, args: {{root-path: /v, {args}}}}}"
    file.write_text(f"cluster: c\nnodes: {{n0: {{address: 127.0.0.1}}}}\ngroups: {{serve: {group}}}\n", "utf-8")
    (backend,) = layout.list_group_backends(load_cluster(file), "serve")
    spec = CheckSpec("health", period_s=1.0, timeout_s=5.0, params={"url": f"{backend.url}/health"})
    async with open_session(ServerConnector()) as http:
        return await HttpCheck(spec, create_context(http)).probe(RANK)


@pytest.mark.parametrize(("name", "has_tls"), [("api.sock", False), ("My API:%41@模型#?", False), ("api.sock", True)])
async def test_the_server_is_reached(serve, directory: Path, name: str, has_tls: bool) -> None:
    async def health(_: web.Request) -> web.Response:
        return web.Response()

    tls, args = None, f"uds: '{directory / name}'"
    if has_tls:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=x"]
        files = ["-keyout", directory / "key", "-out", directory / "cert"]
        subprocess.run(["openssl", "req", "-x509", *key, *files], check=True, capture_output=True)
        tls, args = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), f"{args}, ssl-certfile: {directory}/cert"
        tls.load_cert_chain(directory / "cert", directory / "key")
    await serve(web.get("/v/health", health), ssl_context=tls, path=directory / name)
    assert (await check_health(directory, args)).status is CheckStatus.OK


async def test_a_missing_socket_is_a_failure(directory: Path) -> None:
    result = await check_health(directory, f"uds: {directory}/api.sock")
    assert result.status is CheckStatus.FAIL
    assert result.detail.endswith("api.sock/v/health: No such file or directory")
