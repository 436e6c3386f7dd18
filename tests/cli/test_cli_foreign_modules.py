"""No command imports modules from the current directory or PYTHONPATH, which may belong to another user."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.interface.described_json import list_violations
from tests.support.cluster_file import node_file
from tests.support.node import BIN, RunningNode, yrnode
from yrnode.cli.main import COMMANDS

FOREIGN = """import os
with open({log!r}, "a") as log:
    log.write(__name__ + " " + open("/proc/self/cmdline").read().replace(chr(0), " ") + chr(10))
"""
ARGUMENTS = {
    "check": ("check",),
    "init": ("init", "--model", "."),
    "deploy": ("deploy", "--dry-run", "--packages", "nowhere"),
    "files": ("files", "written"),
    "render": ("render",),
    "import": ("import", "serve.sh"),
    "status": ("status",),
    "starts": ("starts",),
    "incidents": ("incidents",),
    "events": ("events",),
    "logs": ("logs", "etcd", "-n", "1"),
    "requests": ("requests",),
    "start": ("start", "serve"),
    "stop": ("stop", "nothing", "--yes"),
    "restart": ("restart", "nothing", "--yes"),
    "pause": ("pause", "serve"),
    "resume": ("resume", "serve"),
    "drain": ("drain", "nowhere", "--yes"),
    "fence": ("fence", "n0", "--yes"),
    "recover-etcd": ("recover-etcd", "--dry-run"),
    "drill": ("drill", "kill", "nothing", "--yes", "--timeout", "1s"),
    "clean": ("clean",),
    "etcdctl": ("etcdctl", "version"),
    "keys": ("keys", "list"),
    "collect": ("collect",),
    "backup": ("backup", "backup.tar.gz"),
    "restore": ("restore", "backup.tar.gz", "--dry-run"),
    "apply": ("apply", "--dry-run"),
    "rollout": ("rollout", "--yes"),
    "config": ("config", "history"),
    "probe": ("probe", "live"),
    "cache": ("cache",),
    "certs": ("certs",),
    "kv-check": ("kv-check", "--count", "1", "--sizes", "1KB"),
    "verify": ("verify",),
    "availability": ("availability",),
    "notify": ("notify",),
    "replace": ("replace", "nowhere", "--yes"),
}
"""`run` is the daemon of these commands, and `demo` has its own test."""
START_CHILDREN = ("check", "collect", "kv-check")


class Foreign:
    """A directory with a module for every name that a program could import."""

    def __init__(self, where: Path) -> None:
        self.dir, self.log = where, where / "imported"
        text = FOREIGN.format(log=str(self.log))
        for name in sys.stdlib_module_names | {"sitecustomize", "usercustomize", "yrnode", "yr", "aiohttp", "psutil"}:
            (where / f"{name}.py").write_text(text)
        (where / "serve.sh").write_text("vllm serve demo\n")

    @property
    def imported(self) -> str:
        return self.log.read_text() if self.log.exists() else ""

    def run(self, words: Sequence[str], seconds: float, **env: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            list(words),
            cwd=self.dir,
            env={**os.environ, **env},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Foreign:
    return Foreign(tmp_path_factory.mktemp("shared"))


@pytest.fixture(scope="module")
def node(foreign: Foreign) -> Iterator[RunningNode]:
    """`yrnode run --init`, started in that directory in the same way as from the packages."""
    file = node_file(1, cache=True, bin={"vllm": ["python", "-E", "-m", "yrnode.fake_vllm"]})
    with yrnode(file, start=False) as made:
        made.start(
            env={"PYTHONPATH": str(foreign.dir)}, prefix=("env", "-C", str(foreign.dir), str(BIN / "python"), "-I")
        )
        made.wait_ready()
        yield made


def test_an_imported_module_is_detected(foreign: Foreign) -> None:
    foreign.run([sys.executable, "-c", "import secrets"], 20)
    assert foreign.imported.startswith("secrets ")
    foreign.log.unlink()


def test_every_command_is_tested() -> None:
    assert set(ARGUMENTS) | {"run", "demo"} == set(COMMANDS)


@pytest.mark.long
def test_no_command_imports_foreign_modules(foreign: Foreign, node: RunningNode) -> None:
    which = ("--config", str(node.config))
    plain = [[str(BIN / "yrnode"), *words, *which] for words in ARGUMENTS.values()]
    # As /usr/bin/yrnode of the packages. Child processes inherit PYTHONPATH.
    isolated = [[str(BIN / "python"), "-I", str(BIN / "yrnode"), *ARGUMENTS[verb], *which] for verb in START_CHILDREN]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda argv: foreign.run(argv, 60), plain))
        list(pool.map(lambda argv: foreign.run(argv, 60, PYTHONPATH=str(foreign.dir)), isolated))
    assert foreign.imported == ""


@pytest.mark.long
def test_the_demo_imports_no_foreign_modules_and_its_report_matches_the_schema(foreign: Foreign) -> None:
    argv = [str(BIN / "python"), "-I", str(BIN / "yrnode"), "demo", "--once", "-o", "json"]
    done = foreign.run(argv, 110, PYTHONPATH=str(foreign.dir))
    assert (done.returncode, foreign.imported) == (0, ""), done.stderr
    assert not list_violations("demo --once", [json.loads(done.stdout)])
