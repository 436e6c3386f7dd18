"""`yrnode init` reads a guide's block as the importer does. Neither takes a damaged flag for a value."""

import os
import subprocess

import pytest

from tests.support.node import BIN
from yrnode.config.load import load_cluster
from yrnode.deploy.init.serve_line import read_serve_line, split_lines
from yrnode.importer.cluster_file import import_scripts
from yrnode.model.errors import UsageError

BLOCK = """#!/bin/bash
# Don't run vllm serve before this.
local_ip=$(hostname -I | awk '{print $1}')
export NIC=<ifname>
export HCCL_IF_IP=$local_ip GLOO_SOCKET_IFNAME=$NIC
export DS_WORKER_ADDR=$local_ip:18481
export HCCL_BUFFSIZE=1024
export LD_PRELOAD=/lib/a.so:$LD_PRELOAD
unset http_proxy
FORGOTTEN=1
sysctl -w vm.swappiness=0
mkdir /profiles
TP=2
nohup vllm serve /m --host $local_ip \\
    -tp $((TP * 2)) --seed 1 2>&1 | tee log &
"""


def test_the_block_of_a_guide():
    line = read_serve_line([f"source /opt/a.sh\n{BLOCK}"])
    assert (line.model, line.tensor_parallel, line.args, line.unset) == ("/m", 4, {"seed": "1"}, ("http_proxy",))
    assert line.env == {"HCCL_BUFFSIZE": "1024", "LD_PRELOAD": "/lib/a.so:${LD_PRELOAD}"}
    left_out = ("HCCL_IF_IP", "NIC", "DS_WORKER_ADDR", "FORGOTTEN", "sysctl", "mkdir", "/opt/a.sh")
    assert [name for name in left_out if name not in str(line.notes)] == []


def test_nothing_is_executed(tmp_path):
    read_serve_line([f"cd {tmp_path}; touch a; b=$(touch b); eval 'touch c'\nvllm serve /m >d"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("gap", ["\n", "\\\n", " \\ ", " \\ \n", " \\\r\n", " \\\n# why\n", " \\ # why\n", "\xa0"])
def test_the_lines_of_one_command(gap):
    words = "A=1 nohup vllm serve /m --served-model-name m --api-key k1"
    line = read_serve_line([words.replace(" ", gap)])
    assert (line.env, line.model, line.args) == ({"A": "1"}, "/m", {"served-model-name": "m", "api-key": "k1"})


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("*", "*"),
        ("a(1)", "a(1)"),
        (r"{\"a\":1,\"b\":2}", '{"a":1,"b":2}'),
        ("'[1,\\\n-1]'", "[1, -1]"),
        ("'<model> $A # \u201ca\u2014b\u201d'", "<model> $A # \u201ca\u2014b\u201d"),
        ("GLM\u2013a", "GLM\u2013a"),
    ],
)
def test_a_value_stays_as_it_is(written, value):
    assert read_serve_line([f"--x {written}"]).args == read_serve_line(["--x", value]).args == {"x": value}


@pytest.mark.parametrize(
    ("text", "args", "env"),
    [
        ("--x \u201ca\u201d", {"x": "\u201ca\u201d"}, {}),
        ("--x /a\u2019s/模型\u3000甲", {"x": "/a\u2019s/模型\u3000甲"}, {}),
        ("A=(a) B=b(1) vllm serve /m --x a)", {"x": "a)"}, {"A": "(a)", "B": "b(1)"}),
        ("nohup A=1 'vllm' 'serve' /m", {}, {"A": "1"}),
        ("A=1\nvllm serve /m --x \\$a", {"x": "$a"}, {"A": "1"}),
        ("vllm serve /m --lora-modules\na=/a\nb=/b", {"lora-modules": ["a=/a", "b=/b"]}, {}),
        ("vllm serve /m --served-model-name a\n  b c", {"served-model-name": ["a", "b", "c"]}, {}),
        ("vllm serve /m -q\nascend", {"quantization": "ascend"}, {}),
        ("--x 'use vllm serve here'", {"x": "use vllm serve here"}, {}),
    ],
)
def test_a_single_command_is_read_as_by_0_4_0(text, args, env):
    line = read_serve_line([text])
    assert (line.args, line.env) == (args, env)
    assert ("QUOTATION MARK" in str(line.notes)) == (not text.isascii())


def test_a_value_does_not_begin_a_second_command():
    words = ["vllm", "serve", "/m", "--x", "use vllm serve here"]
    assert split_lines(words) == [words]


@pytest.mark.parametrize("below", ["HF_TOKEN=secret", "curl localhost"])
def test_a_command_below_is_not_a_model_name(below):
    line = read_serve_line([f"vllm serve /m --served-model-name m\n{below}"])
    assert line.args == {"served-model-name": "m"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("export A=secret", "no vllm serve follows"),
        ("vllm serve /m &\nvllm serve /n", "2 times"),
        ("vllm serve /m --api-key secret$K", "--api-key after -- has a placeholder, or needs a shell"),
        ("vllm serve /m --api-key a&secret", "another command follows"),
        ("vllm serve /m --seed <N> --x", "--seed after -- has a placeholder"),
        ("vllm serve /m --ssl-certfile $C", "--ssl-certfile after --"),
        ('vllm serve /m --api-key "${API_KEY:-}"', "read as not set"),
        ("export VLLM_API_KEY=$(cat secret)\nvllm serve /m", "block:1: VLLM_API_KEY=.* is not known"),
        ("export A=1\nVLLM_API_KEY=secret\nvllm serve /m", "vLLM gets no key"),
        ("vllm serve /m &\n--seed 1", "a separate command"),
        ("export A=$B\nvllm serve /m", "is not known"),
        ("[ -e /a ] && export A=1\nvllm serve /m", "its result is not known"),
        ("numactl -N 0 vllm serve /m", "words before a command"),
        ("export A=\u201c1\u201d\nvllm serve /m", "QUOTATION MARK"),
        ("vllm serve /m --x \u2018{}\u2019", "QUOTATION MARK"),
        ("vllm serve /m --api-key \u201ca secret\u201d", "QUOTATION MARK"),
        ("vllm serve '/m", "the block:1"),
        ("vllm serve /m\0", "not text"),
    ],
)
def test_an_unclear_block_is_refused(text, message):
    with pytest.raises(UsageError, match=message) as error:
        read_serve_line([text])
    assert "secret" not in str(error.value)


@pytest.mark.parametrize("reader", ["words", "block", "import"])
@pytest.mark.parametrize("name", ["m", "模型"])
@pytest.mark.parametrize(
    "flag",
    [
        *(f" {dashes}api-key " for dashes in ("\u2013", "\u2014", "\u2013-", "-\u2013", "\uff0d\uff0d", "\u2212-")),
        *(f"{gap}--api-key " for gap in (" \xa0", "\xa0", " \\\xa0", "\\\xa0", " \u200b", " \u3000", " \u202f")),
        " --api\u2011key ",
        " --api-key\xa0",
    ],
)
def test_a_damaged_flag_is_read_or_refused(tmp_path, reader, name, flag):
    text = f"vllm serve /m --served-model-name {name}{flag}secret"
    (script := tmp_path / "run.sh").write_text(text)
    refusal = ""
    try:
        if reader == "import":
            assert "VLLM_API_KEY: secret" in import_scripts([str(script)]).text
        else:
            line = read_serve_line([text] if reader == "block" else text.replace("\\", "").split(" "))
            assert line.args == {"served-model-name": name, "api-key": "secret"}
    except UsageError as error:
        refusal = str(error)
    assert "secret" not in refusal


def test_stdin_and_the_variables_of_the_shell(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    env = dict.fromkeys(("HCCL_BUFFSIZE", "HCCL_IF_IP", "HCCL_ALGO", "VLLM_API_KEY", "OTHER"), "secret")
    argv = [BIN / "yrnode", "init", "--model", tmp_path, "--", "-"]
    block = BLOCK.replace("serve /m", "serve <MODEL>")
    output = subprocess.check_output(argv, input=block, text=True, cwd=tmp_path, env=env | {"PATH": os.defpath})
    group = load_cluster(tmp_path / "cluster.yaml").groups["replica1"]
    assert (list(group.env), group.unset) == (["HCCL_BUFFSIZE", "LD_PRELOAD"], ("http_proxy",))
    assert "not in the file: HCCL_ALGO, VLLM_API_KEY;" in output
    assert "secret" not in output
