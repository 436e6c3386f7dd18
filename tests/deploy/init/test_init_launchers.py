"""`yrnode init` reads a template with its launcher line, a loop over ranks, and a script for one rank."""

import json
import re
import shlex
from dataclasses import replace

import pytest

from tests.deploy.init.test_init_roles import call_init  # noqa: F401  a fixture
from yrnode.config.load import load_cluster
from yrnode.deploy.init import draft
from yrnode.deploy.init.serve_line import read_serve_line
from yrnode.importer.cluster_file import import_scripts
from yrnode.model.errors import UsageError

SERVE = """vllm serve /m --port $2 --data-parallel-size $3 --data-parallel-rank $4 \\
    --data-parallel-address $5 --data-parallel-rpc-port $6 --tensor-parallel-size $7"""
TEMPLATE = f"export ASCEND_RT_VISIBLE_DEVICES=$1\n{SERVE}"
CALL = "python launch_online_dp.py --dp-size 4 --tp-size 2 --dp-size-local 2 --dp-address 10.1.1.1"
LOOP = """for i in 0 1; do
    ASCEND_RT_VISIBLE_DEVICES=$((4 + 2 * i)),$((5 + 2 * i)) vllm serve /m --port $((7000 + i)) -tp 2 -dp 4 \\
        --data-parallel-rank $i {} &
done
wait
"""
ONE_RANK = (
    "ASCEND_RT_VISIBLE_DEVICES={} vllm serve /m -tp 2 -dp 4 --data-parallel-rank 0 --data-parallel-size-local 1"
)


def write_connector(role, **keys):
    config = {"kv_connector": "MooncakeConnectorV1", "kv_role": f"kv_{role}", "kv_port": 30000} | keys
    return f" --kv-transfer-config '{json.dumps(config)}'"


def list_layerwise_connectors(role):
    common = {"kv_role": f"kv_{role}", "kv_port": 30000, "kv_connector_extra_config": {"use_layerwise": True}}
    return [{"kv_connector": name} | common for name in ("MooncakeConnectorV2", "AscendStoreConnector")]


def describe(line):
    return line.tensor_parallel, line.data_parallel, line.ranks_per_host, line.devices, line.args, line.env


@pytest.fixture
def init(call_init, tmp_path):  # noqa: F811
    """Return the groups and the output. Each host has 8 NPUs."""

    def write_cluster(options, *words):
        done = call_init(f"{options} -- {shlex.join(words)}")
        assert done.returncode == 0, done.stderr
        return load_cluster(tmp_path / "c.yaml").groups, done.stdout

    return write_cluster


@pytest.mark.parametrize(
    "words",
    [
        [f"{TEMPLATE}\n{CALL}"],
        [f"{TEMPLATE}\n\n{CALL}\n".replace("\n", "\r\n")],
        [f"{CALL}\n{TEMPLATE}"],
        [TEMPLATE, CALL],
        [TEMPLATE.replace("vllm serve", "exec vllm serve") + f"\nnohup {CALL} --script ./a.sh >log 2>&1 &"],
        [f'if (( $# != 7 )); then exit 2; fi\n: "${{7:?}}"\n{TEMPLATE}\n{CALL}'],
        [f"# {CALL} --tp-size 8\n{TEMPLATE} 2>&1 | tee $4.log &\nwait\n{CALL}"],
        [f"{TEMPLATE}\n# second\ncd /srv\nN=4\nexport HEAD=<ip>\n{CALL} --dp-size $N \\\n  --dp-address $HEAD"],
        [f"{TEMPLATE}\n{CALL}\n{CALL} --dp-rank-start 2"],
        [f"{TEMPLATE}\n{CALL} --dp-rank-start <N>"],
        [f'[ $# = 7 ] || echo "use {CALL}"\n{TEMPLATE}\n{CALL}'],
        [f"{TEMPLATE}\n{CALL}".replace("\n", "\r")],
        *([f"{TEMPLATE}\n" + CALL.replace(" --", f"{gap}--")] for gap in ("\n  ", " \\ \n", " \\\n\n")),
        [f"{SERVE} --device-ids $1\n{CALL}"],
    ],
)
def test_the_forms_of_a_template_and_its_launcher(words):
    assert describe(read_serve_line(words)) == (2, 4, 2, (0, 1, 2, 3), {}, {})


def test_a_launcher_line_is_not_the_value_of_an_unknown_switch():
    line = read_serve_line([f"{TEMPLATE} --new-switch\nexport HCCL_BUFFSIZE=9\n{CALL}"])
    assert (line.args, line.env) == ({"new-switch": True}, {"HCCL_BUFFSIZE": "9"})


@pytest.mark.parametrize("reader", ["init", "import"])
@pytest.mark.parametrize(
    ("flags", "options", "expected"),
    [
        ("--prefill-context-parallel-size $8", "--pcp-size 2", {"prefill-context-parallel-size": "2"}),
        ("--pipeline-parallel-size ${9:-1}", "--pp-size=2", {"pipeline-parallel-size": "2"}),
        ('--pipeline-parallel-size "$8"', "--pp-size 2", {"pipeline-parallel-size": "2"}),
    ],
)
def test_the_further_sizes_of_the_launcher(tmp_path, reader, flags, options, expected):
    template, call = f"{TEMPLATE} {flags}", f"{CALL} --dp-size 2 --template ./b.sh {options}"
    if reader == "init":
        assert describe(read_serve_line([f"{template}\n{call}"])) == (2, 2, 2, tuple(range(8)), expected, {})
        return
    for name, text in {"start.sh": call, "a.sh": f"{TEMPLATE} --seed 1", "b.sh": template}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "c.yaml").write_text(import_scripts([str(file) for file in tmp_path.glob("*.sh")]).text)
    (group,) = load_cluster(tmp_path / "c.yaml").groups.values()
    assert (group.args, group.tensor_parallel, list(group.ranks.values())) == (expected, 2, [2])


def test_import_names_a_missing_template(tmp_path):
    (tmp_path / "start.sh").write_text(f"{CALL} --script other.sh")
    (tmp_path / "run_dp_template.sh").write_text(TEMPLATE)
    with pytest.raises(UsageError, match=r"other\.sh is missing"):
        import_scripts([str(tmp_path / "start.sh"), str(tmp_path / "run_dp_template.sh")])


def test_a_template_that_reads_variables():
    template = "export ASCEND_RT_VISIBLE_DEVICES=$VISIBLE_DEVICES\nvllm serve /m -dp ${DP_SIZE:-8} -tp $TP_SIZE"
    line = read_serve_line([f"{template} --data-parallel-rank ${{DP_RANK:-0}}\n{CALL}"])
    assert describe(line) == (2, 4, 2, (0, 1, 2, 3), {}, {"DP_SIZE": "4", "TP_SIZE": "2"})
    assert not line.rank_env


@pytest.mark.parametrize("joint", [[], ["--"]])
def test_a_launcher_for_only_one_role(init, joint):
    prefill = f"vllm serve /m -tp 8{write_connector('producer')}"
    groups, _ = init("--hosts a,b,c --prefill a", prefill, "--", TEMPLATE + write_connector("consumer"), *joint, CALL)
    assert [group.ranks for group in groups.values()] == [{"a": 1}, {"b": 2, "c": 2}]
    assert (groups["decode"].port, groups["decode"].rpc_port) == (9000, 12345)


def test_both_roles_on_one_host(init):
    call = "python launch_online_dp.py --dp-size 2 --dp-address 127.0.0.1"
    prefill = f"{TEMPLATE}{write_connector('producer')}\n{call}"
    decode = f"export ASCEND_RT_VISIBLE_DEVICES=4,6\n{SERVE} --device-ids $1"
    decode += f"{write_connector('consumer', kv_port=31000)}\n{call} --vllm-start-port 9100 --dp-rpc-port 12400"
    groups, _ = init("--hosts a --prefill a", prefill, "--", decode)
    assert [group.devices for group in groups.values()] == [{"a": (0, 1)}, {"a": (4, 6)}]


def test_each_rank_keeps_its_own_variables(init):
    groups, output = init("--hosts a,b,c,d", f"export HCCL_IF_BASE_PORT=$((50000 + $4)) B=1\n{TEMPLATE}\n{CALL}")
    assert len(groups) == 2
    for group in groups.values():
        ports = {rank: own.env["HCCL_IF_BASE_PORT"] for rank, own in group.per_rank.items()}
        assert (group.env, ports) == ({"B": "1"}, {str(rank): str(50000 + rank) for rank in range(4)})
    assert "the ranks differ in HCCL_IF_BASE_PORT" in output


def test_one_server_for_the_ranks_of_a_host_gets_a_note(init, monkeypatch):
    survey = draft._survey_machine
    monkeypatch.setattr(draft, "_survey_machine", lambda *given: replace(survey(*given), has_experts=False))
    groups, output = init("--hosts a,b", f"export A=$4\n{TEMPLATE}\n{CALL}")
    assert {rank: own.env["A"] for rank, own in groups["replica1"].per_rank.items()} == {"0": "0", "2": "2"}
    assert "all ranks of a host get the variables of its first one" in output


@pytest.mark.parametrize(
    ("line", "notes"), [("export A=2", ["A"]), ("unset B", ["B"]), ("export HCCL_IF_IP=10.1.1.2", [])]
)
def test_the_launcher_lines_of_two_hosts_differ_in_a_variable(line, notes):
    found = read_serve_line([f"{TEMPLATE}\nexport A=1\n{CALL}\n{line}\n{CALL} --dp-rank-start 2"])
    assert (found.env, found.unset) == ({"A": "1"}, ())
    assert re.findall(r"launch_online_dp.py differ in (\w+)", str(found.notes)) == notes


def test_a_loop_is_one_group(init):
    groups, output = init("--hosts a,b", LOOP.format("").replace("do\n", "do\n    export A=$i\n"))
    (group,) = groups.values()
    assert (group.ranks, group.devices["b"]) == ({"a": 2, "b": 2}, (4, 5, 6, 7))
    assert [own.env["A"] for own in group.per_rank.values()] == list("0101")
    assert "further hosts repeat" in output


def test_the_ports_of_the_connectors_may_differ():
    line = read_serve_line([LOOP.format(write_connector("consumer", kv_port="3000'$i'"))], has_role=True)
    assert line.args["kv-transfer-config"]["kv_port"] == "30000"
    assert "differ in the ports or IDs" in str(line.notes)


@pytest.mark.parametrize(
    ("devices", "ranks", "kept"), [("2,3", {"a": 4}, {}), ("4,5,6,7", {"a": 2, "b": 2}, (4, 5, 6, 7))]
)
def test_a_script_for_one_rank_fills_the_hosts(init, devices, ranks, kept):
    groups, output = init("--hosts a,b", ONE_RANK.format(devices))
    assert (groups["replica1"].ranks, groups["replica1"].devices.get("a", {})) == (ranks, kept)
    assert "the command is for one rank" in output


def test_ranks_on_the_same_npus_get_their_own():
    line = read_serve_line([f"export ASCEND_RT_VISIBLE_DEVICES=0,1\n{SERVE}\n{CALL}"])
    assert (line.devices, "the same NPUs" in str(line.notes)) == ((), True)


def test_another_number_of_ranks_per_host_gets_a_note(init):
    groups, output = init("--hosts a,b", f"{TEMPLATE}\n{CALL} --dp-size-local 3")
    assert groups["replica1"].ranks == {"a": 2, "b": 2}
    assert "the ranks per host are 2, not 3" in output


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TEMPLATE, "add the guide's line with launch_online_dp.py"),
        (f"test $# = 7 || exit 1\n{TEMPLATE}", "add the guide's line with launch_online_dp.py"),
        (CALL, "has no template"),
        (f"{TEMPLATE} \\\n{CALL}", "remove the backslash"),
        (f"{TEMPLATE}\n" + CALL.replace("--", "\N{EN DASH}"), "not a flag of"),
        (f"{TEMPLATE}\n{CALL} --dp-size <N>", "block:4: .*sizes are not known"),
        (f"{TEMPLATE}\n{CALL} --ep-size 2", "not a flag of launch_online_dp.py: --ep-size"),
        (f"{TEMPLATE}\n{CALL} --dp-size-local 0", "starts no rank"),
        (f"{TEMPLATE}\n{CALL} --dp-size-local 5", "the last is 3"),
        (f"{TEMPLATE}\n{CALL}\n{CALL} --tp-size 1", "block:5: .* other sizes than in line 4"),
        (f"{TEMPLATE}\n{CALL}\npython proxy.py", "another command follows launch_online_dp.py"),
        (f"{TEMPLATE}\nnumactl -N 0 {CALL}", "words before a command"),
        (f"{TEMPLATE} --seed $4\n{CALL}", "the ranks differ in --seed; .* use yrnode import"),
        (f"[ $4 != 3 ] || unset A\n{TEMPLATE}\n{CALL}", "unset different variables"),
        (f"vllm serve /m --port $2 -tp $7\n{CALL}", "2 times, without a different --data-parallel-rank"),
        (LOOP.format("") + CALL, "remove its loop"),
        (LOOP.format("--max-num-seqs $((i + 1))"), "differ in --max-num-seqs"),
        (LOOP.format(write_connector("both", kv_buffer_size="'$i'")), "differ in --kv-transfer-config"),
        (LOOP.format("").replace("rank $i", "rank 0"), "without a different --data-parallel-rank"),
        (LOOP.format("").replace("-dp 4", "-dp 1"), "2 ranks, but its data-parallel size is 1"),
        (LOOP.format("").replace(" &", ""), "without &"),
    ],
)
def test_what_is_not_one_group_is_refused(text, message):
    with pytest.raises(UsageError, match=message):
        read_serve_line([text])


@pytest.mark.parametrize(
    ("connector", "proxy", "kind"),
    [
        ("MooncakeLayerwiseConnector", "load_balance_proxy_layerwise_server_example.py", "layerwise-proxy"),
        ("MultiConnector", "load_balance_proxy_layerwise_server_example.py", "layerwise-proxy"),
        ("MooncakeD2RHConnectorV1", "load_balance_proxy_server_example.py", "ascend-proxy"),
    ],
)
def test_import_takes_what_the_relay_cannot_connect(call_init, tmp_path, connector, proxy, kind):  # noqa: F811
    servers = "--prefiller-hosts 10.1.1.1 --prefiller-ports 9000 --decoder-hosts 10.1.1.2 --decoder-ports 9000"
    files = {"proxy.sh": f"python /opt/{proxy} --host 10.1.1.1 --port 8000 {servers}"}
    blocks = []
    for number, role in enumerate(("producer", "consumer"), 1):
        extra = {"connectors": list_layerwise_connectors(role)} if connector == "MultiConnector" else {}
        template = TEMPLATE + write_connector(role, kv_connector=connector, kv_connector_extra_config=extra)
        call = f"python launch_online_dp.py --dp-size 1 --dp-address 10.1.1.{number} --template {role}.sh"
        files |= {f"{role}.sh": template, f"start-{role}.sh": call}
        blocks += ["--", f"{template}\n{call}"]
    done = call_init(f"--hosts a,b --prefill a {shlex.join(blocks)}")
    assert (done.returncode, f"(router.kind: {kind}), so use yrnode import" in done.stderr) == (2, True)

    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "c.yaml").write_text(import_scripts([str(tmp_path / name) for name in files]).text)
    cluster = load_cluster(tmp_path / "c.yaml")
    assert (cluster.router.kind, [group.role for group in cluster.groups.values()]) == (
        kind,
        ["producer", "consumer"],
    )


def test_only_variables_that_place_a_rank_are_left_out():
    exports = "export RANK=$4 SPILL=/ssd/$4\nmkdir $SPILL\n"
    line = read_serve_line([f"{exports}{TEMPLATE.replace('$4', '$RANK')}\n{CALL}"])
    assert (line.env, line.rank_env) == ({}, [{"SPILL": f"/ssd/{rank}"} for rank in range(4)])
