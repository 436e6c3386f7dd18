"""Values that only a host has: `init` writes their commands into `env_from`, and each node runs them."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.deploy.init.test_init import HOST
from tests.support.commands import call_yrnode
from tests.support.ssh_site import VENV
from tests.support.waiting import wait_until
from yrnode.deploy.init.group_sets import form_group_sets
from yrnode.deploy.init.recommendation import Choices, write_recommendation
from yrnode.deploy.init.serve_line import read_serve_line
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import Renderer
from yrnode.programs.specs import build_specs, create_host

SERVE = "vllm serve /m -tp 8"
OUTSIDE = {"PATH": "/usr/bin:/bin", "LD_LIBRARY_PATH": "/old", "HOME": "/home/a", "ASCEND_A_PATH": "/cann"}


@pytest.fixture
def vllm(tmp_path):
    """Its Python has another name than `python`, and a decoy has that name."""
    (tmp_path / "python3.99").symlink_to(sys.executable)
    for name, text in (("vllm", f"#!{tmp_path}/python3.99\n"), ("python", "#!/bin/sh\necho decoy\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    return str(tmp_path / "vllm")


def write_file(block, vllm="/opt/vllm", address="127.0.0.1"):
    choices = Choices("prod", "/m", lines=[read_serve_line([f"{block}\n{SERVE}"])])
    surveys = {"h0": replace(HOST, programs={"vllm": vllm})}
    group_sets = form_group_sets(surveys, choices.lines, (), ())
    return write_recommendation({"h0": {"address": address}}, surveys, choices, group_sets, "a test")


def get_rank_env(text):
    specs = build_specs(create_host(parse_for_host(text), "h0", OUTSIDE))
    return next(spec.env for spec in specs if spec.kind == "rank")


@pytest.mark.parametrize(
    "block",
    [
        'export LD_LIBRARY_PATH="$(expr 6 + 1)/lib:${LD_LIBRARY_PATH:-}"',
        "top=`uname -m`\nexport A=$top/a B=$top/b\nexport LD_LIBRARY_PATH=/x:$top:$LD_LIBRARY_PATH",
        'a=$(uname -m)\nb=$(printf %s "$a" | rev)\nexport A=$b-$a',
        "n=1\nexport A=$(expr $n + 1 | rev)\nn=5\nexport B=$(expr $n + 1 | rev)",
        "export B='a \"$b\\ `c`'\nexport A=$(printenv B | rev)",
        "export LD_LIBRARY_PATH=/x:$LD_LIBRARY_PATH\nexport A=$(env | grep ^LD_LIB | rev)",
        "export LD_LIBRARY_PATH=/x:$LD_LIBRARY_PATH\nexport A=$LD_LIBRARY_PATH:$(uname -m)",
        "export HOME=$HOME/'\"$x'\nb=$HOME/y\nexport A=$(echo $b $HOME | rev)",
        "export A=$(uname -m)\nexport A=1\nexport B=$(\n  # why\n  uname -m |\n  rev\n)",
        "export ASCEND_A_PATH=$(uname -m)/a${ASCEND_A_PATH:+:$ASCEND_A_PATH}",
        "export ASCEND_A_PATH=/a:${ASCEND_A_PATH:-} B_PATH=/b${B_PATH:+:$B_PATH}",
        "cd /usr\nexport A=$(ls -d bi*; /bin/sh -c 'true')",
        'export A=/a/b\\\n/c,\\\nd B="e\\\nf"',
    ],
)
def test_the_rank_gets_the_values_of_bash(block, vllm):
    output = subprocess.run(["bash", "-c", f"{block}\nenv -0"], env=OUTSIDE, capture_output=True, check=True).stdout
    expected = dict(field.split("=", 1) for field in output.decode().split("\0") if field)
    found = get_rank_env(write_file(block, vllm))
    names = ("A", "B", "ASCEND_A_PATH", "B_PATH", "LD_LIBRARY_PATH", "HOME", "top", "a", "b", "n")
    assert {name: found.get(name) for name in names} == {name: expected.get(name) for name in names}


@pytest.mark.parametrize("python", ["python", "python3"])
def test_python_is_that_of_vllm(python, vllm, tmp_path):
    text = write_file(f"export A=$({python} -c 'import sys; print(sys.executable)')", vllm)
    assert get_rank_env(text)["A"] == f"{tmp_path}/python3.99"


@pytest.mark.parametrize(
    "block",
    [
        "export A=$(cat $1)",
        "export A=$(cat ./a)",
        "export A=$(realpath a | rev)",
        "export A=$(cat $NOT_SET/a)",
        "export A=$(cat <your_path>)",
        "f() { uname; }\nexport A=$(f)",
        "export HF_TOKEN=$(cat /token)",
        "HF_TOKEN=abcdef\nexport A=$(login $HF_TOKEN)",
    ],
)
def test_a_command_that_needs_its_script_or_a_secret_is_refused(block):
    with pytest.raises(UsageError, match="not known"):
        write_file(block)


@pytest.mark.long
def test_only_check_runs_a_command_and_init_does_not(site):
    host = site.add_host()
    yrnode = str(VENV / "bin/yrnode")
    mark = f"{host.run('mktemp', '-d').strip()}/ran"
    host.run(yrnode, "init", "--", f"export A=$(touch {mark}; uname -m)\nvllm serve /models/demo -tp 2")
    assert host.run("ls", os.path.dirname(mark)) == ""
    host.run("sh", "-c", f"{yrnode} check --quick cluster.yaml || true")
    assert host.run("ls", os.path.dirname(mark)).split() == ["ran"]


def test_the_commands_of_a_launcher_and_of_each_rank():
    template = "n=$4\nexport B=$(expr $n + 1 | rev)\nvllm serve /m --data-parallel-size $3 --data-parallel-rank $4"
    launcher = "export A=$(uname -m)\npython launch_online_dp.py --dp-size 2 --dp-address 192.0.2.1"
    line = read_serve_line([f"{template}\n{launcher}"])
    commands = [line.commands[value[2:-1]] for env in (line.env, *line.rank_env) for value in env.values()]
    assert commands == ["uname -m", "n=0; expr $n + 1 | rev", "n=1; expr $n + 1 | rev"]


def test_only_needed_commands_are_written():
    text = write_file("a=$(uname -s)\nexport HCCL_IF_IP=$(hostname -f | rev)\nexport A=$(uname -m) B=$(uname -m)")
    assert [list(entry.values()) for entry in parse_for_host(text).env_from] == [["uname -m"]]


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("python -c 'import absent'", "exited with code 1: ModuleNotFoundError: No module named 'absent'"),
        ("cat /absent | rev", "printed nothing: cat: /absent: No such file"),
        ("uname; uname", "printed several lines"),
    ],
)
def test_no_rank_starts_after_a_failed_command(command, problem, vllm, tmp_path):
    text = write_file(f"export A=$({command})/lib", vllm)
    renderer = Renderer(str(tmp_path / "c.yaml"), "h0", tmp_path, OUTSIDE)
    loaded = renderer.load_revision(Revision("1-a", text), parse_for_host(text))
    assert problem in renderer.render_revision(loaded, loaded).error


def test_a_hanging_command_is_ended(vllm, tmp_path, monkeypatch):
    monkeypatch.setattr("yrnode.programs.base.spec.host_values.SCRIPT_TIMEOUT_S", 1)
    text = write_file(f"export A=$(sh -c 'echo $$ > {tmp_path}/pid; exec sleep 100' | rev)", vllm)
    with pytest.raises(UsageError, match="did not exit within 1 s"):
        get_rank_env(text)
    program = Path("/proc", (tmp_path / "pid").read_text().strip(), "exe")
    wait_until(lambda: not os.path.exists(program))


@pytest.mark.parametrize(
    ("command", "address", "shown", "warning"),
    [
        ("expr 6 + 1 | rev", "127.0.0.1", "7/lib", ""),
        ("expr 6 + 1 | rev", "192.0.2.1", "<{} on h0>/lib", ""),
        ("uname --absent", "127.0.0.1", "<{} on h0>/lib", "exited with code 1"),
    ],
)
def test_render_shows_only_the_values_of_this_host(command, address, shown, warning, vllm, tmp_path):
    text = write_file(f"export A=$({command})/lib", vllm, address)
    (tmp_path / "c.yaml").write_text(text)
    result = call_yrnode("render", "--all", tmp_path / "c.yaml", "-o", "json")
    (rank,) = (part for part in json.loads(result.stdout)[0]["components"] if part["name"].startswith("rank"))
    assert rank["env"]["A"] == shown.format(*parse_for_host(text).env_from[0])
    assert warning in result.stderr


@pytest.mark.parametrize("entry", ["{}", "{A: 1}", "{A: }", "{a b: c}", "{YRNODE_A: c}", "[a]"])
def test_an_invalid_entry(entry, tmp_path):
    (tmp_path / "c.yaml").write_text(f"{write_file('')}env_from: [{entry}]\n")
    result = call_yrnode("check", tmp_path / "c.yaml")
    assert (result.returncode, result.stderr.count("\n"), "env_from" in result.stderr) == (2, 1, True)


@pytest.mark.parametrize(
    "block",
    ["export A=1\nsource /root/.bashrc", "A=1\n. /root/.bashrc", "source /root/.bashrc\nexport A=${B:-1}"],
)
def test_a_sourced_script_is_a_note(block):
    line = read_serve_line([f"{block}\n{SERVE}"])
    assert (line.env, "source /root/.bashrc" in str(line.notes)) == ({"A": "1"}, True)


def test_a_sourced_script_may_have_the_key():
    with pytest.raises(UsageError, match="VLLM_API_KEY"):
        read_serve_line([f"source /root/.bashrc\nexport VLLM_API_KEY=${{VLLM_API_KEY:-}}\n{SERVE}"])


@pytest.mark.parametrize("before", ["", "export B=1\n"])
def test_a_backslash_joins_a_word(before):
    line = read_serve_line([f'{before}A=a,\\\nb vllm serve /mod\\\nels --max-model-\\\nlen 8\\\n--x "c\\\nd"'])
    assert (line.env["A"], line.model, line.args) == ("a,b", "/models", {"max-model-len": "8", "x": "cd"})


@pytest.mark.parametrize(("seed", "env"), [("0", {}), ("7", {"PYTHONHASHSEED": "7"})])
def test_the_hash_seed_of_a_guide(seed, env):
    line = read_serve_line([f"export PYTHONHASHSEED={seed}\n{SERVE}"])
    assert (line.env, "PYTHONHASHSEED" in str(line.notes)) == (env, not env)


@pytest.mark.parametrize("form", ["if [[ -f /a.so ]]; then {}; fi", '[ -e "/a.so" ] && {}', "test -f /a.so && {}"])
def test_an_optional_library(form):
    line = read_serve_line([f"{form.format('export LD_PRELOAD=/a.so:$LD_PRELOAD')}\n{SERVE}"])
    assert (line.env, "read as true" in str(line.notes)) == ({"LD_PRELOAD": "/a.so:${LD_PRELOAD}"}, True)


@pytest.mark.parametrize(
    "body",
    ["export A=/a.so", "export LD_PRELOAD=/b.so", "export LD_PRELOAD=/a.so; n=2", "export LD_PRELOAD=/a.so; . /a"],
)
def test_a_test_for_a_file_decides_nothing_else(body):
    with pytest.raises(UsageError, match="not known before the script runs"):
        read_serve_line([f"n=1\nif [ -f /a.so ]; then {body}; fi\n{SERVE} --seed $n"])
