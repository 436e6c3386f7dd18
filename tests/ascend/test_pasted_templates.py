"""A template and a launcher line for each role go through `init` and `deploy`, on hosts with the real vllm-ascend."""

import json
import re
import shlex

import pytest

from tests.ascend.test_readme_commands import request_json
from tests.support import netns
from tests.support.ascend import RANK_ENV, find_installation
from tests.support.node import open_url
from tests.support.ssh_site import ADDRESS, VENV, WITH_ETCD, SshSite
from tests.support.waiting import scale

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.heavy, pytest.mark.timeout(1500)]
DECODE_PORT = 7300
SIZES = {"prefill": {"dp_size": 1, "tp_size": 1}, "decode": {"dp_size": 2, "tp_size": 1}}
BLOCK = """set -eu
export {variables}
export ASCEND_RT_VISIBLE_DEVICES=$1
export HCCL_IF_BASE_PORT=$((52000 + 100 * $4))
RANK=()
if [ "$3" -gt 1 ]; then RANK=(--data-parallel-rank "$4" --data-parallel-address "$5" --enable-expert-parallel); fi
exec vllm serve /models/tiny --served-model-name tiny --port "$2" --max-model-len 2048 --enforce-eager \\
    --data-parallel-size "$3" "${{RANK[@]}}" --tensor-parallel-size "$7" --pipeline-parallel-size "$9" \\
    --kv-transfer-config '{connector}'

HEAD=<first_node_ip>
python launch_online_dp.py --template ./{role}.sh --dp-size {ranks} --dp-address "$HEAD" --vllm-start-port {port}
"""


def write_block(lab, role, ranks, port):
    variables = shlex.join(f"{name}={value}" for name, value in (RANK_ENV | lab.quick_env).items())
    connector = {"kv_connector": "MooncakeConnectorV1", "kv_role": f"kv_{role}", "kv_port": 30000 + port % 1000}
    connector["kv_connector_extra_config"] = SIZES
    return BLOCK.format(variables=variables, connector=json.dumps(connector), role=role, ranks=ranks, port=port)


def count_received_tokens(site):
    pages = []
    for port in (DECODE_PORT, DECODE_PORT + 1):
        with site.desk.entered(), open_url(f"http://{netns.address(1)}:{port}/metrics", timeout=scale(60)) as page:
            pages.append(page.read().decode())
    pattern = r'(?m)^vllm:prompt_tokens_by_source_total\{.*"external_kv_transfer".*\} (\S+)'
    return sum(map(float, re.findall(pattern, "".join(pages))))


def test_both_roles_respond_through_the_relay(lab):
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(2):
            host = site.add_host(bind=[lab.dir, find_installation(lab.release)])
            host.sh(f"ln -sf {lab.vllm} /usr/local/bin/vllm; cp -r {lab.get_model()} /models/tiny")
        options = ("--hosts=npu[1-2]", "--prefill=npu1", f"--address={ADDRESS}", WITH_ETCD)
        blocks = ("--", write_block(lab, "producer", 1, 7200), "--", write_block(lab, "consumer", 2, DECODE_PORT))
        assert "to fix first" not in site.run("init", *options, *blocks)
        assert [group["ranks"] for group in site.read_file()["groups"].values()] == [{"npu1": 1}, {"npu2": 2}]

        output = site.deploy("--timeout=12m")
        assert output.endswith(f"for clients: model tiny at http://{ADDRESS}:8000/v1\n")
        before = count_received_tokens(site)
        body = {"model": "tiny", "prompt": "b" * 300, "max_tokens": 4, "temperature": 0}
        assert request_json(site, "completions", body)["choices"][0]["text"] == "aaaa"
        assert count_received_tokens(site) - before >= 256
        decode = site.hosts["npu2"]
        for rank, port in enumerate((52000, 52100)):
            pid = decode.pids()[f"rank/decode/{rank}"]
            assert f"HCCL_IF_BASE_PORT={port}\0" in decode.run("cat", f"/proc/{pid}/environ")
