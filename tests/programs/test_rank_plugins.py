"""Every rank gets yrnode's plug-ins, whatever its router and its `VLLM_PLUGINS`."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from tests.programs.conftest import CALLER, by_name
from tests.support.waiting import scale
from yrnode.cli.render import render_node
from yrnode.model.revision import RolloutState
from yrnode.programs.base.spec.environment import PASSED_NAMES_VARIABLE
from yrnode.programs.vllm.spec.plugins import (
    choose_plugin_variables,
    find_plugin_dirs,
    has_transfer_check,
    list_dropped_plugins,
    prepare_plugins,
)

BOTH = "yrnode_cache,yrnode_resumption"
RANK = "rank/serve/0"
RELAY = {"node": "n0", "kind": "relay", "groups": ["serve"]}
LIST_PLUGINS = "from importlib.metadata import *; print(*sorted(entry_points(group='vllm.general_plugins').names))"


def write_file(group=None, **keys):
    serve = {"model": "/m", "ranks": {"n0": 1}, "port": 7301, **(group or {})}
    nodes = {"n0": {"address": "192.0.2.21", "nic": "eth0"}}
    return json.dumps({"cluster": "c", "nodes": nodes, "groups": {"serve": serve}, **keys})


def list_plugins(spec, directory):
    env = prepare_plugins(replace(spec, working_dir=directory))
    return subprocess.check_output(
        [sys.executable, "-c", LIST_PLUGINS], env=env, text=True, timeout=scale(60)
    ).split()


def render(host):
    components = render_node(host.cluster, "n0", list(by_name(host).values()))["components"]
    return next(component for component in components if component["name"] == RANK)


@pytest.mark.parametrize("keys", [{}, {"router": RELAY}, {"router": RELAY, "env": {"VLLM_USE_RUST_FRONTEND": "1"}}])
def test_a_rank_finds_the_plugin_with_any_router_and_frontend(create_host, tmp_path, keys):
    assert list_plugins(by_name(create_host(write_file(**keys)))[RANK], tmp_path) == BOTH.split(",")


def test_only_a_service_that_is_part_of_a_group_gets_the_plugin(create_host, tmp_path):
    ray = {"argv": ["ray", "start", "--block"], "nodes": ["n0"]}
    specs = by_name(create_host(write_file(services={"ray": ray | {"part_of": "serve"}, "other": ray}))).values()
    services = {spec.group: spec for spec in specs if spec.kind == "service"}
    assert list_plugins(services["serve"], tmp_path) == ["yrnode_resumption"]
    assert not prepare_plugins(services[None])


@pytest.mark.parametrize("source", ["file", "script", "daemon"])
@pytest.mark.parametrize(
    ("value", "expected"),
    [("ascend", f"ascend,{BOTH}"), ("", BOTH), ("yrnode_cache,ascend", "yrnode_cache,ascend,yrnode_resumption")],
)
def test_a_list_of_plugins_is_extended(create_host, tmp_path, source, value, expected):
    (tmp_path / "env.sh").write_text(f"export VLLM_PLUGINS={value}\n")
    keys = {"file": {"env": {"VLLM_PLUGINS": value}}, "script": {"env_from": ["./env.sh"]}}.get(source, {})
    inherited = {"VLLM_PLUGINS": value, PASSED_NAMES_VARIABLE: "VLLM_PLUGINS"} if source == "daemon" else {}
    host = create_host(write_file(**keys), caller={**CALLER, **inherited})
    assert render(host)["env"]["VLLM_PLUGINS"] == expected


def test_render_shows_both_plugins_and_the_middleware(create_host):
    group = {"kv_connector": {"ascend_store": {}}, "env": {"PYTHONPATH": "/own"}}
    shown = render(create_host(write_file(group, router=RELAY)))
    assert shown["env"]["PYTHONPATH"] == f"{shown['directory']}/cache-plugin:/own:{shown['directory']}/python"
    assert shown["added_at_start"]["argv"][-2:] == ["--middleware", "yrnode_resumption.middleware.Resumption"]
    assert "VLLM_PLUGINS" not in shown["env"], "without it, vLLM loads all plug-ins"


@pytest.mark.parametrize(
    ("has_package", "plugins", "expected"),
    [(True, None, True), (True, f"ascend,{BOTH}", True), (True, "ascend", False), (False, None, False)],
)
def test_the_environment_of_a_running_rank_shows_its_check_of_transfers(create_host, has_package, plugins, expected):
    spec = by_name(create_host(write_file()))[RANK]
    env = (choose_plugin_variables(spec) if has_package else {}) | ({"VLLM_PLUGINS": plugins} if plugins else {})
    env["YRNODE_INSTANCE"] = "1"
    with subprocess.Popen(
        ["/bin/sh", "-c", "echo; read x"], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdout.readline()
        assert has_transfer_check(spec, process.pid) == expected


@pytest.mark.parametrize(
    ("of_wrapper", "of_engine", "dropped"),
    [
        ("", "", []),
        ("", "PYTHONPATH=/mine:$PYTHONPATH/", []),
        ("KEPT=$PYTHONPATH PYTHONPATH=", "PYTHONPATH=$KEPT", []),
        ("", "PYTHONPATH=/mine", ["yrnode_cache", "yrnode_resumption"]),
        ("", "env -i PATH=/bin", ["yrnode_cache", "yrnode_resumption"]),
        ("", "VLLM_PLUGINS=", ["yrnode_cache", "yrnode_resumption"]),
        ("", "VLLM_PLUGINS=ascend,yrnode_resumption", ["yrnode_cache"]),
    ],
)
def test_the_engine_shows_what_a_wrapper_has_dropped(create_host, tmp_path, of_wrapper, of_engine, dropped):
    spec = by_name(create_host(write_file({"kv_connector": {"ascend_store": {}}})))[RANK]
    (engine := tmp_path / "VLLM::Engine").symlink_to("/bin/sh")
    (wrapper := tmp_path / "wrapper").write_text(f"{of_engine} {engine} -c 'echo; read x'\nexit\n")
    env = choose_plugin_variables(spec) | {"PATH": "/usr/bin:/bin"}
    words = ["/bin/sh", "-c", f"{of_wrapper} exec /bin/sh {wrapper}"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, env=env, start_new_session=True, **pipes) as process:
        process.stdout.readline()
        assert list_dropped_plugins(find_plugin_dirs(spec), process.pid) == dropped


def test_only_settings_that_have_never_served_need_the_plugins_to_start():
    two = TwoRevisions({"groups.blue.args.max-num-seqs": 3})
    has_served = two.state.revisions.has_served
    assert has_served("blue", RolloutState(two.old, good=two.old))
    assert has_served("blue", RolloutState(two.new, good=two.old, has_served=True))
    assert has_served("green", RolloutState(two.new, good=two.old)), "the revision leaves this group as it is"
    assert not has_served("blue", RolloutState(two.new, good=two.old))
    assert not has_served("blue", RolloutState(two.old))
