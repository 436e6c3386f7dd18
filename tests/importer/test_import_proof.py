"""The proof accepts a right cluster file, and reports each change of it. The files are written here, not imported."""

import json
from pathlib import Path

import pytest

from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.proof.comparison import prove_import
from yrnode.importer.shell.processes import list_started_processes

A = "192.0.2.1"
B = "192.0.2.2"
SECRET = "hush-1234-hush"
CONNECTOR = {"kv_connector": "UCMConnector", "kv_connector_extra_config": {"sizes": [1, 2], "token": SECRET}}
PRODUCER = json.dumps(CONNECTOR | {"kv_role": "kv_producer"})
CONSUMER = json.dumps(CONNECTOR | {"kv_role": "kv_consumer"})
WORKER = f"dscli start -w --etcd_address {A}:2379 --shared_memory_size_mb 512 --worker_address"
SCRIPTS = {
    f"{A}/etcd.sh": f"etcd --name one --advertise-client-urls http://{A}:2379 --snapshot-count 5",
    f"{A}/worker.sh": f"{WORKER} {A}:18481",
    f"{B}/worker.sh": f"{WORKER} {B}:18481",
    f"{A}/master.sh": f"PGPASSWORD={SECRET} LEVEL=1 pool_master --port 5000 --url db://x:{SECRET}@h",
    f"{A}/proxy.sh": f"python /x/proxy.py --host {A} --port 7000 --workers 2 "
    f"--prefiller-hosts {A} {A} --prefiller-ports 7101 7100 --decoder-hosts {B} --decoder-ports 8000",
    **{
        f"{A}/p{rank}.sh": f"""source /opt/env.sh
export LD_LIBRARY_PATH=/opt/lib:$LD_LIBRARY_PATH ASCEND_RT_VISIBLE_DEVICES={rank + 4} HF_TOKEN={SECRET}
unset LD_PRELOAD
vllm serve /m --port 710{rank} -dp 2 -dpn {rank} -dpa {A} -dpp 9000 --seed 1 --kv-transfer-config '{PRODUCER}'"""
        for rank in (0, 1)
    },
    f"{B}/d.sh": f"vllm serve /m -dp=2 -tp 2 --api-key {SECRET} --no-async_scheduling "
    f"--kv-transfer-config '{CONSUMER}'",
}
FILE = f"""
cluster: c
nodes: {{a: {{address: {A}}}, b: {{address: {B}}}}}
env_from: [/opt/env.sh]
etcd: {{nodes: [a], args: {{snapshot-count: 5}}}}
datasystem: {{shared_memory: 512MB}}
services:
  master:
    argv: [pool_master, --port, 5000, --url, "db://x:{SECRET}@h"]
    nodes: [a]
    env: {{PGPASSWORD: {SECRET}, LEVEL: 1}}
groups:
  prefill:
    ranks: {{a: 2}}
    devices: {{a: [4, 5]}}
    role: producer
    port: 7100
    rpc_port: 9000
    model: /m
    args: {{seed: 1, kv-transfer-config: {PRODUCER}}}
    env: {{LD_LIBRARY_PATH: "/opt/lib:${{LD_LIBRARY_PATH}}", HF_TOKEN: {SECRET}}}
    unset: [LD_PRELOAD]
  decode:
    ranks: {{b: 2}}
    mode: headless
    tensor_parallel: 2
    role: consumer
    port: 8000
    model: /m
    args: {{api-server-count: 2, no-async-scheduling: true, kv-transfer-config: {CONSUMER}}}
    env: {{VLLM_API_KEY: {SECRET}}}
router: {{node: a, port: 7000, script: /x/proxy.py, prefill: prefill, decode: decode, args: {{workers: 2}}}}
"""


@pytest.fixture(autouse=True)
def _work_in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def prove(scripts, file, notes=None):
    """Return the proof and its notes."""
    for name, text in scripts.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(f"{text}\n")
    started = list_started_processes([name for name in scripts if name.endswith(".sh")], ImportNotes())
    notes = notes or ImportNotes()
    return prove_import(file, started, notes), notes.unresolved


def prove_server(command, group, **other_files):
    file = f"cluster: c\nnodes: {{a: {{address: {A}}}}}\netcd: {{nodes: [a]}}\ndatasystem: false\n"
    file += f"groups: {{serve: {{model: /m, port: 8000, {'' if 'ranks' in group else 'ranks: {a: 1}, '}{group}}}}}"
    scripts = {f"{A}/s.sh": command} | {f"{A}/{name}.yaml": text for name, text in other_files.items()}
    return [note.text or note.reason for note in prove(scripts, file)[1]]


def test_the_right_file_has_only_intended_differences():
    proof, notes = prove(SCRIPTS, FILE)
    assert (notes, proof.compared, proof.unintended) == ([], 8, 0)
    assert {"vLLM: --api-key", "etcd: --name", "proxy.py: --waiting-retry-interval"} <= proof.intended.keys()
    assert SECRET not in str(proof)


@pytest.mark.parametrize(("secret", "is_equal"), [(SECRET, True), ("other-5678", False)])
def test_the_keys_of_the_workers_may_leave_their_command_line(secret, is_equal):
    flags = f"-w --system_access_key name-1234 --system_secret_key {SECRET}"
    scripts = {name: text.replace("dscli start -w", f"dscli start {flags}") for name, text in SCRIPTS.items()}
    file = FILE.replace("512MB", f"512MB, args: {{system_access_key: name-1234, system_secret_key: {secret}}}")
    assert (prove(scripts, file)[0].unintended == 0) == is_equal


@pytest.mark.parametrize(
    ("old", "new", "reported"),
    [
        ("seed: 1", "seed: 2", {"--seed"}),
        ("seed: 1, ", "", {"--seed"}),
        ("seed: 1", "seed: 1, enforce-eager: true", {"--enforce-eager"}),
        ("seed: 1", "seed: 1, shutdown-timeout: 99", {"--shutdown-timeout"}),
        ("seed: 1", "seed: 1, host: 127.0.0.1", {"--host"}),
        ("no-async-scheduling", "async-scheduling", {"--async-scheduling"}),
        ("api-server-count: 2, ", "", {"--api-server-count"}),
        ("tensor_parallel: 2", "tensor_parallel: 1", {"--tensor-parallel-size", "ASCEND_RT_VISIBLE_DEVICES"}),
        ("[4, 5]", "[5, 4]", {"ASCEND_RT_VISIBLE_DEVICES"}),
        ("port: 8000", "port: 6600", {"--port", "--decoder-hosts"}),
        ("rpc_port: 9000", "rpc_port: 9001", {"--data-parallel-rpc-port"}),
        ("model: /m", "model: /n", {"--model"}),
        ("[1, 2]", "[2, 1]", {"--kv-transfer-config.kv_connector_extra_config.sizes"}),
        ("[1, 2]", '["1", 2]', {"--kv-transfer-config.kv_connector_extra_config.sizes"}),
        (f'"{SECRET}"', '"other-5678"', {"--kv-transfer-config.kv_connector_extra_config.token"}),
        (f"HF_TOKEN: {SECRET}", "HF_TOKEN: other-5678", {"HF_TOKEN"}),
        (f"HF_TOKEN: {SECRET}", f"HF_TOKEN: {SECRET}, MORE: 1", {"MORE"}),
        (f"HF_TOKEN: {SECRET}", f"HF_TOKEN: {SECRET}, HCCL_IF_IP: {B}", {"HCCL_IF_IP"}),
        (f"VLLM_API_KEY: {SECRET}", "VLLM_API_KEY: other-5678", {"--api-key", "VLLM_API_KEY"}),
        (":${LD_LIBRARY_PATH}", "", {"LD_LIBRARY_PATH"}),
        ("    unset: [LD_PRELOAD]\n", "", {"LD_PRELOAD"}),
        ("/opt/env.sh", "/opt/other.sh", {"source /opt/env.sh", "source /opt/other.sh"}),
        ("cluster: c", "cluster: c\nbin: {vllm: /opt/bin/vllm}", {"the program"}),
        ("workers: 2", "workers: 3", {"--workers"}),
        ("node: a, port: 7000", "node: b, port: 7000", {"the node"}),
        ("--port, 5000", "--port, 5001", {"--port"}),
        (f"x:{SECRET}@h", "x:other-5678@h", {"--url"}),
        (f"PGPASSWORD: {SECRET}", "PGPASSWORD: other-5678", {"PGPASSWORD"}),
        (", LEVEL: 1", "", {"LEVEL"}),
        ("    nodes: [a]", "    nodes: [b]", {"the node"}),
        ("    nodes: [a]", "    nodes: [a, b]", {f"service/master on {B}"}),
        ("snapshot-count: 5", "snapshot-count: 6", {"--snapshot-count"}),
        ("etcd: {", "etcd: {client_port: 2479, ", {"--advertise-client-urls"}),
        ("etcd: {nodes: [a]", "etcd: {nodes: [b]", {"the node"}),
        ("512MB", "256MB", {"--shared_memory_size_mb"}),
        ("512MB", "512MB, port: 18482", {"--worker_address"}),
        ("512MB", "512MB, huge_pages: true", {"--enable_huge_tlb"}),
    ],
)
def test_a_change_of_the_file_is_reported(old, new, reported):
    assert old in FILE
    proof, notes = prove(SCRIPTS, FILE.replace(old, new))
    assert {note.text for note in notes} == reported
    assert proof.unintended
    assert not any(secret in str(note) for note in notes for secret in (SECRET, "other-5678"))


@pytest.mark.parametrize(
    ("old", "new", "missing"),
    [
        (FILE[FILE.index("router:") :], "", [f"{A}/proxy.sh"]),
        (FILE[FILE.index("services:") : FILE.index("groups:")], "", [f"{A}/master.sh"]),
        ("{shared_memory: 512MB}", "false", [f"{A}/worker.sh", f"{B}/worker.sh"]),
        ("{a: 2}\n    devices: {a: [4, 5]}", "{a: 1}\n    devices: {a: [4]}", [f"{A}/p1.sh"]),
    ],
)
def test_a_missing_process_is_reported(old, new, missing):
    notes = prove(SCRIPTS, FILE.replace(old, new))[1]
    assert [note.file for note in notes if "does not start this process" in note.reason] == missing
    assert not any(SECRET in str(note) for note in notes)


def test_a_note_names_the_line_and_both_values():
    first, second = prove(SCRIPTS, FILE.replace("[4, 5]", "[4, 6]").replace("workers: 2", "workers: 3"))[1]
    assert str(first).startswith(f"{A}/proxy.sh:1: --workers: the script has 2, but router gets 3; ")
    assert str(second).startswith(f"{A}/p1.sh:2: ASCEND_RT_VISIBLE_DEVICES: the script has 5, but prefill gets 6; ")


@pytest.mark.parametrize(("kind", "count"), [("unresolved", 1), ("not_read", 0), ("dropped", 1)])
def test_only_a_note_that_needs_the_operator_replaces_that_of_the_proof(kind, count):
    notes = ImportNotes()
    getattr(notes, kind).add(ScriptLine(f"{A}/proxy.sh", 1), "--workers 2", "a reason")
    assert len(prove(SCRIPTS, FILE.replace("workers: 2", "workers: 3"), notes)[1]) == count


def test_an_invalid_file_is_reported():
    proof, (note,) = prove(SCRIPTS, FILE.replace("rpc_port", "rcp_port"))
    assert (proof.compared, note.reason.startswith("yrnode check will reject the file: ")) == (0, True)


MODULE = "python3 -m vllm.entrypoints.openai.api_server --model /m"
TWO_RANKS = "ranks: {a: 2}, mode: headless"


@pytest.mark.parametrize(
    ("command", "group", "reported"),
    [
        ("vllm serve /m --host 0.0.0.0 -pp 1 -dp 1 -dpn 0", "", []),
        ("vllm serve --model=/m --seed 1 --seed 2", "args: {seed: 2}", []),
        ("vllm serve /m --tensor-parallel 2", "tensor_parallel: 2", []),
        ("vllm serve /m --tensor-parallel 2", "args: {tensor-parallel: 2}", ["ASCEND_RT_VISIBLE_DEVICES"]),
        ("vllm serve /m -O3 -cc.mode=3", "args: {optimization-level: 3, compilation-config: {mode: 3}}", []),
        ("vllm serve /m --served-model-name 'a b'", "args: {served-model-name: [a, b]}", ["--served-model-name"]),
        ("vllm serve --seed 1 /m --tokenizer /t", "args: {seed: 1, tokenizer: /t}", []),
        ("vllm serve /m -tp 2 --nnodes 2", "tensor_parallel: 2", ["ASCEND_RT_VISIBLE_DEVICES", "--nnodes"]),
        ("vllm serve /m/", "", ["--model"]),
        ("vllm serve /m/ --served-model-name a", "args: {served-model-name: a}", []),
        (f"{MODULE} -dp 2", TWO_RANKS, []),
        ("vllm serve /m -dp 2", TWO_RANKS, ["--api-server-count"]),
        ("vllm serve /m --chat-template a/t.jinja", "args: {chat-template: a/t.jinja}", ["--chat-template"]),
        ("cd /srv; vllm serve /m --chat-template ./t.jinja", "args: {chat-template: /srv/t.jinja}", []),
        ("PATH=/opt/venv/bin:$PATH vllm serve /m", "env: {PATH: '/opt/venv/bin:${PATH}'}", ["PATH"]),
        ("PATH=/usr/local/bin:$PATH vllm serve /m", "env: {PATH: '/usr/local/bin:${PATH}'}", []),
        ("VLLM_TORCH_PROFILER_DIR=./a vllm serve /m", "env: {VLLM_TORCH_PROFILER_DIR: ./a}", []),
        ("A=./a vllm serve /m", "env: {A: ./a}", ["A"]),
        ("PYTHONPATH=/a:. vllm serve /m", 'env: {PYTHONPATH: "/a:."}', ["PYTHONPATH"]),
        ("vllm serve /m --lora-modules a=./b", "args: {lora-modules: a=./b}", ["--lora-modules"]),
        ("A=$OUTSIDE vllm serve /m", "env: {A: '${OUTSIDE}'}", ["A"]),
        ("A=$ASCEND_HOME_PATH vllm serve /m", "env: {A: '${ASCEND_HOME_PATH}'}", []),
        ("vllm serve /m --seed $SEED", "args: {seed: '${SEED}'}", ["--seed"]),
        ("HCCL_IF_IP=<your_ip> GLOO_SOCKET_IFNAME=<nic> vllm serve /m", "", []),
        ("vllm serve /m --config /etc/absent.yaml", "args: {config: /etc/absent.yaml}", ["--config"]),
        ("vllm serve /m --config /etc/two.yaml", "tensor_parallel: 2, args: {config: /etc/two.yaml}", []),
        ("vllm serve /m --config /etc/two.yaml -tp 4", "tensor_parallel: 4, args: {config: /etc/two.yaml}", []),
    ],
)
def test_flags_are_compared_by_their_effect(command, group, reported):
    assert prove_server(command, group, two="tensor_parallel_size: 2") == reported


@pytest.mark.parametrize(("groups", "reported"), [("one, two", []), ("one", ["--worker-urls"])])
@pytest.mark.parametrize("program", ["vllm-router", "python -m vllm_router.launch_router"])
def test_the_servers_of_vllm_router_are_compared(program, groups, reported):
    scripts = {
        f"{A}/s.sh": f"vllm serve /m\n{program} --host 0.0.0.0 --worker-urls http://{B}:8000/ http://localhost:8000",
        f"{B}/s.sh": "vllm serve /m",
    }
    file = f"""
cluster: c
nodes: {{a: {{address: {A}}}, b: {{address: {B}}}}}
etcd: {{nodes: [a]}}
datasystem: false
groups: {{one: {{ranks: {{a: 1}}, model: /m, port: 8000}}, two: {{ranks: {{b: 1}}, model: /m, port: 8000}}}}
router: {{kind: vllm-router, node: a, port: 30000, groups: [{groups}]}}
"""
    assert [note.text for note in prove(scripts, file)[1]] == reported


def test_a_flag_that_overrides_the_config_file_is_reported():
    arguments = "vllm serve /m --config /etc/one.yaml", "args: {config: /etc/one.yaml, seed: 2}"
    assert prove_server(*arguments, one="seed: 1") == ["--seed"]


def test_each_node_has_its_own_config_file():
    scripts = {f"{address}/s.sh": "vllm serve /m --config /etc/c.yaml" for address in (A, B)}
    scripts |= {f"{A}/c.yaml": "port: 7001", f"{B}/c.yaml": "port: 7002"}
    group = "model: /m, port: 7001, args: {config: /etc/c.yaml}"
    file = (
        f"cluster: c\nnodes: {{a: {{address: {A}}}, b: {{address: {B}}}}}\netcd: {{nodes: [a]}}\ndatasystem: false\n"
    )
    file += f"groups: {{one: {{ranks: {{a: 1}}, {group}}}, two: {{ranks: {{b: 1}}, {group}}}}}"
    assert [(note.file, note.text) for note in prove(scripts, file)[1]] == [(f"{B}/s.sh", "--port")]


def test_a_note_about_another_command_of_the_line_hides_no_process():
    notes = ImportNotes()
    notes.dropped.add(ScriptLine(f"{A}/more.sh", 1), "sleep 3", "a reason")
    (note,) = prove(SCRIPTS | {f"{A}/more.sh": "exporter & sleep 3"}, FILE, notes)[1]
    assert note.text == "exporter"


def test_a_worker_that_no_script_uses_is_reported():
    file = f"cluster: c\nnodes: {{a: {{address: {A}}}}}\netcd: {{nodes: [a]}}\n"
    file += "groups: {serve: {model: /m, port: 8000, ranks: {a: 1}}}"
    assert [note.text for note in prove({"s.sh": "vllm serve /m"}, file)[1]] == [f"cache on {A}"]


def test_nothing_is_sourced_or_run(tmp_path):
    program = tmp_path / "vllm"
    program.write_text(f"#!/bin/sh\ntouch {tmp_path}/ran\n")
    program.chmod(0o755)
    file = FILE.replace("env_from: [/opt/env.sh]", f"env_from: [{program}]\nbin: {{vllm: {program}}}")
    assert prove(SCRIPTS, file)[0].compared == 8
    assert not (tmp_path / "ran").exists()
