"""Packages import only from lower layers, and the pure ones do no I/O."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1] / "yrnode"
# From top to bottom. Packages of one layer must not import each other, except for the pairs in NEIGHBOURS.
LEVELS = (
    {"__main__"},
    {"cli"},
    {"demo", "collect", "init", "script_importer"},
    {"api"},
    {"node"},
    {"migration"},
    {"programs"},
    {"preflight"},
    {"host", "checks", "process", "cleanup", "telemetry", "store"},
    {"config", "threads", "timing"},
    {"interface"},
    {"explain"},
    {"policy"},
    {"model"},
)
NEIGHBOURS = {
    ("checks", "process"),
    ("checks", "store"),
    ("cleanup", "process"),
    ("host", "process"),
}
LEVEL = {package: at for at, packages in enumerate(LEVELS) for package in packages}
PURE = {"model", "policy", "explain"}
NO_IO = {
    *("os", "io", "socket", "select", "selectors", "subprocess", "shutil", "tempfile", "signal", "fcntl", "ctypes"),
    *("time", "datetime", "asyncio", "threading", "logging", "random", "secrets", "uuid"),
    *("aiohttp", "psutil", "urllib", "http", "ssl"),
}
FILES = sorted(ROOT.rglob("*.py"))


def package_of(module: str) -> str:
    """The package of a module such as yrnode.policy.plan. The fake vLLM is a separate package."""
    if module.startswith("yrnode.fake_vllm"):
        return "fake_vllm"
    return module.split(".")[1] if module.count(".") else ""


def module_of(file: Path) -> str:
    return ".".join(file.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")


def imports(source: str) -> Iterator[tuple[int, str]]:
    """(line, module) of every import, also of those inside functions and under TYPE_CHECKING."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            if node.level:
                yield node.lineno, "relative import"
            elif node.module == "yrnode":
                for alias in node.names:
                    yield node.lineno, f"yrnode.{alias.name}"
            else:
                yield node.lineno, node.module or ""


def list_violations(module: str, source: str) -> list[str]:
    package = package_of(module)
    found = []
    for line, name in imports(source):
        where = f"{module}:{line} imports {name}"
        if name == "relative import":
            found.append(where)
        elif name.split(".")[0] == "yrnode":
            other = package_of(name)
            # The top-level package contains only the version.
            if other in LEVEL or other in ("fake_vllm", "deprecated"):
                found += [] if allowed(package, other) else [where]
        elif package in PURE and name != "urllib.parse" and does_io(module, name):
            found.append(where)
    return found


def does_io(module: str, name: str) -> bool:
    return name.split(".", maxsplit=1)[0] in NO_IO or (name == "pathlib" and module != "yrnode.model.spec")


def allowed(package: str, other: str) -> bool:
    if package == other:
        return True
    if "deprecated" in (package, other):
        # It adapts the edges of all layers, but decisions and the fake vLLM know no old names.
        return package not in (*PURE, "fake_vllm")
    if "fake_vllm" in (package, other):
        return package == "demo"
    return LEVEL[other] > LEVEL[package] or (package, other) in NEIGHBOURS


def test_every_package_belongs_to_a_layer() -> None:
    packages = {p.name for p in ROOT.iterdir() if p.is_dir() and any(p.glob("*.py"))}
    assert packages - LEVEL.keys() == {"fake_vllm", "deprecated"}


def test_imports_point_down() -> None:
    found = [line for file in FILES for line in list_violations(module_of(file), file.read_text())]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("yrnode.policy.plan", "from yrnode.node.state import NodeState as World"),
        ("yrnode.policy.plan", "import time"),
        ("yrnode.policy.plan", "from yrnode.deprecated import names"),
        ("yrnode.policy.plan", "def f():\n    from os import path"),
        ("yrnode.policy.plan", "from pathlib import Path"),
        ("yrnode.policy.plan", "from urllib.request import urlopen"),
        ("yrnode.model.lifecycle", "from yrnode.policy import plan"),
        ("yrnode.store.gateway", "from yrnode.checks import etcd"),
        ("yrnode.process.exit_watcher", "from yrnode.cleanup import stale_files as files"),
        ("yrnode.preflight.ports", "from yrnode.programs import specs"),
        ("yrnode.api.routes", "from yrnode import cli"),
        ("yrnode.fake_vllm.engine_core", "from yrnode.model import lifecycle as state"),
        ("yrnode.cli.demo", "from yrnode.fake_vllm import engine_core as core"),
        ("yrnode.cli.run", "from . import main"),
    ],
)
def test_violations_are_detected(module: str, source: str) -> None:
    assert len(list_violations(module, source)) == 1


def test_a_class_name_is_used_once() -> None:
    places = defaultdict(list)
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(module_of(file))
    assert {name: modules for name, modules in places.items() if len(modules) > 1} == {}
