"""`check` asks the installed datasystem about its flags, and a failed start names the release."""

import json
import sys
from dataclasses import replace

import pytest

from tests.programs.preflight.contexts import create_context
from tests.programs.preflight.test_ascend_versions import tool
from tests.support.node import BIN, HAS_COORDINATOR
from yrnode.model.cause import Reason
from yrnode.process.exit import ProcessExit
from yrnode.programs.base.program import UnexpectedExit
from yrnode.programs.base.spec.installed_datasystem import read_installation
from yrnode.programs.datasystem import coordinator, etcd_preflight, host_checks, page_size, preflight_flags
from yrnode.programs.datasystem.worker_spec import explain_exit

PYTHON = "python{}.{}".format(*sys.version_info)
WORKER_FLAGS = (
    "worker_address unix_domain_socket_dir coordinator_address shared_memory_size_mb node_timeout_s "
    "node_dead_timeout_s health_check_path max_log_size max_log_file_num request_expire_time_s"
)
COORDINATOR_FLAGS = (
    "coordinator_address coordinator_raft_initial_peers coordinator_raft_data_dir node_timeout_s "
    "node_dead_timeout_s log_dir max_log_size max_log_file_num"
)
needs_real = pytest.mark.skipif(not HAS_COORDINATOR, reason="needs datasystem 0.10")


def install(prefix, version, worker=WORKER_FLAGS, coordinator=COORDINATOR_FLAGS, python=PYTHON):
    """Create a package whose programs list these flags. Return its dscli."""
    package = prefix / "lib" / python / "site-packages/yr/datasystem"
    package.mkdir(parents=True, exist_ok=True)
    (package / "VERSION").write_text(f"{version}\n")
    (package / "worker_config.json").write_text(json.dumps(dict.fromkeys(worker.split())))
    for name, flags in (("datasystem_worker", worker), ("datasystem_coordinator", coordinator)):
        if flags:
            tool(package, name, f'for flag in {flags}; do echo "  -$flag (text)"; done; exit 1')
    dscli = prefix / "bin/dscli"
    dscli.parent.mkdir(exist_ok=True)
    dscli.write_text(f"#!{sys.executable}\nprint('dscli {version}')\n")
    dscli.chmod(0o755)
    return dscli


def create(tmp_path, dscli, address="127.0.0.1", group=None, etcd=None, name="serve", **datasystem):
    file = {
        "cluster": "c",
        "nodes": {"n0": {"address": address}},
        "bin": {"dscli": str(dscli)},
        "datasystem": datasystem,
        "etcd": etcd or {},
        "groups": {name: {"model": "m", "ranks": {"n0": 1}, **(group or {})}},
    }
    return create_context(tmp_path, json.dumps(file))


def list_problems(context):
    found = preflight_flags.check_own_flags(context) + preflight_flags.check_flags(context)
    return [finding.line for finding in found if finding.severity != "good"]


@needs_real
@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({}, ""),
        ({"huge_pages": True, "remote_h2d": [0], "cluster_name": "x", "args": {"minloglevel": 1}}, ""),
        ({"args": {"system_access_key": "a", "system_secret_key": "b", "rpc_thread_num": ""}}, ""),
        ({"args": {"rpc_thread_num": 64}}, "does not have rpc_thread_num, so it would not start"),
        ({"args": {"liveness_check_path": "/tmp/x"}}, "does not have liveness_check_path"),
        ({"args": {"l2_cache_type": "tape"}}, "illegal value 'tape' specified for string flag 'l2_cache_type'"),
        ({"args": {"minloglevel": "low"}}, "illegal value 'low'"),
        ({"args": {"health_check_path": "/tmp/x"}}, "has health_check_path, which yrnode sets"),
        ({"args": {"coordinator_address": "127.0.0.1:1"}}, "has coordinator_address, which yrnode sets"),
        ({"args": {"ascend_device_ids": "0"}}, "has ascend_device_ids, which yrnode sets"),
    ],
)
def test_the_real_worker_decides(tmp_path, settings, problem):
    found = list_problems(create(tmp_path, BIN / "dscli", **settings))
    assert [problem in line for line in found] == ([True] if problem else [])


@pytest.mark.parametrize(
    ("programs", "problem"),
    [
        ({}, ""),
        ({"worker": WORKER_FLAGS.replace("health_check", "probe")}, "worker 0.11.0 does not have health_check_path"),
        ({"coordinator": COORDINATOR_FLAGS.replace("log_dir", "")}, "coordinator 0.11.0 does not have log_dir"),
        ({"coordinator": ""}, "coordinator 0.11.0 does not run"),
    ],
)
def test_a_later_release_is_asked_too(tmp_path, programs, problem):
    found = list_problems(create(tmp_path, install(tmp_path, "0.11.0", **programs)))
    assert [problem in line and "0.10.1 or 0.8.1" in line for line in found] == ([True] if problem else [])


@pytest.mark.parametrize(("version", "is_refused"), [("0.8.1", False), ("0.9.2", False), ("0.10.1", True)])
def test_a_wrapper_is_refused_only_if_it_hides_a_coordinator(tmp_path, version, is_refused):
    tool(tmp_path, "dscli", f"echo dscli {version}")
    found = list_problems(create(tmp_path, tmp_path / "dscli"))
    assert [version in line and "not to a wrapper" in line for line in found] == [True] * is_refused


def test_the_package_of_the_scripts_python_counts(tmp_path):
    install(tmp_path, "0.8.1", "etcd_address", python="python3.0")
    install(tmp_path, "0.8.0", "etcd_address", python="python3.99")
    dscli = str(install(tmp_path, "0.10.1"))
    for argv in ((dscli,), ("/usr/bin/env", "A=1", dscli)):
        assert (read_installation(argv).version, read_installation(argv).needs_coordinator) == ("0.10.1", True)


def test_the_rules_for_etcd_apply_only_to_a_worker_that_uses_it(tmp_path):
    etcd = {"external": ["https://127.0.0.1:2379"]}
    old, new = install(tmp_path / "old", "0.9.2", "etcd_address coordinator_address"), install(tmp_path, "0.10.1")
    context = create(tmp_path, old, etcd=etcd, args={"health_check_path": "/tmp/x"})
    assert [finding.blocks_start for finding in etcd_preflight.check_login(context)] == [True]
    assert preflight_flags.check_own_flags(context) == []
    assert etcd_preflight.check_login(create(tmp_path, new, etcd=etcd)) == []


def test_the_coordinators_port_and_name_matter_only_if_there_is_one(tmp_path):
    old, new = install(tmp_path / "old", "0.8.1", "etcd_address"), install(tmp_path, "0.10.1")
    for dscli, expected in ((old, 0), (new, 1)):
        context = create(tmp_path, dscli, "192.0.2.1", {"port": 31511})
        assert len(host_checks.check_coordinator_conflicts(context)) == expected
        named = create(tmp_path, dscli, name="coordinator")
        assert len(host_checks.check_coordinator_conflicts(named)) == expected


def test_the_worker_is_asked_about_the_page_size(tmp_path):
    dscli = install(tmp_path, "0.10.1")
    tool(read_installation((str(dscli),)).package, "datasystem_worker", f"echo '{page_size.ERROR}' >&2; exit 134")
    found = host_checks.check_dscli_version(create(tmp_path, dscli))
    assert [(finding.name, finding.severity) for finding in found][1:] == [(page_size.NAME, "blocker")]


@pytest.mark.parametrize(
    ("rendered", "line", "reason", "message"),
    [
        ("0.8.1", "Missing required: coordinator_address", Reason.WRONG_DATASYSTEM, "0.8.1 was replaced by 0.11.0"),
        ("0.11.0", "Missing required: registry_address", Reason.WRONG_DATASYSTEM, "0.11.0 rejects the flags"),
        ("0.11.0", "unknown command line flag 'health_check_path'", Reason.WRONG_DATASYSTEM, "0.11.0 rejects"),
        ("0.11.0", "unknown command line flag 'rpc_thread_num'", Reason.CONFIGURATION, "(datasystem 0.11.0)"),
    ],
)
def test_a_rejected_start_names_the_releases(tmp_path, rendered, line, reason, message):
    (worker,) = create(tmp_path, install(tmp_path, "0.11.0")).select_specs("worker")
    cause = explain_exit(UnexpectedExit(replace(worker, release=rendered), ProcessExit(code=1), False, [line]))
    assert cause.reason is reason
    assert message in cause.message


@pytest.mark.parametrize(
    ("was_ready", "line", "reason", "detail"),
    [
        (True, "TIME | I | coordinator_runtime.cpp:234 |   | 1:1 |  |  | started", Reason.EXITED, ""),
        (True, "TIME | E | coordinator_main.cpp:35 |   | 1:1 |  |  | no log", Reason.EXITED, "no log"),
        (
            False,
            "ERROR: unknown command line flag 'v'",
            Reason.WRONG_DATASYSTEM,
            "ERROR: unknown command line flag 'v'",
        ),
    ],
)
def test_the_exit_of_a_coordinator_is_explained_by_its_last_error(tmp_path, was_ready, line, reason, detail):
    (spec,) = create(tmp_path, install(tmp_path, "0.11.0")).select_specs("coordinator")
    cause = coordinator.explain_exit(UnexpectedExit(spec, ProcessExit(code=1), was_ready, [line]))
    assert (cause.reason, cause.detail) == (reason, detail)
