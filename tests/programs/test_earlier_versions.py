"""Beside a node with yrnode 0.1.0, ranks start as there, and no setting is applied that it rejects."""

import json
import subprocess

import pytest

from tests.programs.conftest import CALLER, by_name
from tests.support.releases import FORMAT_2, build_release
from yrnode import __version__
from yrnode.config.newer_settings import find_newer_settings
from yrnode.model.versions import FIRST_VERSION
from yrnode.node.runner.start_times import compute_command_digest
from yrnode.programs.health_checks import list_check_versions

TEXT = """
cluster: c
nodes: {n0: {address: 10.0.0.1, nic: eth0}, n1: {address: 10.0.0.2, nic: eth0}}
bin: {vllm: /opt/vllm}
groups:
  p: {ranks: {n0: 2}, model: m, role: producer, peer: d, kv_connector: {mooncake: {}, ascend_store: {}}}
  d: {ranks: {n1: 1}, model: m, role: consumer, peer: p, kv_connector: {mooncake: {}}}
"""
RENDER = """
import json, sys
from yrnode.components import specs
from yrnode.config.load import load_cluster
host = specs.create_host(load_cluster(sys.argv[1]), "n0", json.loads(sys.argv[2]))
print(json.dumps({spec.name: (spec.argv, spec.env) for spec in specs.build_specs(host) if spec.group}))
"""


def render_as_first_version(file):
    argv = [build_release(FORMAT_2) / "python", "-I", "-c", RENDER, file, json.dumps(dict(CALLER))]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("more", ["", "env: {VLLM_HOST_IP: 10.9.9.9}"])
def test_a_rank_gets_the_command_of_the_lowest_version(create_host, tmp_path, more):
    ranks = [spec for spec in by_name(create_host(TEXT + more)).values() if spec.group]
    expected = json.loads(render_as_first_version(tmp_path / "cluster.yaml").stdout)
    for version in ("", FIRST_VERSION):
        selected = (spec.select_command(version) for spec in ranks)
        assert {spec.name: [list(spec.argv), dict(spec.env)] for spec in selected} == expected
    assert all(compute_command_digest(s) == compute_command_digest(s.select_command(FIRST_VERSION)) for s in ranks)
    assert all(spec.select_command(__version__) is spec for spec in ranks)
    assert all(list(spec.argv) != expected[spec.name][0] for spec in ranks)


@pytest.mark.parametrize(
    ("old", "new", "setting"),
    [
        ("groups:", "checks: {rank.canary: {mode: observe}}\ngroups:", None),
        ("groups:", "checks: {rank.canary: {mode: off}}\ngroups:", "checks.rank.canary.mode: off"),
        ("groups:", "checks: {worker.key: {mode: observe}}\ngroups:", "a deprecated key"),
        ("groups:", "checks: {rank.answers: {mode: act}}\ngroups:", "checks.rank.answers"),
        ("groups:", "services: {s: {argv: [sleep, 9], nodes: [n0]}}\ngroups:", "services"),
        ("groups:", "services: {}\ngroups:", "services"),
        ("groups:", "checks: {service.health: {period: 5s}}\ngroups:", "checks.service.health"),
        ("n1", "local", "the name local"),
        ("mooncake: {}}", "mooncake: {engine_id: a}}", None),
        ("mooncake: {}", "mooncake: {engine_id: a}", "groups.d.kv_connector.mooncake.engine_id"),
    ],
)
def test_a_setting_is_new_if_the_first_version_rejects_it(create_host, tmp_path, old, new, setting):
    text = TEXT.replace(old, new)
    cluster = create_host(text).cluster
    found = find_newer_settings(cluster, text, FIRST_VERSION, list_check_versions())
    assert (render_as_first_version(tmp_path / "cluster.yaml").returncode != 0) == bool(found) == bool(setting)
    assert setting is None or any(name.startswith(setting) for name in found)
    assert find_newer_settings(cluster, text, __version__, list_check_versions()) == {}


def test_the_first_version_has_all_checks_that_name_no_later_one(create_host, tmp_path):
    checks = {name: {"mode": "observe"} for name, added in list_check_versions().items() if added == FIRST_VERSION}
    create_host(f"{TEXT}checks: {json.dumps(checks)}")
    done = render_as_first_version(tmp_path / "cluster.yaml")
    assert done.returncode == 0, done.stderr
