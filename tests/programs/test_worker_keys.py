"""How the worker gets its access keys, and what `check` and `render` say about them."""

from __future__ import annotations

import json
import subprocess
import sys
import sysconfig
import venv
from dataclasses import replace
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.support.cache_keys import write_isolated_dscli
from tests.support.node import BIN
from tests.support.rendering import compute_group_digest
from tests.support.waiting import scale
from yrnode.cli.render import render_node
from yrnode.model.cache_keys import CacheKeys
from yrnode.programs import specs
from yrnode.programs.base.preflight import command
from yrnode.programs.datasystem.access_keys import check_worker_access, write_hook
from yrnode.programs.vllm.preflight.pool_files import check_pool_access

KEYS = CacheKeys("the-access-key", "the-secret-key")
FLAGS = ["--system_access_key", KEYS.access_key, "--system_secret_key", KEYS.secret_key]
OWN_KEYS = f"args: {{system_access_key: {KEYS.access_key}, system_secret_key: {KEYS.secret_key}}}"
REPORT = "import json, sys; print(json.dumps([sys.argv[1:], open('/proc/self/cmdline').read()]))"
LAUNCHER = "import subprocess, sys; sys.exit(subprocess.Popen(sys.argv[1:]).wait())"


@pytest.fixture
def worker(tmp_path: Path) -> Path:
    """Python stands for the worker. Unlike that, it does not erase its arguments."""
    (tmp_path / "worker_config.json").write_text('{"system_access_key": {}, "system_secret_key": {}}')
    (tmp_path / "datasystem_worker").symlink_to(Path(sys.executable).resolve())
    write_hook(tmp_path / "hook")
    return tmp_path / "datasystem_worker"


def launch(worker: Path, *wrapper: str) -> subprocess.CompletedProcess[str]:
    env = {"PYTHONPATH": str(worker.parent / "hook"), **KEYS.variables}
    words = [sys.executable, "-c", LAUNCHER, *wrapper, str(worker), "-E", "-c", REPORT]
    return subprocess.run(words, env=env, capture_output=True, text=True, timeout=scale(30), check=False)


@pytest.mark.parametrize("wrapper", [(), ("nice",)])
def test_the_worker_has_the_keys_and_its_command_line_has_not(worker, wrapper):
    done = launch(worker, *wrapper)
    arguments, command_line = json.loads(done.stdout)
    assert (arguments, done.stderr) == (FLAGS, "")
    assert command_line.endswith("--system_access_key\0\0--system_secret_key\0\0")


def test_a_wrapper_that_fails_gets_no_keys_and_its_exit_is_seen(worker):
    done = launch(worker, "sh", "-c", 'echo "$@"; exit 7')
    assert (done.returncode, done.stdout.count("--system_secret_key")) == (7, 1)
    assert KEYS.secret_key not in done.stdout


def test_a_worker_that_cannot_be_held_gets_its_keys_nevertheless(worker):
    worker.unlink()
    worker.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    worker.chmod(0o755)
    done = launch(worker)
    assert json.loads(done.stdout)[0] == ["=".join(FLAGS[:2]), "=".join(FLAGS[2:])]
    assert "command line" in done.stderr
    assert KEYS.secret_key not in done.stderr


def test_a_worker_without_the_flags_starts_without_them(worker):
    (worker.parent / "worker_config.json").write_text("{}")
    assert json.loads(launch(worker).stdout)[0] == []


def test_the_sitecustomize_of_the_installation_still_runs(tmp_path):
    write_hook(tmp_path / "hook")
    (tmp_path / "sitecustomize.py").write_text("print('it has run')")
    env = {"PYTHONPATH": f"{tmp_path / 'hook'}:{tmp_path}"}
    assert subprocess.check_output([sys.executable, "-c", ""], env=env, text=True) == "it has run\n"


def create_node(directory: Path, *, is_secured: bool = True, worker: str = "", dscli: Path = BIN / "dscli"):
    text = CLUSTER.replace("64MB", f"64MB, {worker}").replace("bin: {", f"bin: {{dscli: {dscli}, ")
    context = create_context(directory, text)
    host = replace(context.host, cluster=context.host.cluster.with_security(is_secured))
    return replace(context, host=host, specs=specs.build_specs(host))


@pytest.mark.parametrize(
    ("is_secured", "worker", "is_wrapped", "severity", "text"),
    [
        (True, "", False, "good", "only clients with"),
        (False, OWN_KEYS, False, "good", "only clients with"),
        (False, "", False, "warning", "deploy --secure"),
        (True, "", True, "warning", "PYTHONPATH"),
        (True, "args: {skip_authenticate: true}", False, "warning", "skip_authenticate"),
    ],
)
def test_check_says_whether_the_worker_is_open(tmp_path, monkeypatch, is_secured, worker, is_wrapped, severity, text):
    monkeypatch.setattr(command.run_command, "__defaults__", (None, scale(30)))
    dscli = write_isolated_dscli(tmp_path) if is_wrapped else BIN / "dscli"
    (found,) = check_worker_access(create_node(tmp_path, is_secured=is_secured, worker=worker, dscli=dscli))
    assert found.severity == severity
    assert text in found.line


def test_the_datasystem_that_deploy_copies_gets_the_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(command.run_command, "__defaults__", (None, scale(30)))
    home = tmp_path / "dscli-0123456789ab"
    venv.create(home, symlinks=True)
    packages = next(home.glob("lib/python*/site-packages"))
    (packages / "installed.pth").write_text(sysconfig.get_path("platlib"))
    code = (BIN / "dscli").read_text().partition("\n")[2]
    (home / "bin/dscli").write_text(f"#!{home}/bin/python -I\n{code}")
    (home / "bin/dscli").chmod(0o755)
    (found,) = check_worker_access(create_node(tmp_path, dscli=home / "bin/dscli"))
    assert found.severity == "good", found.line


@pytest.mark.parametrize(
    ("backend", "more", "count"),
    [("mooncake", "", 1), ("memcache", "", 1), ("yuanrong", "", 0), ("mooncake", "network: {trusted: true}", 0)],
)
def test_check_says_that_a_pool_is_open(tmp_path, backend, more, count):
    text = CLUSTER.replace("ascend_store: {}", f"ascend_store: {{backend: {backend}}}") + more
    assert [backend in found.line for found in check_pool_access(create_context(tmp_path, text))] == [True] * count


@pytest.mark.parametrize("worker", ["", OWN_KEYS])
def test_render_names_the_keys_and_hides_them(tmp_path, worker):
    context = create_node(tmp_path, worker=worker)
    rendered = render_node(context.host.cluster, "n0", context.specs)
    hidden = {
        each["name"]: (each["env"] | each["added_at_start"]["env"]).get("DATASYSTEM_SECRET_KEY")
        for each in rendered["components"]
    }
    assert hidden.pop("coordinator", None) is None
    assert hidden == {"etcd": None, "worker": "***", "rank/serve/0": "***", "rank/serve/1": "***"}
    assert KEYS.secret_key not in json.dumps(rendered)
    assert not any(KEYS.secret_key in spec.argv for spec in context.specs)


def test_other_keys_in_the_file_need_a_rollout_of_the_ranks(tmp_path):
    def compute_digest(worker: str, *, is_secured: bool = True) -> str:
        return compute_group_digest(create_node(tmp_path, is_secured=is_secured, worker=worker).host.cluster, "serve")

    assert len({compute_digest(worker) for worker in ("", OWN_KEYS, OWN_KEYS.replace("the-", "new-"))}) == 3
    assert compute_digest(OWN_KEYS, is_secured=False) == compute_digest("", is_secured=False) == compute_digest("")
