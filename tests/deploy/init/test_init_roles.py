"""`yrnode init` with --prefill and with --example. Hosts with 8 NPUs are simulated, except in the last test."""

import io
import json
import os
import re
import shlex
import subprocess
from dataclasses import replace
from ipaddress import IPv4Interface
from types import SimpleNamespace

import pytest

from tests.deploy.init.test_init import HOST
from tests.support.commands import call_yrnode
from tests.support.pages import ROOT
from tests.support.ssh_site import ADDRESS, MODEL, WITH_ETCD
from yrnode.config.arguments import parse_flags
from yrnode.config.load import load_cluster
from yrnode.deploy.init import draft
from yrnode.deploy.on_host.inspection import Inspection, parse_for_host

EXAMPLE = "glm5-w8a8-a2-pd-8node"
SIZES = {"prefill": {"dp_size": 1, "tp_size": 8}, "decode": {"dp_size": 2, "tp_size": 4}}


def read_template(role):
    """The command of the guide, with $2 to $7 for the launcher."""
    script = (ROOT / f"tests/importer/scripts/pd/{role}/run_dp_template.sh").read_text()
    return re.search(r"(?s)(vllm serve .*') \\\s+2>&1", script)[1].replace("<IP_ADDRESS>", "0.0.0.0")


def expand(line, *arguments):
    argv = ["bash", "-c", f"printf '%s\\0' {line}", "bash", *arguments]
    return shlex.join(subprocess.check_output(argv, text=True, env={"PATH": os.defpath}).split("\0")[:-1])


def launch(role, data, tensor):
    return expand(read_template(role), "0", "6600", str(data), "0", "10.9.9.9", "10521", str(tensor))


def write_line(role, connector="MooncakeConnectorV1", **extra):
    port = 30000 if role == "producer" else 30100
    config = {"kv_connector": connector, "kv_role": f"kv_{role}", "kv_port": port}
    config["kv_connector_extra_config"] = SIZES | extra
    return f"vllm serve /m --kv-transfer-config '{json.dumps(config)}'"


P, D = write_line("producer"), write_line("consumer")
PAIR = "--hosts a,b --prefill a"
EIGHT = f"--hosts h[1-8] --model /m --example {EXAMPLE}"


@pytest.fixture
def call_init(tmp_path, monkeypatch):
    healthy = Inspection([], {}, {}, {}, [], "", None)

    def draft_on_hosts(_args, nodes, choices, example):
        connection = SimpleNamespace(address="")
        machines = [
            SimpleNamespace(name=name, target=target, connection=connection, number=number)
            for number, (target, name) in enumerate(nodes.items(), 1)
        ]
        return draft.draft_file(machines, choices, example)

    def survey(machine, _choices):
        interfaces = [IPv4Interface(f"10.9.0.{machine.number}/24")]
        return replace(HOST, interfaces=interfaces, has_experts=True, has_auto_length=True)

    monkeypatch.setattr("yrnode.cli.init._draft_on_hosts", draft_on_hosts)
    monkeypatch.setattr(draft, "_survey_machine", survey)
    monkeypatch.setattr(draft, "_inspect_hosts", lambda machines, _: {machine.name: healthy for machine in machines})
    return lambda words: call_yrnode("init", "--config", tmp_path / "c.yaml", *shlex.split(words))


@pytest.fixture
def init(call_init, tmp_path):
    def write_cluster(words):
        done = call_init(words)
        assert done.returncode == 0, done.stderr
        text = (tmp_path / "c.yaml").read_text()
        print(done.stdout, text)
        return parse_for_host(text)

    return write_cluster


@pytest.mark.parametrize("separator", [" ", " -- "])
@pytest.mark.parametrize("order", ["pd", "dp"])
@pytest.mark.parametrize("form", ["filled", "pasted", "quoted"])
def test_the_lines_of_the_guide_give_the_groups_of_the_example(init, form, order, separator):
    write = {
        "filled": lambda role: launch(role, *{"p": (4, 8), "d": (8, 4)}[role]),
        "pasted": lambda role: expand(read_template(role)),
        "quoted": lambda role: shlex.quote(read_template(role)),
    }[form]
    lines = separator.join(map(write, order))
    cluster = init(f"--hosts p[0-3],d[0-3] --prefill p[0-3] --address 10.9.0.100 -- {lines}")
    example = load_cluster(ROOT / f"config/{EXAMPLE}.yaml")
    keys = dict.fromkeys(("ranks", "tensor_parallel", "role", "mode", "model", "port"), True)
    keys["kv_connector"] = {"mooncake", "ascend_store"}
    for name, group in example.groups.items():
        assert cluster.groups[name].model_dump(include=keys) == group.model_dump(include=keys)
        assert parse_flags(cluster.groups[name].args) == parse_flags(group.args)
    assert cluster.router.model_dump() == example.router.model_dump() | {"address": "10.9.0.100"}
    assert cluster.datasystem.enabled
    assert cluster.groups["decode"].args["additional-config"]["recompute_scheduler_enable"] is True


@pytest.mark.parametrize(
    ("hosts", "data", "prefill", "decode", "spares"),
    [
        ("--hosts a,b --prefill b,b", (1, 2), ["b"], ["a"], ""),
        ("--hosts c,d --prefill a --prefill b", (2, 4), ["ab"], ["cd"], ""),
        ("--hosts a,b,c,d,e --prefill a,b,c --spare f", (1, 4), ["a", "b", "c"], ["de"], "f"),
        ("--hosts a,b,c,d,e,f,g,h --prefill a,b,c", (2, 4), ["ab"], ["de", "fg"], "ch"),
    ],
)
def test_each_role_gets_the_groups_that_fit(init, hosts, data, prefill, decode, spares):
    cluster = init(f"{hosts} -- {launch('p', data[0], 8)} -- {launch('d', data[1], 4)}")
    assert ["".join(cluster.groups[name].ranks) for name in cluster.router.prefill_groups] == prefill
    assert ["".join(cluster.groups[name].ranks) for name in cluster.router.decode_groups] == decode
    assert "".join(cluster.spares.nodes) == spares


def test_no_flag_and_no_cache_is_guessed(init):
    cluster = init(f"{PAIR} -- A=1 {P} --port 7100 -- B=2 {D} --port 7999 --ssl-certfile /a.pem")
    groups = [(group.args, group.env, group.port) for group in cluster.groups.values()]
    assert groups == [({}, {"A": "1"}, 7100), ({}, {"B": "2"}, 6600)]
    assert (cluster.datasystem.enabled, cluster.router.port, str(cluster.router.tls.cert)) == (False, 8000, "/a.pem")


def test_the_whole_templates_of_the_guide_on_stdin(init, monkeypatch):
    blocks = [(ROOT / f"tests/importer/scripts/pd/{role}/run_dp_template.sh").read_bytes() for role in "pd"]
    stdin = io.TextIOWrapper(io.BytesIO(b"\n--\n".join(blocks)))
    monkeypatch.setattr("yrnode.cli.init.sys", SimpleNamespace(stdin=stdin))
    cluster = init("--hosts p[0-3],d[0-3] --prefill p[0-3] -- -")
    assert [group.tensor_parallel for group in cluster.groups.values()] == [8, 4]
    for group in cluster.groups.values():
        assert ("HCCL_BUFFSIZE" in group.env, "HCCL_IF_IP" in group.env, bool(group.devices)) == (True, False, False)


def test_an_example_takes_a_block(init):
    for group in init(f"{EIGHT} -- 'unset A; export B=1; vllm serve /m'").groups.values():
        assert (group.unset[-1], group.env["B"]) == ("A", "1")


def test_hosts_with_the_names_of_their_roles(init):
    cluster = init(f"--hosts decode --prefill prefill[1-2] -- {P} {D}")
    assert list(cluster.nodes) == ["decode", "prefill1", "prefill2"]
    assert not cluster.groups.keys() & cluster.nodes.keys()


def test_both_roles_on_one_host(init):
    prefill = f"ASCEND_RT_VISIBLE_DEVICES=0,1 {P} -tp 2 --port 7100"
    cluster = init(f"--hosts a --prefill a -- {prefill} -- ASCEND_RT_VISIBLE_DEVICES=2,3 {D} -tp 1")
    assert [group.devices for group in cluster.groups.values()] == [{"a": (0, 1)}, {"a": (2, 3)}]


@pytest.mark.parametrize("keys", [{"connector": "NixlConnector"}, {"prefill": SIZES["prefill"] | {"pp_size": 1}}])
def test_a_connector_without_keys_in_the_file_stays_a_flag(init, keys):
    lines = [write_line(role, **keys) for role in ("producer", "consumer")]
    cluster = init(f"{PAIR} -- {' '.join(lines)}")
    for group, line in zip(cluster.groups.values(), lines, strict=True):
        assert group.args == {"kv-transfer-config": json.loads(shlex.split(line)[-1])}


@pytest.mark.parametrize("file", sorted(ROOT.glob("config/[gp]*.yaml")), ids=lambda file: file.stem)
def test_an_example_takes_further_options_and_flags(init, file, tmp_path):
    example = load_cluster(file)
    (tmp_path / "url").write_text("http://127.0.0.1/hook")
    has_address = "-pd-" in file.stem or "replicas" in file.stem
    options = f"--example {file.stem} --hosts h[1-{len(example.nodes)}] --spare s,t --notify feishu={tmp_path}/url"
    line = "HCCL_BUFFSIZE=7 vllm serve /m --port 9000 --api-key 'a, b}' 007 --max-num-seqs 5 --max_model_len 8k"
    if has_address:
        options += " --address 10.9.0.100"
        line += " --ssl-certfile /a.pem"
    cluster = init(f"{options} -- {line}")
    flags = {"api-key": ("a, b}", "007"), "max-num-seqs": "5", "max-model-len": "8k"}
    for name, group in example.groups.items():
        assert cluster.groups[name].args == group.args | flags
        assert cluster.groups[name].env == group.env | {"HCCL_BUFFSIZE": "7"}
    assert (cluster.router or cluster.groups["serve"]).port == 9000
    assert [cluster.nodes[name].ssh for name in cluster.spares.nodes] == ["s", "t"]
    assert cluster.etcd.tls
    assert list(cluster.notify.receivers) == ["feishu"]
    if has_address:
        assert (cluster.router.address, str(cluster.router.tls.cert)) == ("10.9.0.100", "/a.pem")


def test_a_flag_of_an_example_is_switched_off(init):
    for group in init(f"{EIGHT} -- --no-async-scheduling").groups.values():
        assert [flag for flag in parse_flags(group.args) if "async" in flag] == ["no-async-scheduling"]


def test_json_on_several_lines_keeps_its_keys_and_types(init):
    value = {"a: b": [1, 1e-06, None], "on": {"c": "1"}}
    for group in init(f"{EIGHT} -- --hf-overrides '{json.dumps(value, indent=2)}'").groups.values():
        assert parse_flags(group.args)["hf-overrides"] == value


BAD_INPUT = {
    "and got 0": PAIR,
    "and got 1": f"{PAIR} -- {P}",
    "and got 3": f"{PAIR} -- {P} {D} {D}",
    "both commands have": f"{PAIR} -- {D} {D}",
    "second line: it is neither prefill nor decode": f"{PAIR} -- {P} {write_line('both')}",
    "first line: it is neither prefill nor decode": f"{PAIR} -- vllm serve /m {D}",
    "not valid JSON": f"{PAIR} -- {P} {D[:-2]}'",
    "put -- between": f"{PAIR} -- {P} A=1 {D}",
    "a line with only -- separates": f"{PAIR} -- {shlex.quote(f'{P} & {D}')}",
    "several lines": f"--hosts a,b -- {P} {D}",
    "for prefill alone": f"--hosts a,b -- {P}",
    "needs --hosts": f"--prefill a -- {P} {D}",
    "has all hosts": f"{PAIR},b -- {P} {D}",
    "is missing from --hosts": f"{PAIR},c -- {P} {D}",
    "a spare has no role": f"{PAIR} --spare a -- {P} {D}",
    "each role has its own": f"{PAIR} --tensor-parallel 2 -- {P} {D}",
    "prefill needs 2 hosts": f"{PAIR} -- {P} -dp 2 {D}",
    "decode needs 4 hosts": f"{PAIR} -- {P} {D} -dp 8",
    "models /m and /n": f"{PAIR} -- {P} {D.replace('/m', '/n')}",
    "differ in --served-model-name": f"{PAIR} -- {P} {D} --served-model-name x",
    "different certificates": f"{PAIR} -- {P} --ssl-certfile /a {D} --ssl-certfile /b",
    "an option of init": f"{PAIR} -- {P} {D} --address 10.9.0.100",
    "--seed of decode has $8": f"{PAIR} -- {P} {shlex.quote(D + ' --seed $8')}",
    "needs a shell": f"{PAIR} -- {P} {shlex.quote(D + ' --tokenizer /t$8')}",
    "--tensor-parallel-size $7": f"{PAIR} -- {P} {write_line('consumer', decode=None)} -tp $7",
    "layerwise-proxy": f"{PAIR} -- {write_line('producer', 'MooncakeLayerwiseConnector')} {D}",
    "its own proxy": f"{PAIR} -- {P} {write_line('consumer', 'MooncakeConnectorV2', use_layerwise=True)}",
    "kind: command": f"{PAIR} -- {P} {write_line('consumer', 'P2pNcclConnector')}",
    "no connector from": f"{PAIR} -- {P} {write_line('consumer', 'AscendStoreConnector')}",
    "tp_size 4 for decode": f"{PAIR} -- {P} {write_line('consumer', 'MooncakeHybridConnector')} -tp 2",
    "its own roles": f"{EIGHT} --prefill h1",
    "example has its own parallel": f"{EIGHT} -- -tp 4",
    "would replace": f"{EIGHT} -- --additional-config.a 1",
    "remove --address": "--hosts a,b --model /m --example glm5-w4a8-a2-dual --address 10.9.0.100",
    "has no relay": "--hosts a,b --model /m --example glm5-w4a8-a2-dual -- --ssl-certfile /a",
}


@pytest.mark.parametrize("message", BAD_INPUT)
def test_bad_input(call_init, tmp_path, message):
    done = call_init(BAD_INPUT[message])
    assert (done.returncode, done.stderr.count("\n"), list(tmp_path.iterdir())) == (2, 1, [])
    assert message in done.stderr


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_file_serves(site):
    site.add_host()
    site.add_host()
    options = ("--hosts=npu[1-2]", "--prefill=npu1", f"--address={ADDRESS}", f"--model={MODEL}", WITH_ETCD)
    site.run("init", *options, *shlex.split(f"-- {D} -tp 1 -dp 1 -- {P} -tp 1"))
    assert site.complete(site.deploy()) == 4
