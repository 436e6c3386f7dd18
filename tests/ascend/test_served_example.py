"""The example of prefill and decode without the store, reduced to two nodes, serves with the real programs."""

import json
import os
import re
import shutil
import struct
from functools import partial
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.ascend.installed_cluster import FIRST, InstalledNode, adapt_to_lab, install_checkout, kill_and_wait, start
from tests.support import netns
from tests.support.ascend import ROOT
from tests.support.ascend_cluster import print_logs, running
from tests.support.false_alarms import assert_no_problem
from tests.support.node import BIN
from tests.support.rank_client import check
from tests.support.windows import LEASE

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.one_release,
    pytest.mark.timeout(2400),
    # Three real ranks take all CPU time while they start.
    pytest.mark.heavy,
    pytest.mark.windows({LEASE: 15}),
]
EXAMPLE = ROOT / "config" / "glm5-w8a8-a2-pd-8node-v2.yaml"
CONNECTOR = "MooncakeConnectorV2"
FAULT = "injected fault at prompt"


def write_quantized_model(lab, model):
    """The lab's GLM-5 with the files of the vendor's quantizer, whose index lists the rotation beside the weights."""
    shutil.copytree(lab.get_model(), model, ignore=shutil.ignore_patterns("*.safetensors"))
    files = {"lm_head.weight": "quant_model_weights-00001-of-00001.safetensors", "rot.weight": "rot.safetensors"}
    for tensor, name in files.items():
        header = json.dumps({tensor: {"dtype": "F32", "shape": [1, 1], "data_offsets": [0, 4]}}).encode()
        (model / name).write_bytes(struct.pack("<Q", len(header)) + header + struct.pack("<f", 1))
    (model / "quant_model_weights.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    return model


def reduce_example(lab, model):
    """One prefill rank on p0 and two decode ranks on d0, each with one NPU."""
    file = json.loads(json.dumps(YAML(typ="safe").load(EXAMPLE)))
    file["nodes"] = {name: {"address": netns.address(index)} for index, name in enumerate(("p0", "d0"))}
    file["etcd"]["nodes"] = ["p0"]
    file["bin"] = {"vllm": str(lab.vllm)}
    file["checks"] = {"rank.progress": {"stall_timeout": "60s"}}
    file["router"]["nodes"] = ["p0"]
    del file["router"]["address"]
    for name, ranks in (("prefill", {"p0": 1}), ("decode", {"d0": 2})):
        file["groups"][name] |= {"ranks": ranks, "tensor_parallel": 1, "model": str(model)}
        assert file["groups"][name]["kv_connector"]["mooncake"]["connector"] == CONNECTOR
    # vllm-ascend rejects this option with one NPU.
    del file["groups"]["prefill"]["args"]["additional-config"]["enable_flashcomm1"]
    return file


def count_tokens(node, port, source):
    metrics = node.request(f"http://{netns.address(1)}:{port}/metrics")[1]
    (count,) = re.findall(rf'^vllm:prompt_tokens_by_source_total\{{.*"{source}".*\}} (\S+)', metrics, re.MULTILINE)
    return float(count)


def is_answering(cluster):
    return cluster["d0"].chat(f"http://{FIRST}:8000", "glm5") == "aaaa"


def read_decode_logs(cluster):
    return "".join((cluster.dir / f"d0/log/rank-decode-{rank}.log").read_text() for rank in (0, 1))


def find_etcd_of_path():
    """An activated environment also has the wheel's, which is yrnode's last choice."""
    found = shutil.which("etcd", path=os.pathsep.join(path for path in os.get_exec_path() if Path(path) != BIN))
    assert found, "PATH has no etcd"
    return found


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    """The workers of decode raise an exception if they have to compute a prompt."""
    if CONNECTOR not in (lab.site_packages / "vllm_ascend/distributed/kv_transfer/__init__.py").read_text():
        pytest.skip(f"this release has no {CONNECTOR}")
    install_checkout()
    directory, faults = tmp_path_factory.mktemp("example"), tmp_path_factory.mktemp("faults")
    (faults / "prompt").write_text("raise")
    example = reduce_example(lab, write_quantized_model(lab, directory / "GLM-W8A8"))
    file = adapt_to_lab(example, directory, lab.quick_env | {"ASCEND_LAB_FAULTS": faults})
    with running(json.dumps(file), ["p0", "d0"], start=False, kind=InstalledNode) as cluster:
        start(cluster)
        yield cluster
        # The failure of a test does not reach a fixture.
        print_logs(cluster)


def test_it_serves_passes_verify_and_heals_without_a_prompt_on_decode(cluster):
    assert Path(f"/proc/{cluster['p0'].pids()['etcd']}/exe").resolve() == Path(find_etcd_of_path()).resolve()
    assert is_answering(cluster)
    # Decode may become ready before prefill, without which it gets no canary.
    cluster.wait("a canary", lambda: check(cluster["d0"], "canary", "rank/decode/0")[0] == "ok", 60)
    for name, count in (("p0", 1), ("d0", 2)):
        verified = cluster[name].cli("verify", "-o", "json")
        assert verified.returncode == 0, verified
        assert [rank["completion"] for rank in json.loads(verified.stdout)["ranks"].values()] == ["ok"] * count
    assert_no_problem([node.status for node in cluster.nodes.values()])

    decode = cluster["d0"].pids()
    kill_and_wait(cluster, "p0", "rank/prefill/0", partial(is_answering, cluster))
    assert cluster["d0"].pids() == decode
    assert [len(cluster.list_restarts(group)) for group in ("prefill", "decode")] == [1, 0]
    assert FAULT not in read_decode_logs(cluster)


def test_decode_restarts_alone_after_a_kill_and_fails_at_an_ordinary_prompt(cluster):
    """It comes last, because it ends the node of decode."""
    print(cluster["p0"].cli("verify", "--all").stdout)
    prefill = cluster["p0"].pids()
    kill_and_wait(cluster, "d0", "rank/decode/1", partial(is_answering, cluster))
    assert cluster["p0"].pids() == prefill
    assert len(cluster.list_restarts("decode")) == 1
    assert all(count_tokens(cluster["d0"], port, "external_kv_transfer") > 0 for port in (6600, 6601))

    # The fault was on all the time, so no prompt has reached decode before this one.
    assert FAULT not in read_decode_logs(cluster)
    body = {"model": "glm5", "prompt": "an ordinary prompt", "max_tokens": 1}
    cluster["d0"].request(f"http://{netns.address(1)}:6600/v1/completions", body, seconds=5)
    cluster.wait("the fault", lambda: FAULT in read_decode_logs(cluster), 120)
    # The group now hangs, and a regular stop would wait for it.
    cluster["d0"].kill_everything()
