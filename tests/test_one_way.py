"""Only designated modules start yrnode's own Python interpreter or read data from other processes."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.test_layers import FILES, module_of

NAME_THE_INTERPRETER = {
    "yrnode.process.python_command",
    "yrnode.programs.relay.program",  # with a filtered environment
    "yrnode.deploy.hosts.machine",  # in isolated mode
    "yrnode.deploy.hosts.certificate_copies",  # in isolated mode
    "yrnode.deploy.ssh.wheels",  # in isolated mode
    "yrnode.deploy.on_host.datasystem",  # in isolated mode
    "yrnode.deploy.agent.stale_mounts",  # in isolated mode
    "yrnode.fake_vllm.faults",  # in isolated mode
    "yrnode.deploy.agent.agent",
    "yrnode.demo.stack",
    "yrnode.config.programs",
    "yrnode.collect.sources",
    "yrnode.injected.standby.standby_template",
    "yrnode.importer.proof.intended",
}
"""Only the first eight start the interpreter. The others use its path to find programs, show it or compare it."""


def own_interpreter(source: str) -> Iterator[int]:
    """The lines that name the interpreter of this process, or run a module by its name."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(attr="executable" | "_base_executable" | "orig_argv") | ast.ImportFrom(module="sys"):
                yield node.lineno
            case ast.Constant(value="yrnode.cli.main"):
                yield node.lineno


READ_ANSWERS = {
    "yrnode.programs.router.relay_health",  # one line, which asyncio limits
    "yrnode.store.http_responses",
    "yrnode.store.http_transport",
    "yrnode.store.etcd3_client",
    "yrnode.cli.client",
    "yrnode.programs.datasystem.worker_kv",
    "yrnode.process.systemd_job",
    "yrnode.deploy.ssh.wheels",
    "yrnode.deploy.agent.agent",
    "yrnode.deploy.agent.host_facts",
    "yrnode.deploy.agent.stale_mounts",
}
"""These modules limit their reads, except for the last five, which run the system's own tools.
Use `process.output` to read the output of other programs."""
SERVERS = (
    "yrnode.relay.",
    "yrnode.injected.middleware.",
    "yrnode.demo.",
    "yrnode.api",
    "yrnode.fake_vllm",
    "yrnode.store.etcd_member",
)
"""They read requests, whose length aiohttp or their own reader limits."""


def unlimited_reads(source: str) -> Iterator[int]:
    """The lines that read what another process sends: of an HTTP answer, a stream or a program's output."""
    nodes = list(ast.walk(ast.parse(source)))
    client = any(isinstance(n, ast.Import) and n.names[0].name in ("http.client", "urllib.request") for n in nodes)
    for node in nodes:
        match node:
            case ast.Await(
                value=ast.Call(func=ast.Attribute(attr="read" | "text" | "json" | "readline" | "readuntil"))
            ):
                yield node.lineno
            case ast.Attribute(
                attr="iter_any" | "iter_chunked" | "iter_chunks" | "readany" | "communicate" | "check_output"
            ):
                yield node.lineno
            case ast.Call(func=ast.Attribute(attr="ClientSession")):
                yield node.lineno
            case ast.keyword(arg="capture_output"):
                yield node.value.lineno
            case ast.Call(func=ast.Attribute(attr="read" | "readline", value=ast.Name(id="response"))) if client:
                yield node.lineno


def test_only_one_module_starts_our_own_python() -> None:
    assert len(FILES) > 100
    found = {module_of(file) for file in FILES if any(own_interpreter(file.read_text()))}
    assert found == NAME_THE_INTERPRETER


@pytest.mark.parametrize(
    "source",
    [
        "import sys\nsubprocess.run([sys.executable, 'x.py'])",
        "from sys import executable",
        "argv = ['python3', '-m', 'yrnode.cli.main', 'check']",
    ],
)
def test_other_uses_of_the_interpreter_are_detected(source: str) -> None:
    assert any(own_interpreter(source))


def test_answers_are_read_with_a_limit() -> None:
    modules = {module_of(file): file for file in FILES}
    found = {name for name, file in modules.items() if any(unlimited_reads(file.read_text()))}
    assert {name for name in found if not name.startswith(SERVERS)} == READ_ANSWERS


@pytest.mark.parametrize(
    "source",
    [
        "async def f(response):\n    return await response.read()",
        "async def f(response):\n    return (await response.json(content_type=None))['a']",
        "async def f(response):\n    async for part in response.content.iter_any():\n        pass",
        "import http.client\ndef f(response):\n    return response.read()",
        "subprocess.run(['x'], capture_output=True)",
        "aiohttp.ClientSession()",
    ],
)
def test_unlimited_reads_are_detected(source: str) -> None:
    assert any(unlimited_reads(source))
