"""Everything in the scripts gets into the cluster file, or into a note."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from yrnode.config.load import parse_cluster_file
from yrnode.config.yaml import parse_yaml
from yrnode.importer.cluster_file import ImportResult, import_scripts
from yrnode.importer.proof.comparison import prove_import
from yrnode.importer.rank_settings import INHERITED_VARIABLES
from yrnode.importer.yaml_writer import write_yaml
from yrnode.model.errors import UsageError
from yrnode.programs.base.spec.environment import filter_environment
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS

HERE = Path(__file__).parent / "scripts"
SERVE = "vllm serve /m --port 1025\n"
ImportTexts = Callable[..., ImportResult]


@pytest.fixture
def import_texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ImportTexts:
    """Import texts as files. A single text is x.sh."""
    monkeypatch.chdir(tmp_path)

    def run(text: str = "", deployment: str | None = None, files: Mapping[str, str] | None = None) -> ImportResult:
        given = {**({"x.sh": text} if text else {}), **(files or {})}
        for name, content in given.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(content)
        found = import_scripts(list(given), deployment)
        prove_import(found.text, found.processes, found.notes)
        return found

    return run


def data(found: ImportResult) -> dict:
    return parse_yaml(found.text.encode(), "c.yaml").data


def group(found: ImportResult) -> dict:
    return next(iter(data(found)["groups"].values()))


def has_note(found: ImportResult, kind: str, *words: str) -> bool:
    """Whether a note contains all the words."""
    return any(all(word in str(note) for word in words) for note in getattr(found.notes, kind))


def is_complete(found: ImportResult) -> bool:
    return not found.notes.not_read and not found.notes.unresolved


def pd(**changes: tuple[str, str]) -> dict[str, str]:
    """The scripts of the eight machines, with texts of some files replaced: name of the file → (old, new)."""
    names = (
        "run_etcd.sh",
        "run_yr_worker.sh",
        "proxy.sh",
        *(f"{r}/{n}.sh" for r in "pd" for n in ("run_dp_template", "server")),
    )
    found = {name: (HERE / "pd" / name).read_text() for name in names}
    for name, (old, new) in changes.items():
        at = name.replace("__", "/") + ".sh"
        assert old in found[at]
        found[at] = found[at].replace(old, new)
    return found


def test_a_placeholder_address_is_unresolved(import_texts: ImportTexts) -> None:
    found = import_texts('export DS_WORKER_ADDR="<您的节点IP>:18481"\n' + SERVE)
    assert data(found)["nodes"]["n0"]["address"] == "192.0.2.1"
    assert "n0: {address: 192.0.2.1}  # replace" in found.text
    assert has_note(found, "unresolved", "nodes.n0.address")
    assert not is_complete(found)


def test_an_unknown_address_is_taken_from_another_script(import_texts: ImportTexts) -> None:
    yr = (HERE / "a3/run_yr.sh").read_text()
    found = import_texts('export DS_WORKER_ADDR="<您的节点IP>:18481"\n' + SERVE, files={"yr.sh": yr})
    assert data(found)["nodes"] == {"n0": {"address": "10.0.0.1"}}
    assert is_complete(found)


def test_a_port_that_is_never_set_is_unresolved(import_texts: ImportTexts) -> None:
    yr = (HERE / "a3/run_yr.sh").read_text().replace("ETCD_PORT=2379", 'ETCD_PORT="${ETCD_PORT}"')
    found = import_texts(SERVE, files={"yr.sh": yr})
    assert has_note(found, "unresolved", "yr.sh:14", "${ETCD_PORT}")
    assert data(found)["etcd"] == {"nodes": ["n0"], "data_dir": "/tmp/etcd-data"}


def test_addresses_come_from_the_proxy(import_texts: ImportTexts) -> None:
    found = import_texts(files=pd())
    addresses = {name: node["address"] for name, node in data(found)["nodes"].items()}
    assert addresses == {f"{r}{n}": f"10.0.0.{(0 if r == 'p' else 4) + n + 1}" for r in "pd" for n in range(4)}
    assert is_complete(found)


def test_addresses_come_from_the_comments_in_server_sh(import_texts: ImportTexts) -> None:
    files = pd()
    del files["proxy.sh"]
    for role, first in (("p", 1), ("d", 5)):
        for at in range(4):
            files[f"{role}/server.sh"] = files[f"{role}/server.sh"].replace("<IP_ADDRESS>", f"10.0.0.{first + at}", 1)
    found = import_texts(files=files)
    assert [node["address"] for node in data(found)["nodes"].values()] == [f"10.0.0.{n}" for n in range(1, 9)]
    assert is_complete(found)


def test_addresses_that_no_script_has_are_unresolved(import_texts: ImportTexts) -> None:
    files = pd()
    del files["proxy.sh"]
    found = import_texts(files=files)
    unresolved = {node for node in data(found)["nodes"] if has_note(found, "unresolved", f"nodes.{node}.address")}
    # The scripts have the addresses of the first nodes.
    assert unresolved == {"p1", "p2", "p3", "d1", "d2", "d3"}
    assert data(found)["groups"]["decode"]["ranks"] == {"d0": 2, "d1": 2, "d2": 2, "d3": 2}


def test_contradicting_addresses_are_unresolved(import_texts: ImportTexts) -> None:
    found = import_texts(files=pd(p__server=("# <IP_ADDRESS> P 主节点", "# 10.0.0.9 P 主节点")))
    assert has_note(found, "unresolved", "p/server.sh:3", "rank 0", "10.0.0.9", "10.0.0.1")


def test_scripts_of_both_roles_can_share_a_directory(import_texts: ImportTexts) -> None:
    files = {name.replace("/", "_"): text for name, text in pd().items()}
    assert data(import_texts(files=files)) == data(import_texts(files=pd()))


def test_each_node_can_have_its_own_scripts(import_texts: ImportTexts) -> None:
    files = {name: text for name, text in pd().items() if "/" not in name}
    for role, first in (("p", 1), ("d", 5)):
        template = (HERE / "pd" / role / "run_dp_template.sh").read_text()
        lines = [x for x in (HERE / "pd" / role / "server.sh").read_text().splitlines() if x.startswith("python")]
        for at, line in enumerate(lines):
            files[f"{role}{at}/server.sh"] = line + "\n"
            files[f"{role}{at}/run_dp_template.sh"] = template.replace(
                "local_ip=<IP_ADDRESS>", f"local_ip=10.0.0.{first + at}"
            )
    del files["proxy.sh"]
    found, whole = import_texts(files=files), data(import_texts(files=pd()))
    del whole["router"]
    whole["groups"]["prefill"]["peer"] = "decode"
    whole["groups"]["decode"]["peer"] = "prefill"
    assert data(found) == whole
    assert is_complete(found)


def test_run_dp_template_sh_and_server_sh_need_each_other(import_texts: ImportTexts) -> None:
    files = pd()
    del files["d/server.sh"]
    found = import_texts(files=files)
    assert has_note(found, "not_read", "d/run_dp_template.sh", "no server.sh")
    for name in ("p/run_dp_template.sh", "p/server.sh"):
        with pytest.raises(UsageError, match=r"server\.sh"):
            import_texts(files={name: pd()[name]})


def test_missing_ranks_are_unresolved(import_texts: ImportTexts) -> None:
    text = pd()["d/server.sh"]
    found = import_texts(
        files=pd(d__server=(text, text.split("\n\n")[0] + "\n\n" + text.split("\n\n")[1].split("\n")[0] + "\n"))
    )
    assert has_note(found, "unresolved", "ranks 2 to 7 of 8")
    assert has_note(found, "unresolved", "decode server 10.0.0.6:6600")


def test_a_wrong_group_size_for_mooncake_is_unresolved(import_texts: ImportTexts) -> None:
    found = import_texts(files=pd(p__run_dp_template=('"tp_size": 4', '"tp_size": 16')))
    assert has_note(found, "unresolved", "p/run_dp_template.sh", "Mooncake", "consumer")
    assert "kv_connector" not in group(found)


def test_an_unknown_server_of_the_proxy_is_unresolved(import_texts: ImportTexts) -> None:
    found = import_texts(
        files=pd(proxy=("6600 6601 \\\n        6600 6601 \\\n", "6600 6601 \\\n        6600 6609 \\\n"))
    )
    assert has_note(found, "unresolved", "decode server 10.0.0.6:6609")


def test_a_variable_that_follows_from_remote_h2d_is_removed(import_texts: ImportTexts) -> None:
    policies = 'export DS_H2D_MEMCPY_POLICY="direct"\nexport DS_D2H_MEMCPY_POLICY="direct"\n'
    change = (policies, "export DS_ENABLE_REMOTE_H2D=1\n")
    found = import_texts(files=pd(p__run_dp_template=change, d__run_dp_template=change))
    assert data(found)["datasystem"]["args"] == {"log_only_write_info_file": False}
    assert "DS_ENABLE_REMOTE_H2D" not in found.text
    worker = (' \\\n  --remote_h2d_device_ids "0,1,2,3,4,5,6,7"', "")
    without = import_texts(files=pd(p__run_dp_template=change, d__run_dp_template=change, run_yr_worker=worker))
    assert data(without)["env"]["DS_ENABLE_REMOTE_H2D"] == 1
    assert has_note(without, "unresolved", "yrnode check", "DS_ENABLE_REMOTE_H2D", "remote_h2d")


def test_values_of_single_nodes_are_written_per_node(import_texts: ImportTexts) -> None:
    names = [f"run_glm5_w4a8_yuanrong_a2_node{n}.sh" for n in (0, 1)]
    files = {name: (HERE / "a2" / name).read_text() for name in names}
    files[names[1]] = (
        files[names[1]].replace("HCCL_BUFFSIZE=200", "HCCL_BUFFSIZE=400").replace("  --seed 1024 \\\n", "")
    )
    found = import_texts(files=files)
    assert group(found)["nodes"] == {
        "n0": {"args": {"seed": 1024}, "env": {"HCCL_BUFFSIZE": 200}},
        "n1": {"env": {"HCCL_BUFFSIZE": 400}},
    }
    assert found.notes.not_read == []


def test_ranks_of_one_node_keep_their_own_values(import_texts: ImportTexts) -> None:
    found = import_texts(files=pd(d__run_dp_template=("--seed 1024", "--seed $4")))
    assert data(found)["groups"]["decode"]["per_rank"] == {str(n): {"args": {"seed": n}} for n in range(8)}
    assert is_complete(found)


def test_an_unknown_connector_stays_a_flag(import_texts: ImportTexts) -> None:
    config = '{"kv_connector": "YuanRongConnector", "kv_role": "kv_both", "kv_buffer_size": 1e9}'
    found = import_texts(
        f"export DS_WORKER_ADDR=10.0.0.1:18481\nvllm serve /m --port 1 --kv-transfer-config '{config}'\n"
    )
    assert group(found)["args"]["kv-transfer-config"] == {
        **{"kv_connector": "YuanRongConnector", "kv_role": "kv_both", "kv_buffer_size": 1e9}
    }
    # yrnode derives nothing from such a configuration.
    assert group(found)["env"] == {"DS_WORKER_ADDR": "10.0.0.1:18481"}


def test_unknown_settings_of_a_connector_are_kept(import_texts: ImportTexts) -> None:
    config = (
        '{"kv_connector": "AscendStoreConnector", "kv_role": "kv_both", '
        '"kv_connector_extra_config": {"backend": "yuanrong", "use_layerwise": false}}'
    )
    found = import_texts(f"vllm serve /m --port 1 --kv-transfer-config '{config}'\n")
    assert group(found)["kv_connector"] == {
        "ascend_store": {"backend": "yuanrong", "extra": {"use_layerwise": False}}
    }


@pytest.mark.parametrize(
    ("script", "key", "value"),
    [
        ("vllm serve --model /m -tp 4 --port 1", "tensor_parallel", 4),
        ("vllm serve /m --max_model_len=4096", "args", {"max-model-len": 4096}),
        (
            "vllm serve /m --api-key a b --lora-modules x=1 y=2",
            "args",
            {"api-key": ["a", "b"], "lora-modules": ["x=1", "y=2"]},
        ),
        ("vllm serve /m --api-key s3cret --port 1", "env", {"VLLM_API_KEY": "s3cret"}),
        ("vllm serve /m --temperature -1 --flag --x true", "args", {"temperature": -1, "flag": True, "x": "true"}),
        ("vllm serve /m --data-parallel-size 4", "ranks", {"n0": 4}),
        ("vllm serve /m --data-parallel-size 4", "mode", "headless"),
        ("export ASCEND_RT_VISIBLE_DEVICES=8,9\nvllm serve /m -tp 2", "devices", {"n0": [8, 9]}),
        ("export ASCEND_RT_VISIBLE_DEVICES=8,9\nvllm serve /m -tp 4", "env", {"ASCEND_RT_VISIBLE_DEVICES": "8,9"}),
        ("nohup env A=1 vllm serve /m > log 2>&1 &", "env", {"A": 1}),
        ("A=1 vllm serve /m", "env", {"A": 1}),
        ("export P=/a:$LD_LIBRARY_PATH\nvllm serve /m", "env", {"P": "/a:${LD_LIBRARY_PATH}"}),
        ("unset X\nvllm serve /m", "unset", ["X"]),
    ],
)
def test_other_ways_to_write_a_setting(import_texts: ImportTexts, script: str, key: str, value: object) -> None:
    found = import_texts(script)
    assert group(found)[key] == value
    assert found.notes.not_read == []


@pytest.mark.parametrize(
    ("script", "kind", "words"),
    [
        ("vllm serve /m --api-key s3cret\n", "dropped", ("x.sh:1", "--api-key ***", "VLLM_API_KEY")),
        ("ulimit -n 65536\n", "not_read", ("x.sh:1", "ulimit -n 65536")),
        ("source ./env.sh\n", "not_read", ("x.sh:1", "env.sh", "env_from")),
        ("export A='${B}'\n", "not_read", ("x.sh:1", "A=${B}")),
        ("export A=$NOWHERE\n", "unresolved", ("x.sh:1", "A=${NOWHERE}", "NOWHERE")),
        ("export A=<your path>\n", "unresolved", ("x.sh:1", "A=<your path>")),
        ("export A=$(nproc)\n", "not_read", ("x.sh:1", "$(nproc)")),
        ("UNUSED=1\n", "dropped", ("x.sh:1", "UNUSED=1")),
        ("export ETCD_X=1\n", "dropped", ("x.sh:1", "ETCD_X=1")),
        ("pkill etcd\n", "dropped", ("x.sh:1", "pkill etcd")),
        ("dscli stop --worker_address 10.0.0.1:1\n", "dropped", ("x.sh:1", "dscli stop")),
        ("etcdctl user add root\n", "not_read", ("x.sh:1", "etcdctl user add root")),
        ("./other.sh\n", "not_read", ("x.sh:1", "./other.sh")),
        ("vllm serve /m --port $P\n", "unresolved", ("x.sh:1", "--port")),
        ("vllm serve ./m --port 1\n", "unresolved", ("x.sh:1", "./m", "cluster file")),
        ("taskset -c 0-3 vllm serve /m --port 1\n", "not_read", ("x.sh:1", "taskset -c 0-3")),
        ("A=1 dscli start -w --worker_address 10.0.0.1:1\n", "not_read", ("x.sh:1", "A=1")),
        ("etcd --version\n", "not_read", ("x.sh:1", "etcd --version")),
        ("vllm serve /m /n --port 1\n", "not_read", ("x.sh:1", "/n")),
    ],
)
def test_what_is_not_imported_gets_a_note(
    import_texts: ImportTexts, script: str, kind: str, words: tuple[str, ...]
) -> None:
    found = import_texts(script if "serve" in script else script + SERVE)
    assert has_note(found, kind, *words)


def test_cann_is_sourced_first_if_the_scripts_rely_on_bashrc(import_texts: ImportTexts) -> None:
    assert data(import_texts("source /opt/own.sh\n" + SERVE))["env_from"] == [*CANN_SCRIPTS, "/opt/own.sh"]


def test_a_script_sourced_by_its_absolute_path_goes_to_env_from(import_texts: ImportTexts) -> None:
    found = import_texts("source /usr/local/Ascend/set_env.sh\n" + SERVE)
    assert data(found)["env_from"] == ["/usr/local/Ascend/set_env.sh"]


def test_all_options_of_a_worker(import_texts: ImportTexts) -> None:
    text = (
        "export OTHER=1\nnumactl -N 0 /opt/dscli start -t 600 -d /data -i 0-7 -w --worker_address=10.0.0.1:18482 "
        "--etcd_address 10.0.0.9:2379 --shared_memory_size_mb 1024 --enable-huge-tlb true "
        "--remote_h2d_device_ids 0,1 --cluster_name c --rpc_thread_num 16 --log_dir /logs\n"
    )
    found = import_texts(SERVE, files={"worker.sh": text})
    assert data(found)["datasystem"] == {
        **{
            "port": 18482,
            "start_timeout": "600s",
            "shared_memory": "1024MB",
            "huge_pages": True,
            "remote_h2d": [0, 1],
        },
        **{"numa": {"cpunodebind": "0", "interleave": "0-7"}, "cluster_name": "c", "args": {"rpc_thread_num": 16}},
    }
    assert data(found)["bin"] == {"dscli": "/opt/dscli"}
    # No script starts this etcd.
    assert data(found)["etcd"] == {"external": ["http://10.0.0.9:2379"]}
    assert has_note(found, "unresolved", "etcd at http://10.0.0.9:2379")
    assert "set them in etcd.tls" in found.next_steps[0]
    assert has_note(found, "not_read", "worker.sh:1", "OTHER=1")
    assert has_note(found, "dropped", "--log_dir /logs")


def test_differences_between_workers_are_reported(import_texts: ImportTexts) -> None:
    yr = (HERE / "a3/run_yr.sh").read_text()
    other = yr.replace("10.0.0.1", "10.0.0.2").replace("SHM_SIZE=512000", "SHM_SIZE=1000")
    found = import_texts(SERVE, files={"a.sh": yr, "b.sh": other})
    assert has_note(found, "not_read", "b.sh:30", "shared_memory: 1000MB", "a.sh:30")
    assert has_note(found, "not_read", "b.sh:14", "etcd on 10.0.0.2", "10.0.0.1")
    assert (data(found)["etcd"]["nodes"], data(found)["etcd"]["tls"]) == (["n1", "n0", "n2"], "/etc/yrnode/certs")


def test_etcd_with_three_members(import_texts: ImportTexts) -> None:
    names = [f"run_glm5_w4a8_yuanrong_a2_node{n}.sh" for n in (0, 1)]
    files = {name: (HERE / "a2" / name).read_text() for name in names}
    members = ",".join(f"m{n}=http://10.0.0.{n}:2380" for n in (1, 2, 3))
    for n in (1, 2, 3):
        client, peer = f"http://10.0.0.{n}:2379", f"http://10.0.0.{n}:2380"
        files[f"etcd{n}.sh"] = (
            f"etcd --name m{n} --initial-advertise-peer-urls {peer} --advertise-client-urls {client} "
            f"--initial-cluster {members} --initial-cluster-state new -quota-backend-bytes=1000 &\n"
        )
    found = import_texts(files=files)
    assert data(found)["etcd"] == {
        "nodes": ["n0", "n1", "n2"],
        "args": {"quota-backend-bytes": 1000},
        "tls": "/etc/yrnode/certs",
    }
    assert data(found)["nodes"]["n2"] == {"address": "10.0.0.3"}
    assert has_note(found, "unresolved", "n2: 10.0.0.3")


def test_a_file_that_does_not_pass_the_check_is_still_written(import_texts: ImportTexts) -> None:
    times = "--node_timeout_s 60 --node_dead_timeout_s 30"
    found = import_texts(f"{SERVE}dscli start -w --worker_address 10.0.0.1:1 --etcd_address 10.0.0.1:2 {times}\n")
    assert has_note(found, "unresolved", "yrnode check", "node_dead_timeout")
    assert data(found)["datasystem"]["node_dead_timeout"] == "30s"


def test_notes_contain_no_secrets(import_texts: ImportTexts) -> None:
    found = import_texts(
        "export HF_TOKEN=$X-s3cret\nAPI_KEY=s3cret\ncurl --api-key s3cret x\n" + SERVE + "ulimit --token s3cret\n"
    )
    lines = [str(note) for notes in vars(found.notes).values() for note in notes]
    assert len(lines) >= 4
    assert not any("s3cret" in line for line in lines)


def test_notes_contain_no_control_characters(import_texts: ImportTexts) -> None:
    found = import_texts("ulimit \x1b]0;x\x07\n" + SERVE.replace("/m", "'~\x1b[1m'"))
    assert has_note(found, "not_read", "ulimit")
    assert has_note(found, "unresolved", "yrnode check", "U+001B")
    assert all(str(note).isprintable() for notes in vars(found.notes).values() for note in notes)


@pytest.mark.parametrize("text", ["echo hi\n", "X=1\n", "", "if false; then vllm serve /m; fi\n", "\x01\x02"])
def test_a_script_that_starts_nothing_is_rejected(import_texts: ImportTexts, text: str) -> None:
    with pytest.raises(UsageError, match=r"x\.sh: ") as caught:
        import_texts(files={"x.sh": text})
    assert len(caught.value.lines) == 1


def test_scripts_are_never_run(import_texts: ImportTexts, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    trap = f"touch {mark}"
    text = f"A=$({trap})\nB=`{trap}`\n{trap}\n: ${{C:=$({trap})}}\nexport D=<({trap})\nf() {{ {trap}; }}; f\n"
    text += f"vllm serve /m --x $({trap})\n"
    Path("set_env.sh").write_text(f"{trap}\n")
    import_texts(f". {tmp_path}/set_env.sh\nsource ./set_env.sh\n{text}")
    assert not mark.exists()


def test_inherited_variables_reach_a_rank() -> None:
    assert set(filter_environment(dict.fromkeys(INHERITED_VARIABLES, "x"), engine=True)) == set(INHERITED_VARIABLES)


LOOKS = [
    *(
        "1",
        "0.90",
        "007",
        "1e3",
        "true",
        "no",
        "~",
        "null",
        "0x1",
        "-",
        "a: b",
        "#",
        "1_0",
        "é\n",
        ".5",
        "<<x",
        "\x85",
    ),
    *(":1", "a:", "a ,b", "{a", "a}", "*a", "&a", "!a", "%a", "@a", "`a", "? a", "|", ">"),
]
LEAF = st.one_of(st.text(max_size=12), st.sampled_from(LOOKS))
KEY = LEAF.filter(lambda key: key not in ("", "<<"))
NUMBER = st.one_of(st.integers(), st.floats(allow_nan=False, allow_infinity=False))
VALUE = st.recursive(
    st.one_of(LEAF, NUMBER, st.booleans(), st.none()),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(KEY, inner, max_size=3)),
    max_leaves=8,
)


@settings(max_examples=150)
@given(st.dictionaries(KEY, LEAF, max_size=4), VALUE)
def test_values_read_back_from_the_text(env: dict[str, str], value: object) -> None:
    written = {"env": env, "groups": {"g": {"args": {"json": {"v": value}}, "extra": value}}}
    got = parse_yaml(write_yaml(written, {}).encode(), "c.yaml").data
    assert got["groups"] == written["groups"]
    assert {k: getattr(v, "text", str(v).lower() if isinstance(v, bool) else v) for k, v in got["env"].items()} == env


STARTS = [
    "vllm serve",
    "etcd",
    "dscli start -w",
    "python launch_online_dp.py",
    "python proxy.py --prefiller-hosts",
    "\n",
]
FLAGS = [
    *(
        "--port",
        "--dp-size",
        "--data-parallel-size",
        "--kv-transfer-config",
        "--prefiller-ports",
        "--dp-address",
        "-tp",
    ),
    *("--model", "--headless", "--initial-cluster", "--data-parallel-rank", "--advertise-client-urls", "--x="),
    *("--worker_address", "--served-model-name", "--etcd_address", "--max-model-len"),
]
SOME = [
    *("2", "9999999", "$1", "$(x)", "<IP>", "10.0.0.1", ":1", "a=b", "{}", "http://", "~", '""', "export A="),
    *('\'{"kv_role":', '"kv_both"}\'', "MODEL_PATH=", "YUANRONG_WORKER_PORT=3\n", "MERGED_HOST_IP=10.0.0.3\n"),
    "MERGED_VLLM_PORT=x\n",
]
WORDS = st.lists(st.sampled_from([*STARTS, *FLAGS, *SOME]), min_size=1, max_size=14)


@settings(max_examples=200, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(WORDS.map(" ".join), min_size=1, max_size=2))
def test_any_script_is_imported_or_rejected(tmp_path: Path, texts: list[str]) -> None:
    files = [tmp_path / f"{at}.sh" for at in range(len(texts))]
    for file, text in zip(files, texts, strict=True):
        file.write_text(text)
    try:
        found = import_scripts([os.fspath(file) for file in files])
    except UsageError as error:
        assert len([line for line in error.lines if "\n" not in line]) == 1  # noqa: PT017  either end is good
    else:
        prove_import(found.text, found.processes, found.notes)
        parse_yaml(found.text.encode(), "c.yaml")
        passes = not has_note(found, "unresolved", "yrnode check")
        if passes:
            parse_cluster_file(found.text.encode(), "c.yaml", tmp_path)
