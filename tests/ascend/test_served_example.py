"""The example of prefill and decode without the store, reduced to two nodes, serves with the real programs."""

import json
import re

import pytest
from ruamel.yaml import YAML

from tests.ascend.installed_cluster import FIRST, InstalledNode, adapt_to_lab, install_checkout, kill_and_wait, start
from tests.support import netns
from tests.support.ascend import ROOT
from tests.support.ascend_cluster import READY_S, running
from tests.support.node import BIN
from tests.support.rank_client import check

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(2400)]
EXAMPLE = ROOT / "config" / "glm5-w8a8-a2-pd-8node-v2.yaml"
CONNECTOR = "MooncakeConnectorV2"
FAULT = "injected fault at prompt"


def reduce_example(lab):
    """One prefill rank on p0 and two decode ranks on d0, each with one NPU."""
    file = json.loads(json.dumps(YAML(typ="safe").load(EXAMPLE)))
    file["nodes"] = {name: {"address": netns.address(index)} for index, name in enumerate(("p0", "d0"))}
    file["etcd"]["nodes"] = ["p0"]
    file["bin"] = {"vllm": str(lab.vllm), "etcd": str(BIN / "etcd")}
    file["router"]["script"] = str(lab.proxy)
    for name, ranks in (("prefill", {"p0": 1}), ("decode", {"d0": 2})):
        file["groups"][name] |= {"ranks": ranks, "tensor_parallel": 1, "model": str(lab.get_model())}
        assert file["groups"][name]["kv_connector"]["mooncake"]["connector"] == CONNECTOR
    # vllm-ascend rejects this option with one NPU.
    del file["groups"]["prefill"]["args"]["additional-config"]["enable_flashcomm1"]
    return file


def count_tokens(node, port, source):
    metrics = node.request(f"http://{netns.address(1)}:{port}/metrics")[1]
    (count,) = re.findall(rf'^vllm:prompt_tokens_by_source_total\{{.*"{source}".*\}} (\S+)', metrics, re.MULTILINE)
    return float(count)


@pytest.mark.core
def test_it_serves_passes_verify_and_heals_without_a_prompt_on_decode(lab, tmp_path):
    if CONNECTOR not in (lab.site_packages / "vllm_ascend/distributed/kv_transfer/__init__.py").read_text():
        pytest.skip(f"this release has no {CONNECTOR}")
    install_checkout()
    (tmp_path / "faults").mkdir()
    (tmp_path / "faults" / "prompt").write_text("raise")
    env = lab.quick_env | {"ASCEND_LAB_FAULTS": tmp_path / "faults"}
    file = adapt_to_lab(reduce_example(lab), tmp_path, env)
    with running(json.dumps(file), ["p0", "d0"], start=False, kind=InstalledNode) as cluster:
        start(cluster)

        def is_answering():
            return cluster["d0"].chat(f"http://{FIRST}:8000", "glm5") == "aaaa"

        assert is_answering()
        assert check(cluster["d0"], "canary", "rank/decode/0")[0] == "ok"
        for name, count in (("p0", 1), ("d0", 2)):
            verified = cluster[name].cli("verify", "-o", "json")
            assert verified.returncode == 0, verified
            assert [rank["completion"] for rank in json.loads(verified.stdout)["ranks"].values()] == ["ok"] * count
        print(cluster["p0"].cli("verify", "--all").stdout)

        decode = cluster["d0"].pids()
        kill_and_wait(cluster, "p0", "rank/prefill/0", is_answering)
        assert cluster["d0"].pids() == decode
        prefill = cluster["p0"].pids()
        kill_and_wait(cluster, "d0", "rank/decode/1", is_answering)
        assert cluster["p0"].pids() == prefill
        assert [len(cluster.list_restarts(group)) for group in ("prefill", "decode")] == [1, 1]
        assert all(count_tokens(cluster["d0"], port, "external_kv_transfer") > 0 for port in (6600, 6601))

        # The fault was on all the time, so no prompt has reached decode before this one.
        log = cluster.dir / "d0/log/rank-decode-0.log"
        assert FAULT not in log.read_text()
        body = {"model": "glm5", "prompt": "an ordinary prompt", "max_tokens": 1}
        cluster["d0"].request(f"http://{netns.address(1)}:6600/v1/completions", body)
        cluster.wait("the fault", lambda: FAULT in log.read_text(), 120)
        # An idle group hangs instead of exiting, because its engines meet before they read the first step's result.
        cluster.wait("a restart", lambda: len(cluster.list_restarts("decode")) == 2, READY_S)
