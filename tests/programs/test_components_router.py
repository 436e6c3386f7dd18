"""The command line of each kind of router, from the cluster file."""

from __future__ import annotations

import site
import sys
from pathlib import Path

import pytest

from tests.programs.conftest import HostOf, by_name
from tests.support.cluster_file import ClusterFile
from tests.support.routed_node import FAKE_PROXY
from yrnode.model.errors import UsageError
from yrnode.model.spec import ComponentSpec, RequiredPort
from yrnode.programs import specs
from yrnode.programs.base.preflight import programs
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import list_executables
from yrnode.programs.router.host_checks import check_script
from yrnode.programs.router.preflight_router import check_router_flags

NODES = """
cluster: c
nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}
bin: {python: [/bin/sh, -u], vllm_router: /bin/sh}
groups:
"""
SPLIT = f"""{NODES}
  p: {{ranks: {{n0: 1, n1: 1}}, port: 6600, model: m, PMORE}}
  d: {{ranks: {{n1: 2}}, devices: {{n1: [2, 3]}}, port: 6700, model: m, DMORE}}
router: {{node: n0, prefill: p, decode: d, port: 8000, """
ONE = f"{NODES}  g: {{ranks: {{n0: 1, n1: 1}}, model: m}}\nrouter: {{node: n0, "
NO_RETRIES = "--disable-retries --disable-circuit-breaker"


def router(host_of: HostOf, text: str) -> ComponentSpec:
    return by_name(host_of(text.replace(", PMORE", "").replace(", DMORE", "") + "}\n"))["router"]


def test_the_sample_proxy_starts_with_all_backends(create_host: HostOf) -> None:
    spec = router(create_host, SPLIT + "script: /opt/proxy.py, args: {workers: 2, waiting-retry-interval: false}")
    words = " ".join(spec.argv)
    assert words == (
        "/bin/sh -u /opt/proxy.py --host 127.0.0.1 --port 8000 --prefiller-hosts 10.0.0.1 10.0.0.2 "
        "--prefiller-ports 6600 6600 --decoder-hosts 10.0.0.2 10.0.0.2 --decoder-ports 6700 6701 --workers 2 "
        "--max-retries 1"
    )
    assert [c.params["url"] for c in spec.gates] == ["http://127.0.0.1:8000/healthcheck"]
    assert "OPENAI_API_KEY" not in spec.env
    again = router(create_host, SPLIT + "script: /opt/proxy.py")
    assert " ".join(again.argv).endswith("--waiting-retry-interval 1 --max-retries 1")


def test_the_sample_proxy_has_time_to_import_vllm(create_host):
    assert router(create_host, SPLIT + "script: /opt/proxy.py").start_timeout_s == 300
    assert router(create_host, SPLIT + "kind: vllm-router").start_timeout_s == 60


def test_the_sample_proxy_gets_the_key_of_its_backends(create_host: HostOf) -> None:
    keyed = SPLIT.replace("PMORE", "args: {api-key: sk}").replace("DMORE", "env: {VLLM_API_KEY: sk}")
    assert router(create_host, keyed + "script: /p.py").env["OPENAI_API_KEY"] == "sk"
    other = SPLIT.replace("PMORE", "args: {api-key: sk}").replace("DMORE", "env: {VLLM_API_KEY: no}")
    with pytest.raises(UsageError, match=r"only one API key; set the same key for both groups$"):
        router(create_host, other + "script: /p.py")


@pytest.mark.parametrize(("name", "env"), [("MYKEY", '{VLLM_API_KEY: "${MYKEY}"}'), ("VLLM_API_KEY", "{}")])
def test_the_router_gets_a_key_from_a_script(create_host, tmp_path, name, env):
    (script := tmp_path / "key.sh").write_text(f"export {name}=sk\n")
    script.chmod(0o600)
    text = f"env_from: [{script}]\nenv: {env}{SPLIT}kind: vllm-router"
    spec = router(create_host, text)
    params = {check.name: check.params for check in spec.checks}
    assert params["health"]["headers"] == {"Authorization": "Bearer sk"}
    assert (params["completion"]["key"], spec.env["OPENAI_API_KEY"]) == ("sk", "sk")


def test_a_key_in_the_file_takes_precedence_over_that_of_a_script(create_host, tmp_path):
    (script := tmp_path / "key.sh").write_text("export VLLM_API_KEY=other\n")
    script.chmod(0o600)
    keyed = SPLIT.replace("PMORE", "args: {api-key: sk}")
    assert router(create_host, f"env_from: [{script}]{keyed}script: /p.py").env["OPENAI_API_KEY"] == "sk"


def test_vllm_router_gets_the_key_of_the_prefill_servers(create_host: HostOf) -> None:
    keyed = SPLIT.replace("PMORE", "args: {api-key: sk}").replace("DMORE", "env: {VLLM_API_KEY: no}")
    assert router(create_host, keyed + "kind: vllm-router").env["OPENAI_API_KEY"] == "sk"
    assert "OPENAI_API_KEY" not in router(create_host, keyed + "kind: command, argv: /bin/sh").env


@pytest.mark.parametrize("more", ["args: {ssl-certfile: /c}", "args: {root-path: /x}"])
def test_backends_that_the_sample_proxy_does_not_support_are_rejected(create_host: HostOf, more: str) -> None:
    with pytest.raises(UsageError, match=r"plain http without a path; use vllm-router$"):
        router(create_host, SPLIT.replace("DMORE", more) + "script: /p.py")


def test_vllm_router_starts_without_backends(create_host: HostOf) -> None:
    spec = router(create_host, SPLIT + "kind: vllm-router, args: {policy: round_robin, prometheus-port: 29100}")
    words = " ".join(spec.argv)
    assert words == (
        f"/bin/sh --host 127.0.0.1 --port 8000 --enable-igw --policy round_robin --prometheus-port 29100 {NO_RETRIES}"
    )
    assert [c.params["url"] for c in spec.gates] == ["http://127.0.0.1:8000/health"]
    metrics = RequiredPort("127.0.0.1", 29100, "router.args.prometheus-port")
    assert spec.required_ports == (RequiredPort("127.0.0.1", 8000, "router.relay.router_port"), metrics)
    # Otherwise the process title overwrites the mark in the environment.
    assert spec.env["SPT_NOENV"] == "1"


def test_vllm_router_of_one_group(create_host: HostOf) -> None:
    spec = router(create_host, ONE + "kind: vllm-router, args: {host: 0.0.0.0}")
    assert " ".join(spec.argv) == f"/bin/sh --host 127.0.0.1 --port 8001 {NO_RETRIES}"
    assert (spec.url, spec.required_ports[1].port) == ("http://127.0.0.1:8001", 29000)


def test_another_node_has_no_router(create_host: HostOf) -> None:
    text = ONE + "kind: vllm-router}\n"
    assert "router" not in {s.name for s in specs.build_specs(create_host(text, "n1"))}


def test_a_missing_router_is_reported_before_the_start(create_host: HostOf) -> None:
    lacking = NODES.replace("/bin/sh}", "/none/vllm-router}").replace("[/bin/sh, -u]", "/none/python")
    text = lacking + ONE.partition("groups:\n")[2]
    found = programs.check_programs(list_executables(create_host(text + "kind: vllm-router}\n")))
    assert any("bin.vllm_router" in f.message and "/none/vllm-router" in f.message for f in found)
    split = lacking + SPLIT.partition("groups:\n")[2].replace(", PMORE", "").replace(", DMORE", "")
    host = create_host(split + "script: /none/proxy.py}\n")
    found = programs.check_programs(list_executables(host)) + check_script(PreflightContext(host, ()))
    assert any("bin.python" in f.message and "/none/python" in f.message for f in found)
    assert any("router.script" in f.message and "/none/proxy.py" in f.message for f in found)


def write_program(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        ("vllm: DIR/vllm", "DIR/python3.11"),
        ("vllm: [taskset, -c, '0', DIR/vllm]", "DIR/python3.11"),
        ("vllm: [DIR/python3.11, -u, -m, vllm.entrypoints.cli.main]", "DIR/python3.11"),
        ("vllm: [env, PATH=DIR, vllm]", "DIR/python3.11"),
        ("vllm: DIR/vllm, python: /bin/sh", "/bin/sh"),
        ("vllm: DIR/vllm, python: python3", "OWN"),
        ("vllm: DIR/missing", "OWN"),
        ("vllm: DIR/wrapper", "OWN"),
        ("vllm: /bin/true", "OWN"),
        ("vllm: [docker, exec, c, DIR/vllm]", "OWN"),
    ],
)
def test_the_python_of_the_sample_proxy(
    create_host: HostOf, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, programs: str, expected: str
) -> None:
    monkeypatch.setattr(site, "getsitepackages", list)
    write_program(tmp_path / "vllm", f"#!{write_program(tmp_path / 'python3.11')}\n")
    write_program(tmp_path / "wrapper", '#!/bin/bash\nexec vllm "$@"\n')
    text = SPLIT.replace("python: [/bin/sh, -u]", programs.replace("DIR", str(tmp_path)))
    own = str(Path(sys.executable).with_name("python3"))
    python = expected.replace("DIR", str(tmp_path)).replace("OWN", own)
    assert router(create_host, text + "script: /p.py").argv[:2] == (python, "/p.py")


def test_the_sample_proxy_keeps_a_python_that_has_its_packages(
    create_host: HostOf, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_program(tmp_path / "vllm", f"#!{write_program(tmp_path / 'python3.11')}\n")
    for package in ("fastapi", "httpx"):
        write_program(tmp_path / "site" / package / "__init__.py")
    script = write_program(tmp_path / "proxy.py", "import json\nimport httpx\nfrom fastapi import FastAPI\n")
    text = SPLIT.replace("python: [/bin/sh, -u]", f"vllm: {tmp_path}/vllm") + f"script: {script}"
    own = str(Path(sys.executable).with_name("python3"))
    assert router(create_host, f"{text}, env: {{PYTHONPATH: {tmp_path}/site}}").argv[0] == own
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(tmp_path / "site")])
    assert router(create_host, text).argv[0] == own
    write_program(tmp_path / "beside.py", "import regex\n")
    for source in ("from vllm_ascend.patch import helper", "import regex as re", "import beside", "import runpy"):
        script.write_text(source)
        assert router(create_host, text).argv[0] == f"{tmp_path}/python3.11"


@pytest.mark.parametrize(
    ("of_ranks", "own", "for_health", "for_completions"),
    [("", "", "", ""), ("r", "", "r", "r"), ("", "o", "o", "o"), ("r", "o", "o", "r"), ("", '"o\\n"', "", "")],
)
def test_the_key_for_vllm_router(create_host, of_ranks, own, for_health, for_completions):
    text = ONE.replace("model: m", f"model: m, args: {{api-key: {of_ranks}}}") if of_ranks else ONE
    spec = router(create_host, text + "kind: vllm-router" + (f", env: {{OPENAI_API_KEY: {own}}}" if own else ""))
    params = {check.name: check.params for check in spec.checks}
    assert params["health"]["headers"] == ({"Authorization": f"Bearer {for_health}"} if for_health else {})
    assert params["completion"]["key"] == for_completions


HELP = f"--host --port --policy --intra-node-data-parallel-size {NO_RETRIES}"
TWO_ENGINES = "args: {intra-node-data-parallel-size: 2}"


@pytest.mark.parametrize(
    ("usage", "mode", "settings", "severity", "text"),
    [
        (HELP, "external", "args: {pol: random}", "good", "has all"),
        (HELP, "external", "args: {api-key-validation-urls: x}", "warning", "not list --api-key-validation-urls"),
        (HELP, "external", "env: {API_KEY_VALIDATION_URLS: x}", "warning", "accepts requests without a key"),
        (f"{HELP} --api-key-validation-urls", "external", "env: {API_KEY_VALIDATION_URLS: x}", "good", "has all"),
        ("no help", "external", "args: {}", "not here", "not tested, because"),
        (HELP, "headless", TWO_ENGINES, "good", "has all"),
        (HELP, "hybrid", TWO_ENGINES, "warning", "is 2, but a server of g reaches 1"),
    ],
)
def test_the_installed_router_is_asked_for_its_flags(create_host, tmp_path, usage, mode, settings, severity, text):
    program = write_program(tmp_path / "router", f"#!/bin/sh\necho {usage}\n")
    file = ONE.replace("vllm_router: /bin/sh", f"vllm_router: {program}").replace("m}", f"m, mode: {mode}}}")
    host = create_host(f"{file}kind: vllm-router, {settings}}}\n")
    [found] = check_router_flags(PreflightContext(host, specs.build_specs(host)))
    assert (found.severity.value, text in found.message) == (severity, True), found


@pytest.mark.parametrize(
    ("version", "model", "text"),
    [
        ("vllm-router 0.1.17", "other", "has all"),
        ("vllm-router 0.2.0", "other", "so it is left out"),
        ("vllm-router 0.2.0", "m", "has all"),
        ("", "other", "version is not known"),
    ],
)
def test_engines_with_several_models_depend_on_the_version(create_host, tmp_path, version, model, text):
    script = f'#!/bin/sh\nif [ "$1" = --version ]; then echo {version}; else echo {HELP} --enable-igw; fi\n'
    groups = {
        name: {"model": served, "mode": "headless", "ranks": {"n0": 2}, "devices": {"n0": [at, at + 2]}}
        | {"port": 7000 + 100 * at, "rpc_port": 7050 + 100 * at}
        for at, (name, served) in enumerate({"a": "m", "b": model}.items())
    }
    router = {"node": "n0", "kind": "vllm-router", "groups": ["a", "b"], "args": {"intra-node-data-parallel-size": 2}}
    programs = {"vllm_router": str(write_program(tmp_path / "router", script))}
    file = ClusterFile.parse(f"{ONE}}}").changed({"groups": groups, "router": router, "bin": programs})
    host = create_host(str(file))
    [found] = check_router_flags(PreflightContext(host, specs.build_specs(host)))
    assert text in found.message


def test_the_flags_of_a_proxy_are_read_from_its_script(create_host):
    host = create_host(
        SPLIT.replace(", PMORE", "").replace(", DMORE", "") + f"script: {FAKE_PROXY}, args: {{x: 1}}}}"
    )
    [found] = check_router_flags(PreflightContext(host, specs.build_specs(host)))
    assert "does not list --x, and" in found.message
