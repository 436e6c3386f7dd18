"""Checks that ask the installed packages: the yuanrong backend, the datasystem's client and the router's imports."""

import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.programs.preflight import contexts
from tests.programs.preflight.contexts import CLUSTER, create_context, install_distribution, write_files
from tests.support.releases import ETCD_DATASYSTEM, build_checkout
from yrnode.programs import host_checks
from yrnode.programs.base.preflight import query
from yrnode.programs.base.preflight.finding import Stage
from yrnode.programs.datasystem.preflight_client import check_datasystem_client
from yrnode.programs.router.preflight_router import check_router_flags, check_router_imports
from yrnode.programs.vllm.preflight import backend_source, untested_connectors
from yrnode.programs.vllm.preflight.model_description import ModelDescription
from yrnode.programs.vllm.preflight.untested_connectors import check_connectors
from yrnode.programs.vllm.preflight.yuanrong_backend import check_yuanrong_backend

SDK = f"datasystem {importlib.metadata.version('openyuanrong-datasystem')}"
STORE = "vllm_ascend/distributed/store"
DSCLI = Path(sys.executable).with_name("dscli")
CALLER = """
def create(self, backend, config):
    options = {}
    options["lazy_init"] = False
    self.m_store = backend(config, **options)
"""
BACKEND = """
class YuanrongBackend:
    def __init__(self, parallel_config: ParallelConfig):
        from yr.datasystem import HeteroClient
        self.client = HeteroClient("host", 1, enable_remote_h2d=False)

    def get(self, keys):
        return self.client.mget_h2d(keys, [], 0)

    def register_buffer(self):
        self.client.register_later()
"""


def install_ascend(directory, backend=BACKEND, caller=CALLER, datasystem="", version="1.2", **env):
    """A node whose ranks find this vllm-ascend, in a directory with a name that needs quotes."""
    site = directory / "it's a $site"
    # An import would take long and need an NPU.
    files = {"vllm_ascend/__init__.py": "raise SystemExit(3)", f"{STORE}/pool_worker.py": caller}
    write_files(site, files | ({f"{STORE}/backend/yuanrong_backend.py": backend} if backend else {}))
    install_distribution(site, "vllm-ascend", version)
    text = CLUSTER.replace("[python,", f"[{sys.executable},").replace("64MB", f"64MB{datasystem}")
    text = text.replace("bin: {", f"bin: {{dscli: {DSCLI}, ")
    return create_context(directory, f"{text}env: {json.dumps({'PYTHONPATH': str(site), **env})}\n")


def list_problems(context):
    return [finding for finding in check_yuanrong_backend(context) if finding.severity != "good"]


NEWER_BACKEND = (
    BACKEND.replace("mget_h2d", "mget_h2d_from_multi_buffers")
    + """
    def exists(self, keys):
        return self.client.batch_is_exist(keys)

    def put(self, keys):
        return self.client.mset_d2h_from_multi_buffers(keys, [], [], None)
"""
)


def test_the_plugin_bridges_the_datasystem_that_meets_in_etcd(tmp_path):
    install_ascend(tmp_path, NEWER_BACKEND)
    text = (tmp_path / "cluster.yaml").read_text().replace(sys.executable, str(build_checkout() / "python"))
    assert list_problems(create_context(tmp_path, text.replace(str(DSCLI), str(build_checkout() / "dscli")))) == []


@pytest.mark.parametrize("env", [{}, {"VLLM_PLUGINS": "ascend"}])
def test_what_the_plugin_bridges_is_no_problem(tmp_path, env):
    assert list_problems(install_ascend(tmp_path, NEWER_BACKEND, **env)) == []


def test_the_checks_together_give_one_warning_for_what_is_not_tested(tmp_path):
    context = install_ascend(tmp_path, version="0.22.1rc1")
    name, words = "failed cache loads", "on vllm-ascend 0.22.1rc1"
    for stage in (Stage.LAUNCH, Stage.QUERY):
        found = [finding for _, check in host_checks.list_checks(stage) for finding in check(context)]
        assert [(f.name, words in f.line) for f in found if f.severity == "warning"] == [(name, True)]


@pytest.mark.parametrize(("version", "severity"), [("0.23.0.post1", "good"), ("0.1.dev1+g1234567", "not here")])
def test_a_tested_combination_is_confirmed_only_for_a_known_release(tmp_path, monkeypatch, version, severity):
    monkeypatch.setattr(untested_connectors, "read_model", lambda _: ModelDescription({"model_type": "qwen3"}))
    assert [finding.severity for finding in check_connectors(install_ascend(tmp_path, version=version))] == [severity]


@pytest.mark.parametrize(("version", "is_between"), [("0.34.0", True), ("0.35.0rc2", False)])
def test_a_release_between_two_labs_is_named_as_such(tmp_path, monkeypatch, version, is_between):
    monkeypatch.setattr(untested_connectors, "read_model", lambda _: ModelDescription({"model_type": "qwen3"}))
    (finding,) = check_connectors(install_ascend(tmp_path, version=version))
    assert (finding.severity, f"before and after vllm-ascend {version}" in finding.message) == ("good", is_between)


@pytest.mark.parametrize(
    ("changes", "name", "severity", "words"),
    [
        ({"backend": ""}, "vllm-ascend", "blocker", "1.2: no yuanrong backend"),
        ({"caller": CALLER.replace("lazy_init", "other")}, "vllm-ascend", "blocker", "argument 'other'"),
        ({"caller": "def ("}, "vllm-ascend", "warning", "could not be checked"),
    ],
)
def test_faults_that_the_plugin_does_not_bridge(tmp_path, changes, name, severity, words):
    (problem,) = list_problems(install_ascend(tmp_path, **changes))
    assert (problem.name, problem.severity) == (name, severity)
    assert words in problem.message
    assert problem.advice


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("enable_remote_h2d", "gone", f"vllm-ascend 1.2 cannot create the client of {SDK}: every engine fails"),
        ("1, enable", f"{'1, ' * 20}enable", "positional arguments but 22 were given"),
        ("1, enable", "1, 9000, connect_timeout_ms=1, enable", "multiple values for argument 'connect_timeout_ms'"),
        ("mget_h2d", "mget_new", f"uses mget_new, which {SDK} does not have: every read"),
        ("import HeteroClient", "import HeteroClient, Gone", "cannot import name 'Gone'"),
    ],
)
def test_the_real_sdk_lacks_what_the_backend_uses(tmp_path, old, new, words):
    (problem,) = list_problems(install_ascend(tmp_path, BACKEND.replace(old, new), caller=""))
    assert problem.severity == "blocker"
    assert words in problem.message


def copy_sdk(site, version, old="", new=""):
    """Install the real SDK under another version, with this change in the source of its two clients."""
    real = Path(find_spec("yr.datasystem").origin).parent
    shutil.copytree(real.parent, site / "yr", copy_function=os.symlink, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("__init__.py", "hetero_client.py", "kv_client.py"):
        (site / "yr/datasystem" / name).unlink()
        (site / "yr/datasystem" / name).write_text((real / name).read_text().replace(old, new, 1))
    (site / "yr/datasystem/VERSION").unlink()
    (site / "yr/datasystem/VERSION").write_text(version)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("", "", ""),
        ("        req_timeout_ms=0,\n", "", "unexpected keyword argument 'req_timeout_ms'"),
        ("        *,\n", "        *, region,\n", "missing 1 required keyword-only argument: 'region'"),
    ],
)
def test_a_later_sdk_is_blocked_only_if_it_rejects_the_call_of_the_backend(tmp_path, old, new, error):
    context = install_ascend(tmp_path, BACKEND.replace("1, enable", "1, req_timeout_ms=self.timeout, enable"))
    copy_sdk(tmp_path / "it's a $site", "7.0", old, new)
    other_release, *blockers = list_problems(context)
    assert other_release.severity == "warning"
    assert f"the ranks have datasystem 7.0, and {DSCLI} has {SDK}" in other_release.message
    assert [
        error in each.message and "1.2 cannot create the client of datasystem 7.0" in each.message
        for each in blockers
    ] == [True] * bool(error)
    assert all(each.severity == "blocker" and "0.10.1" in each.advice for each in blockers)


def test_the_fake_vllm_needs_its_client_too(tmp_path):
    copy_sdk(tmp_path / "site", "7.0", "        req_timeout_ms=0,\n", "")
    context = create_fake_context(tmp_path, sys.executable, DSCLI, f"env: {{PYTHONPATH: {tmp_path}/site}}")
    assert "the fake vLLM cannot create the client of datasystem 7.0" in list_problems(context)[-1].message


def create_fake_context(directory, python, dscli, further=""):
    programs = f"vllm: [{python}, -m, yrnode.fake_vllm], dscli: {dscli}"
    return create_context(directory, CLUSTER.replace("vllm: [python, -m, x]", programs) + further)


@pytest.mark.parametrize("is_worker_older", [False, True])
def test_releases_that_cannot_connect_are_blocked_and_explain_a_failed_start(tmp_path, monkeypatch, is_worker_older):
    monkeypatch.setattr(host_checks, "run_start_checks", lambda _: [])
    monkeypatch.setattr(host_checks, "FULL_TIMEOUT_S", 60.0)
    monkeypatch.setattr(contexts, "FULL_TIMEOUT_S", 60.0)
    releases = [(build_checkout(), f"datasystem {ETCD_DATASYSTEM}"), (DSCLI.parent, SDK)]
    (workers, of_workers), (ranks, of_ranks) = releases if is_worker_older else reversed(releases)
    equal = create_fake_context(tmp_path, workers / "python", workers / "dscli")
    assert [each for each in list_problems(equal) if each.severity != "not here"] == []
    mixed = create_fake_context(tmp_path, ranks / "python", workers / "dscli")
    blocker = list_problems(mixed)[-1]
    assert blocker.severity == "blocker"
    assert f"the ranks have {of_ranks}, and {workers}/dscli has {of_workers}" in blocker.message
    assert f"openyuanrong-datasystem=={of_workers.split()[1]}" in blocker.advice
    assert blocker.message in host_checks.find_revision_problem(mixed, equal, ())
    assert blocker.line in contexts.list_start_faults(mixed)


def test_a_method_for_remote_h2d_matters_only_with_it(tmp_path):
    (problem,) = list_problems(
        install_ascend(tmp_path, caller="", datasystem=", remote_h2d: [0, 1, 2, 3], huge_pages: true")
    )
    assert (problem.name, problem.severity) == ("vllm-ascend with datasystem", "warning")
    assert "register_later" in problem.message


@pytest.mark.parametrize(
    ("body", "rejected"),
    [
        ("self.m_store = backend(config, a=1, parallel_config=2)", ["a"]),
        ("options = {'a': 1}; self.m_store = backend(**options)", ["a"]),
        ("other = {'a': 1}; self.m_store = backend(config)", []),
        ("if x: options['a'] = 1\n self.m_store = backend(**options)", []),
        ("if x: self.m_store = backend(a=1)\n else: self.m_store = backend()", []),
    ],
)
def test_only_certain_arguments_count(body, rejected):
    caller = f"def create():\n {body}"
    assert backend_source.list_rejected_keywords(caller, BACKEND) == rejected
    assert backend_source.list_rejected_keywords(caller, BACKEND.replace("Config)", "Config, **more)")) == []


def test_another_backend_needs_no_datasystem(tmp_path):
    text = CLUSTER.replace("ascend_store: {}", "ascend_store: {backend: mooncake}")
    assert check_yuanrong_backend(create_context(tmp_path, text)) == []


def test_a_start_warns_of_the_backend_and_a_revision_that_adds_it_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(host_checks, "run_start_checks", lambda _: [])
    monkeypatch.setattr(host_checks, "FULL_TIMEOUT_S", 60.0)
    context = install_ascend(tmp_path, backend="")
    reasons, warnings = host_checks.evaluate_start(context.host, context.specs)
    assert reasons == []
    assert any("no yuanrong backend" in warning for warning in warnings)
    without = create_context(tmp_path, CLUSTER.replace("ascend_store: {}", ""))
    assert "no yuanrong backend" in host_checks.find_revision_problem(context, without, ())
    assert host_checks.find_revision_problem(context, context, ()) == ""


@pytest.mark.parametrize(
    ("sdk", "words"),
    [
        (None, ""),
        ("raise ImportError('no library')", "no library"),
        ("class KVClient:\n def __init__(self, host, port, timeout_ms): pass", "req_timeout_ms"),
        ("class KVClient:\n def __init__(self, *a, **k): pass", "generate_key"),
    ],
)
def test_the_client_is_called_as_by_the_health_checks(tmp_path, sdk, words):
    text = CLUSTER
    if sdk is not None:
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
        write_files(next(tmp_path.glob("venv/lib/*/site-packages")), {"yr/datasystem.py": sdk})
        text = CLUSTER.replace("bin: {", f"bin: {{dscli: [{tmp_path}/venv/bin/python, -m, dscli], ")
    (found,) = check_datasystem_client(create_context(tmp_path, text))
    assert found.severity == ("blocker" if words else "good")
    assert words in found.message


@pytest.mark.parametrize("kind", ["ascend-proxy", "vllm-router"])
@pytest.mark.parametrize(
    ("script", "words"),
    [
        ("import json, beside\ntry:\n import optional\nexcept ImportError:\n pass\nraise SystemExit(1)", ""),
        ("import json\nfrom absent import client", "No module named 'absent'"),
        ("import (", "SyntaxError"),
        ("from vllm_ascend.slow import helper", ""),
        ("from vllm_ascend.newer import helper", "No module named 'vllm_ascend.newer'"),
    ],
)
def test_the_imports_of_the_router(tmp_path, kind, script, words):
    write_files(tmp_path, {"router": f"#!{sys.executable}\n{script}", "beside.py": ""})
    write_files(tmp_path, {"vllm_ascend/__init__.py": "", "vllm_ascend/slow.py": "raise ValueError"})
    (tmp_path / "router").chmod(0o755)
    keys = f"script: {tmp_path}/router" if kind == "ascend-proxy" else "kind: vllm-router"
    text = f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}}}
bin: {{vllm_router: {tmp_path}/router}}
groups: {{a: {{ranks: {{n0: 1}}, model: m}}, b: {{ranks: {{n0: 1}}, model: m, port: 6700, devices: {{n0: [1]}}}}}}
router: {{node: n0, groups: [a, b], user: root, {keys}}}
"""
    (found,) = check_router_imports(create_context(tmp_path, text))
    assert found.severity == ("blocker" if words else "good")
    assert words in found.message


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_packages_in_the_directory_of_another_user_are_no_blocker(tmp_path):
    write_files(tmp_path, {"proxy.py": "import hidden", "home/hidden.py": ""})
    os.chown(tmp_path / "home", 65534, 65534)
    (tmp_path / "home").chmod(0o700)
    text = f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}}}
groups: {{a: {{ranks: {{n0: 1}}, model: m}}, b: {{ranks: {{n0: 1}}, model: m, port: 6700, devices: {{n0: [1]}}}}}}
router: {{node: n0, groups: [a, b], user: root, script: {tmp_path}/proxy.py, env: {{PYTHONPATH: {tmp_path}/home}}}}
"""
    (found,) = check_router_imports(create_context(tmp_path, text))
    assert found.severity == "warning"
    assert f"cannot enter {tmp_path}/home" in found.message


@pytest.mark.parametrize("is_trial", [False, True])
@pytest.mark.parametrize("check", [check_router_imports, check_router_flags])
def test_in_a_trial_the_router_is_kept_from_the_npus(tmp_path, monkeypatch, check, is_trial):
    def refuse(settings, *_):
        raise OSError(f"must avoid {settings['npus']}")

    write_files(tmp_path, {"davinci0": "", "router": f"#!{sys.executable}\n"})
    (tmp_path / "router").chmod(0o755)
    monkeypatch.setattr(query, "DEVICES", tmp_path)
    monkeypatch.setattr(query, "_run_in_sandbox", refuse)
    text = f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}}}
bin: {{vllm_router: {tmp_path}/router}}
groups: {{a: {{ranks: {{n0: 1}}, model: m}}}}
router: {{node: n0, groups: [a], user: root, kind: vllm-router}}
"""
    (found,) = check(replace(create_context(tmp_path, text), is_trial=is_trial))
    assert (found.is_unchecked, "davinci0" in found.message) == (True, is_trial)
