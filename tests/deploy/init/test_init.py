"""What `yrnode init` writes, and what it and `yrnode files` refuse."""

import json
import re
import shlex
from dataclasses import replace
from ipaddress import IPv4Interface

import pytest

from tests.interface.described_json import list_violations
from tests.support.commands import call_yrnode
from tests.support.pages import ROOT
from tests.support.ssh_site import VENV
from yrnode.config.layout import list_node_devices
from yrnode.config.load import load_cluster
from yrnode.deploy.hosts.node_paths import list_node_paths
from yrnode.deploy.init.draft import advise_flags, name_nodes
from yrnode.deploy.init.example_file import fill_example
from yrnode.deploy.init.group_sets import form_group_sets
from yrnode.deploy.init.host_names import expand_hosts
from yrnode.deploy.init.recommendation import Choices, choose_addresses, name_model, write_recommendation
from yrnode.deploy.init.serve_line import read_serve_line
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.on_host.survey import Survey
from yrnode.explain.status.node_differences import find_odd_nodes
from yrnode.model.errors import UsageError
from yrnode.util.shipped import SHIPPED

GB = 1 << 30
HOST = Survey(
    [], 1024 * GB, 8, 64 * GB, {"vllm": "/opt/a b/vllm"}, [], {}, 16 * GB, has_experts=False, is_quantized=True
)
MODEL = "/models/a b: #'\"$(c)\\1"


def recommend(count, host=HOST, no_cache="", words="", **flags):
    nodes = {f"h{n}": {"address": f"10.0.0.{n + 1}"} for n in range(count)}
    choices = Choices("prod", MODEL, lines=[read_serve_line(shlex.split(words))], **flags)
    surveys = dict.fromkeys(nodes, host)
    group_sets = form_group_sets(surveys, choices.lines, (), choices.spares)
    return parse_for_host(write_recommendation(nodes, surveys, choices, group_sets, no_cache))


@pytest.mark.parametrize(
    ("gb", "has_experts", "flags", "tensor", "ranks", "replicas", "spares"),
    [
        (16, False, {}, 1, [8], 5, 0),
        (140, False, {"spares": ["h0"]}, 4, [2], 4, 1),
        (380, True, {}, 8, [1], 5, 0),
        (700, True, {}, 8, [1, 1], 2, 1),
        (700, False, {}, 16, [1, 1], 2, 1),
        (700, True, {"words": "-tp 4"}, 4, [2, 2], 2, 1),
        (700, True, {"words": "-tp 4 -dp 8"}, 4, [2] * 4, 1, 1),
        (16, False, {"words": "-tp 2 -dp 1"}, 2, [1], 5, 0),
        (16, False, {"words": "-tp 4 -pp 2"}, 4, [1], 5, 0),
        (16, False, {"words": "-tp 2 -pcp 2 -dcp 2"}, 2, [2], 5, 0),
        (16, False, {"words": "-dcp 4"}, 4, [2], 5, 0),
        (140, False, {"words": "-pp 2"}, 2, [2], 5, 0),
        (700, True, {"words": "-pp 2"}, 8, [1, 1], 2, 1),
        (700, True, {"words": "-tp 8 -pp 4 --distributed-executor-backend ray"}, 8, [1] * 4, 1, 1),
        (392, True, {"words": "vllm serve /m -tp 8"}, 8, [1], 5, 0),
        (16, True, {"words": "-tp 2 -dp 4 -dpl 2 -dpr 2 --headless -dpa 10.9.9.9"}, 2, [2, 2], 2, 1),
        (16, False, {"words": "-tp 4 -pp 2 --nnodes 2 --node-rank 1 --master-addr a"}, 4, [1, 1], 2, 1),
    ],
)
def test_the_replicas_of_five_hosts(gb, has_experts, flags, tensor, ranks, replicas, spares):
    cluster = recommend(5, replace(HOST, weights_bytes=gb * GB, has_experts=has_experts), **flags)
    groups = [(g.model, g.tensor_parallel, list(g.ranks.values())) for g in cluster.groups.values()]
    assert groups == [(MODEL, tensor, ranks)] * replicas
    assert max(max(list_node_devices(g, node)) for g in cluster.groups.values() for node in g.ranks) < HOST.npus
    assert len(cluster.spares.nodes) == spares
    assert len(cluster.etcd.nodes) == len(cluster.router.nodes) == 3
    assert cluster.router.kind == "relay"


@pytest.mark.parametrize("count", [1, 2, 64])
def test_certificates_and_cache(count):
    cluster = recommend(count, no_cache="a reason: with # and 原因")
    assert (bool(cluster.etcd.tls), cluster.datasystem.enabled, len(cluster.groups)) == (count > 1, False, count)


GUIDE = """HCCL_BUFFSIZE=200 HCCL_IF_IP=10.9.9.9 ASCEND_RT_VISIBLE_DEVICES=4,5,6,7 nohup vllm serve /m \
--host 0.0.0.0 --port 6600 -tp 2 --data-parallel-address 10.9.9.9 --data-parallel-rpc-port 13389 --seed 1 --seed 2 \
--ssl-certfile /tls/a.crt --ssl-keyfile /tls/a.key --speculative-config '{"model": "/models/draft"}'"""


@pytest.mark.parametrize("words", [GUIDE, shlex.quote(GUIDE), GUIDE.replace(" --", " \\ --")])
def test_the_command_of_a_guide(words):
    cluster = recommend(2, replace(HOST, has_auto_length=True), words=words, deploy={"image": "serving:1"})
    group = cluster.groups["replica2"]
    assert (cluster.router.port, str(cluster.router.tls.key), cluster.deploy.image) == (
        6600,
        "/tls/a.key",
        "serving:1",
    )
    assert (group.rpc_port, group.devices, group.env) == (13389, {"h1": (4, 5, 6, 7)}, {"HCCL_BUFFSIZE": "200"})
    assert group.args == {
        "served-model-name": name_model(MODEL),
        "max-model-len": "auto",
        "quantization": "ascend",
        "seed": "2",
        "speculative-config": '{"model": "/models/draft"}',
    }
    assert list_node_paths(cluster, "h1").optional == (MODEL, "/models/draft", "/tls/a.crt", "/tls/a.key")


@pytest.mark.parametrize(
    ("words", "model"),
    [
        ("/opt/bin/vllm serve --port 1 /m", "/m"),
        ("vllm serve --trust-remote-code /m", "/m"),
        ("python3 -m vllm.entrypoints.openai.api_server --model /m", "/m"),
        ("--lora-modules a=/a b=/b", ""),
    ],
)
def test_the_model_of_a_command(words, model):
    assert read_serve_line(words.split()).model == model


@pytest.mark.parametrize(
    ("has_auto", "words", "length"),
    [(False, "", None), (True, "--max_model_len=8k", "8k"), (True, "--config /v.yml", None)],
)
def test_where_the_length_is_not_auto(has_auto, words, length):
    cluster = recommend(1, replace(HOST, has_auto_length=has_auto), words=words)
    assert cluster.groups["replica1"].args.get("max-model-len") == length


def test_a_request_fails_with_its_load_from_the_cache():
    assert recommend(2).groups["replica2"].kv_connector.extra == {"kv_load_failure_policy": "fail"}


def test_a_pasted_connector_replaces_the_store():
    connector = {"kv_connector": "UCMConnector", "kv_role": "kv_both"}
    group = recommend(1, words=f"--kv-transfer-config '{json.dumps(connector)}'").groups["replica1"]
    assert (group.args["kv-transfer-config"], group.kv_connector.ascend_store) == (connector, None)


def test_the_file_of_vllm_is_read_or_named(tmp_path):
    file = tmp_path / "vllm.yaml"
    assert "overridden" in read_serve_line(["--config", str(file)]).notes[0]
    file.write_text("tensor-parallel-size: 4")
    line = read_serve_line(["--config", str(file)])
    assert (line.tensor_parallel, line.notes) == (4, [])


def test_only_missing_flags_are_named():
    notes = " ".join(advise_flags(recommend(1, words="--tool-call-parser glm47").groups["replica1"].args))
    assert re.findall(r"--([\w-]+)", notes) == ["enable-auto-tool-choice", "reasoning-parser", "trust-remote-code"]


def test_a_snapshot_has_the_name_of_its_repository():
    assert name_model(f"/hub/models--Qwen--Qwen3-8B/snapshots/{'a' * 40}") == "Qwen3-8B"


def test_a_model_that_does_not_fit():
    with pytest.raises(UsageError, match="a replica needs 2 hosts with 8 NPUs"):
        recommend(1, replace(HOST, weights_bytes=700 * GB))


@pytest.mark.parametrize("file", sorted((ROOT / "config").glob("[gp]*.yaml")), ids=lambda file: file.stem)
def test_an_example_gets_the_hosts(file):
    nodes = {
        name: {"address": f"10.9.0.{n + 1}", "ssh": f"a@h{n}"} for n, name in enumerate(load_cluster(file).nodes)
    }
    text = fill_example(file.read_text(), nodes, HOST, Choices("prod", MODEL, deploy={"image": "serving:1"}))
    cluster = parse_for_host(text)
    assert cluster.deploy.image == "serving:1"
    assert [node.model_dump(exclude_defaults=True) for node in cluster.nodes.values()] == list(nodes.values())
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
    with pytest.raises(UsageError, match="not in a subnet"):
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
        "-- -pp 0",
        "-- --port 70000",
        "-- --port",
        "--image=",
        "-- --yes",
        "-- A=1 --seed 1",
        "-- --config out.yaml",
        "-- --chat-template examples/a.jinja",
        "-- 'vllm serve /m --served-model-name a & b'",
        "-- 'vllm serve /m --served-model-name \"$N\"'",
        "-- --image serving",
        "-- --data-par 2",
        "-- --additional-config {a:1}",
        "-- docker run serving vllm serve /m",
        "-- vllm serve /m /n",
        "-- --kv-transfer-config.kv_role kv_consumer",
        "-- --ssl-ca-certs /ca",
    ],
)
def test_bad_input(tmp_path, words):
    done = call_yrnode("init", "--model=/m", "--config", tmp_path / "c.yaml", *shlex.split(words))
    assert (done.returncode, done.stderr.count("\n"), list(tmp_path.iterdir())) == (2, 1, [])
    assert "secret" not in done.stderr


@pytest.mark.long
def test_this_machine(site):
    host = site.add_host()
    output = host.run(
        str(VENV / "bin/yrnode"), "init", "--model=/models/demo", "-ojson", "--", "-tp", "2", "--max_model_len=4096"
    )
    assert not list_violations("init", [json.loads(output)])
    cluster = parse_for_host(host.run("cat", "cluster.yaml"))
    assert [(node.address, node.ssh) for node in cluster.nodes.values()] == [("10.77.0.1", None)]
    assert cluster.groups["replica1"].tensor_parallel == 2


def test_no_file_is_overwritten(tmp_path):
    assert not list_violations("files", [json.loads(call_yrnode("files", tmp_path, "-ojson").stdout)])
    (file := tmp_path / "prometheus/alerts.yaml").write_text("mine")
    assert call_yrnode("files", tmp_path).returncode == 2
    assert call_yrnode("init", "--model=/m", "--config", file).returncode == 2
    assert file.read_text() == "mine"


def test_the_wheel_has_the_shipped_files():
    assert dict(re.findall(r'(?m)^"(.+)" = "yrnode/(.+)"$', (ROOT / "pyproject.toml").read_text())) == SHIPPED
