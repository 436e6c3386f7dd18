"""What `yrnode init` writes, and what it and `yrnode files` refuse."""

import json
import re
from dataclasses import replace
from ipaddress import IPv4Interface

import pytest

from tests.interface.described_json import list_violations
from tests.support.commands import call_yrnode
from tests.support.pages import ROOT
from tests.support.ssh_site import PACKAGES, PROGRAMS, VENV
from yrnode.config.load import load_cluster
from yrnode.explain.status.node_differences import find_odd_nodes
from yrnode.extras.deploy.draft import name_nodes
from yrnode.extras.deploy.host_names import expand_hosts
from yrnode.extras.deploy.on_host.inspection import parse_for_host
from yrnode.extras.deploy.on_host.survey import Survey
from yrnode.extras.deploy.recommendation import (
    Choices,
    choose_addresses,
    choose_shape,
    fill_example,
    write_recommendation,
)
from yrnode.model.errors import UsageError
from yrnode.shipped import SHIPPED

GB = 1 << 30
HOST = Survey(
    [], 1024 * GB, 8, 64 * GB, {"vllm": "/opt/a b/vllm"}, [], {}, 16 * GB, has_experts=False, is_quantized=True
)
MODEL = "/models/a b: #'\"$(c)\\1"


def recommend(count, host=HOST, no_cache="", **flags):
    nodes = {f"h{n}": {"address": f"10.0.0.{n + 1}"} for n in range(count)}
    choices = Choices("prod", MODEL, **flags)
    shape = choose_shape([host] * (count - len(choices.spares)), choices)
    return parse_for_host(write_recommendation(nodes, dict.fromkeys(nodes, host), choices, shape, no_cache))


@pytest.mark.parametrize(
    ("gb", "has_experts", "flags", "tensor", "ranks", "replicas", "spares"),
    [
        (16, False, {}, 1, [8], 5, 0),
        (140, False, {"spares": ["h0"]}, 4, [2], 4, 1),
        (380, True, {}, 8, [1], 5, 0),
        (700, True, {}, 8, [1, 1], 2, 1),
        (700, False, {}, 16, [1, 1], 2, 1),
        (700, True, {"tensor_parallel": 4}, 4, [2, 2], 2, 1),
        (700, True, {"tensor_parallel": 4, "data_parallel": 8}, 4, [2] * 4, 1, 1),
        (16, False, {"tensor_parallel": 2, "data_parallel": 1}, 2, [1], 5, 0),
    ],
)
def test_the_replicas_of_five_hosts(gb, has_experts, flags, tensor, ranks, replicas, spares):
    cluster = recommend(5, replace(HOST, weights_bytes=gb * GB, has_experts=has_experts), **flags)
    groups = [(g.model, g.tensor_parallel, list(g.ranks.values())) for g in cluster.groups.values()]
    assert groups == [(MODEL, tensor, ranks)] * replicas
    assert len(cluster.spares.nodes) == spares
    assert len(cluster.etcd.nodes) == len(cluster.router.nodes) == 3
    assert cluster.router.kind == "relay"


@pytest.mark.parametrize("count", [1, 2, 64])
def test_certificates_and_cache(count):
    cluster = recommend(count, no_cache="a reason: with # and 原因")
    assert (bool(cluster.etcd.tls), cluster.datasystem.enabled, len(cluster.groups)) == (count > 1, False, count)


def test_a_model_that_does_not_fit():
    with pytest.raises(UsageError, match="a replica needs 2 hosts with 8 NPUs"):
        recommend(1, replace(HOST, weights_bytes=700 * GB))


@pytest.mark.parametrize("file", sorted((ROOT / "config").glob("[gp]*.yaml")), ids=lambda file: file.stem)
def test_an_example_gets_the_hosts(file):
    nodes = [{"address": f"10.9.0.{n + 1}", "ssh": f"a@h{n}"} for n in range(len(load_cluster(file).nodes))]
    text = fill_example(file.read_text(), nodes, HOST, Choices("prod", MODEL))
    cluster = parse_for_host(text)
    assert [node.model_dump(exclude_defaults=True) for node in cluster.nodes.values()] == nodes
    assert {group.model for group in cluster.groups.values()} == {MODEL}
    assert "10.0.0." not in text


def test_the_addresses_share_a_subnet():
    surveys = {
        n: replace(HOST, interfaces=list(map(IPv4Interface, ("172.17.0.1/16", f"10.1.0.{n}/24", f"10.2.0.{n}/24"))))
        for n in "12"
    }
    first, second = ({n: f"10.{net}.0.{n}" for n in surveys} for net in (1, 2))
    assert choose_addresses(surveys, dict.fromkeys(surveys, ""), "") == first
    assert choose_addresses(surveys, second, "") == second
    assert choose_addresses(surveys, second, "10.1.0.100") == first
    with pytest.raises(UsageError, match="in no subnet"):
        choose_addresses(surveys, second, "10.3.0.100")


def test_hosts_and_their_names():
    hosts = expand_hosts("a.example, me@npu[09-10,12]")
    assert hosts == ["a.example", "me@npu09", "me@npu10", "me@npu12"]
    assert name_nodes(hosts) == ["a", "npu09", "npu10", "npu12"]
    assert name_nodes(expand_hosts("10.0.0.[7-8]")) == name_nodes(["worker", "b"]) == ["n1", "n2"]


def test_the_host_that_differs_is_named():
    facts = {"a": {"CANN": "8"}, "b": {"CANN": "9"}, "c": {"CANN": "9"}, "spare": {}}
    assert list(find_odd_nodes(facts)) == [("a", "CANN is 8, but 9 on b, c")]


@pytest.mark.parametrize(
    "words",
    [
        "--hosts=-V",
        "--hosts=",
        "--hosts=a[2-1]",
        "--hosts=a[1-999][1-999]",
        "--address=x",
        "--example=x",
        "--example=production-replicas",
        "--notify=feishu=https://secret",
        "--image=-v",
        "--program=etcd=/nowhere",
        "--name=a/b",
        "-- word",
        "-- -tp x",
    ],
)
def test_bad_input(tmp_path, words):
    done = call_yrnode("init", "--model=/m", "--config", tmp_path / "c.yaml", *words.split())
    assert (done.returncode, done.stderr.count("\n"), list(tmp_path.iterdir())) == (2, 1, [])
    assert "secret" not in done.stderr


@pytest.mark.long
@pytest.mark.timeout(600)
def test_this_machine(site):
    host = site.add_host()
    output = host.run(
        str(VENV / "bin/yrnode"), "init", "--model=/models/demo", "-ojson", "--", "-tp", "2", "--max_model_len=4096"
    )
    assert not list_violations("init", [json.loads(output)])
    cluster = parse_for_host(host.run("cat", "cluster.yaml"))
    assert [(node.address, node.ssh) for node in cluster.nodes.values()] == [("10.77.0.1", None)]
    assert cluster.groups["replica1"].tensor_parallel == 2
    assert (
        site.complete(
            host.run(str(VENV / "bin/yrnode"), "deploy", "cluster.yaml", "--yes", PACKAGES, *PROGRAMS, timeout=300)
        )
        == 4
    )


def test_no_file_is_overwritten(tmp_path):
    assert not list_violations("files", [json.loads(call_yrnode("files", tmp_path, "-ojson").stdout)])
    (file := tmp_path / "prometheus/alerts.yaml").write_text("mine")
    assert call_yrnode("files", tmp_path).returncode == 2
    assert call_yrnode("init", "--model=/m", "--config", file).returncode == 2
    assert file.read_text() == "mine"


def test_the_wheel_has_the_shipped_files():
    assert dict(re.findall(r'(?m)^"(.+)" = "yrnode/(.+)"$', (ROOT / "pyproject.toml").read_text())) == SHIPPED
