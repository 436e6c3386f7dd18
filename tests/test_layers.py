"""Packages import only from lower layers, the pure ones do no I/O, and no files or folders form a cycle."""

from __future__ import annotations

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1] / "yrnode"
# From top to bottom. Packages of one layer must not import each other. A named folder is a package of its own.
LEVELS = (
    {"__main__", "features"},
    {"cli"},
    {"deploy"},
    {"demo", "collect", "importer", "node.container"},
    {"api"},
    {"node"},
    {"compat.migration"},
    {"programs"},
    {"programs.base.preflight"},
    {"programs.base.spec", "programs.base.checks", "process.cleanup"},
    {"store"},
    {"process", "telemetry"},
    {"config"},
    {"interface", "util"},
    {"explain"},
    {"policy"},
    {"model", "relay"},
    {"injected"},
)
FAKE_VLLM = "fake_vllm"
POLICY_FOLDERS = ("operator", "spares", "group", "revisions", "routing", "components", "ranks", "cluster")
"""From top to bottom, below the files of policy/ itself."""
LEVEL = {package: at for at, packages in enumerate(LEVELS) for package in packages}
PURE = {"model", "policy", "explain"}
PURE_IN_FEATURES = {
    *(f"availability.{name}" for name in ("downtimes", "journal", "report", "sharing", "timeline")),
    *(f"notifications.{name}" for name in ("decisions", "records", "situation")),
    "read_ahead.weight_uses",
}
NO_IO = {
    *("os", "io", "socket", "select", "selectors", "subprocess", "shutil", "tempfile", "signal", "fcntl", "ctypes"),
    *("time", "datetime", "asyncio", "threading", "logging", "random", "secrets", "uuid"),
    *("aiohttp", "psutil", "urllib", "http", "ssl"),
}
FILES = sorted(ROOT.rglob("*.py"))


def package_of(module: str) -> str:
    """The package of a module such as yrnode.policy.plan. The top level itself has only the version."""
    packages = (name for name in (*LEVEL, FAKE_VLLM) if f"{module}.".startswith(f"yrnode.{name}."))
    return max(packages, key=len, default="")


def module_of(file: Path) -> str:
    return ".".join(file.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")


@cache
def list_declarations(source: str) -> list[ast.stmt]:
    """Its imports and classes. Several tests read all sources."""
    found = []
    nodes: list[ast.AST] = [ast.parse(source)]
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom | ast.ClassDef):
            found.append(node)
        # No expression contains a statement.
        nodes += (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
    return found


def imports(source: str) -> Iterator[tuple[int, str]]:
    """(line, module) of every import, also of those inside functions and under TYPE_CHECKING."""
    for node in list_declarations(source):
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
            if (other := package_of(name)) and not allowed(package, other):
                found.append(where)
        elif package in PURE and name != "urllib.parse" and does_io(module, name):
            found.append(where)
    return found


def does_io(module: str, name: str) -> bool:
    return name.split(".", maxsplit=1)[0] in NO_IO or (name == "pathlib" and module != "yrnode.model.spec")


def allowed(package: str, other: str) -> bool:
    if package == other or (package, other) == ("relay", "util"):
        return True
    if FAKE_VLLM in (package, other):
        return package == "demo"
    return LEVEL[other] > LEVEL[package]


def test_the_core_imports_no_feature_and_no_feature_another() -> None:
    edges = [edge for edge in list_edges(read_sources(ROOT)) if package_of(edge[1]) == "features"]
    assert edges
    assert [edge for edge in edges if edge[0].split(".")[:3] != edge[1].split(".")[:3]] == []


@pytest.mark.parametrize("name", sorted(PURE_IN_FEATURES))
def test_the_decisions_of_a_feature_are_pure(name: str) -> None:
    module = f"yrnode.features.{name}"
    source = (ROOT.parent / f"{module.replace('.', '/')}.py").read_text("utf-8")
    others = {found for _, found in imports(source) if found.removeprefix("yrnode.features.") not in PURE_IN_FEATURES}
    assert [found for found in others if does_io(module, found) or package_of(found) not in ("", *PURE)] == []


def test_every_module_belongs_to_a_layer() -> None:
    assert [file for file in FILES if file.name != "__init__.py" and not package_of(module_of(file))] == []


def test_the_architecture_names_every_package() -> None:
    parts = re.findall(r"^\| \*\*.*", (ROOT.parent / "ARCHITECTURE.md").read_text("utf-8"), re.MULTILINE)
    named = re.findall(r"`(\w+)/`", "\n".join(parts))
    assert sorted(named) == sorted(file.parent.name for file in ROOT.glob("*/__init__.py"))


def test_imports_point_down() -> None:
    found = [line for file in FILES for line in list_violations(module_of(file), file.read_text())]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("yrnode.policy.plan", "from yrnode.node.state import NodeState as World"),
        ("yrnode.policy.plan", "import time"),
        ("yrnode.policy.plan", "from yrnode.compat.migration import records"),
        ("yrnode.policy.plan", "def f():\n    from os import path"),
        ("yrnode.policy.plan", "from pathlib import Path"),
        ("yrnode.policy.plan", "from urllib.request import urlopen"),
        ("yrnode.model.lifecycle", "from yrnode.policy import plan"),
        ("yrnode.store.etcd", "from yrnode.programs.base.checks import etcd"),
        ("yrnode.process.exit_watcher", "from yrnode.process.cleanup import stale_files as files"),
        ("yrnode.programs.base.preflight.ports", "from yrnode.programs import specs"),
        ("yrnode.api.routes", "from yrnode import cli"),
        ("yrnode.cli.daemon", "from yrnode.features.drill.feature import FEATURE"),
        ("yrnode.fake_vllm.engine_core", "from yrnode.model import lifecycle as state"),
        ("yrnode.cli.demo", "from yrnode.fake_vllm import engine_core as core"),
        ("yrnode.cli.run", "from . import main"),
    ],
)
def test_violations_are_detected(module: str, source: str) -> None:
    assert len(list_violations(module, source)) == 1


def list_edges(sources: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """(importing module, imported module), of the modules in `sources`."""
    for module, source in sources.items():
        for node in list_declarations(source):
            names = []
            if isinstance(node, ast.Import):
                names = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                members = (f"{node.module}.{alias.name}" for alias in node.names)
                names = [name if name in sources else node.module or "" for name in members]
            yield from ((module, name) for name in names if name in sources and name != module)


def find_cycles(sources: Mapping[str, str]) -> list[str]:
    """Within each folder: among its files and folders, and among its folders and all of its own files as one."""
    graphs: dict[tuple[str, str], dict[str, dict[str, str]]] = defaultdict(lambda: defaultdict(dict))
    for edge in list_edges(sources):
        first, second = (module.split(".") for module in edge)
        depth = next(at for at, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
        folder = ".".join(first[:depth])
        example = " imports ".join(edge)
        graphs[folder, "parts"][first[depth]][second[depth]] = example
        importing, imported = (path[depth] if len(path) > depth + 1 else "own files" for path in (first, second))
        # The files of the top level are layers of their own.
        if importing != imported and depth > 1:
            graphs[folder, "folders"][importing][imported] = example
    cycles = {}
    for (folder, _), graph in graphs.items():
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as e:
            cycles[folder] = "; ".join(graph[b][a] for a, b in pairwise(e.args[1]))
    return list(cycles.values())


def read_sources(*folders: Path) -> dict[str, str]:
    files = (file for folder in folders for file in folder.rglob("*.py") if file.name != "__init__.py")
    return {module_of(file): file.read_text("utf-8") for file in files}


def test_no_files_or_folders_form_a_cycle() -> None:
    assert find_cycles(read_sources(ROOT, ROOT.parent / "bench")) == []


@pytest.mark.parametrize(
    "sources",
    [
        {"x.p.a": "from x.p import b", "x.p.b": "def f():\n    from x.p.a import A"},
        {"x.p.a": "import x.p.b", "x.p.b": "import x.p.c", "x.p.c": "if TYPE_CHECKING:\n    import x.p.a"},
        {"x.p.q.one.a": "import x.p.q.two.b", "x.p.q.two.b": "", "x.p.q.two.c": "import x.p.q.one.a"},
        {"x.p.top": "import x.p.sub.a", "x.p.sub.a": "import x.p.bottom", "x.p.bottom": ""},
    ],
    ids=["two files", "three files", "two folders", "a folder and its parent"],
)
def test_cycles_are_detected(sources: dict[str, str]) -> None:
    assert len(find_cycles(sources)) == 1
    assert find_cycles(sources | {next(iter(sources)): ""}) == []


def test_the_folders_of_policy_import_only_lower_ones() -> None:
    sources = read_sources(ROOT / "policy")
    level = {name: POLICY_FOLDERS.index(name.split(".")[2]) if name.count(".") > 2 else -1 for name in sources}
    assert [(first, second) for first, second in list_edges(sources) if level[second] < level[first]] == []


def test_decisions_get_only_the_facts() -> None:
    """With `Facts` as the type, mypy rejects each field that is only reported."""
    imported = {name for source in read_sources(ROOT / "policy").values() for _, name in imports(source)}
    assert "yrnode.model.facts" in imported
    assert "yrnode.model.snapshot" not in imported


def test_the_runner_and_the_revisions_import_from_no_folder_of_a_program() -> None:
    folders = {file.parent.name for file in ROOT.glob("programs/*/program.py")} - {"base"}
    own = tuple(f"yrnode.programs.{folder}." for folder in folders)
    assert "yrnode.programs.vllm." in own
    sources = read_sources(ROOT / "node/runner", ROOT / "node/revisions")
    found = [(module, name) for module, source in sources.items() for _, name in imports(source)]
    assert [(module, name) for module, name in found if f"{name}.".startswith(own)] == []


def test_other_packages_import_only_the_protocol_of_the_relay() -> None:
    edges = list_edges(read_sources(ROOT))
    into_relay = [edge for edge in edges if package_of(edge[0]) != "relay" and package_of(edge[1]) == "relay"]
    assert into_relay
    assert [edge for edge in into_relay if not edge[1].startswith("yrnode.relay.protocol.")] == []


def test_a_class_name_is_used_once() -> None:
    places = defaultdict(list)
    for file in FILES:
        for node in list_declarations(file.read_text("utf-8")):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(module_of(file))
    assert {name: modules for name, modules in places.items() if len(modules) > 1} == {}


@pytest.mark.parametrize(
    ("folder", "of_vllm"), [("injected/middleware", {"aiohttp", "msgspec", "zmq"}), ("injected/cache_plugin", set())]
)
def test_a_part_in_a_rank_needs_only_what_every_vllm_has(folder, of_vllm) -> None:
    names = {name for source in read_sources(ROOT / folder).values() for _, name in imports(source)}
    copied = (f"yrnode.{folder.replace('/', '.')}", "yrnode.injected.hooks", "yrnode.injected.model_files")
    others = {name.partition(".")[0] for name in names if not name.startswith(copied)}
    assert others <= sys.stdlib_module_names | of_vllm
