"""The releases that a file of config/ names accept each of its ranks. They reject what they should."""

import json
import re
from fnmatch import fnmatch

import pytest

from tests.support.ascend import EXAMPLES, ROOT, list_named_releases, render
from tests.support.ascend_cluster import build_cluster_file, build_group, build_prefill_decode_file
from yrnode.config.load import load_cluster
from yrnode.config.ports import list_node_ports

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
GUIDE = ROOT / "config" / "glm5-w8a8-a2-pd-8node.yaml"
WITHOUT_STORE = ROOT / "config" / "glm5-w8a8-a2-pd-8node-v2.yaml"
OLD_MODULE = "vllm_ascend.distributed.mooncake_connector"


def list_ranks(path):
    components = [component for node in json.loads(path.read_text()) for component in node["components"]]
    return [component["name"] for component in components if component["name"].startswith("rank/")]


def probe_examples(lab, directory, level, ranks=("*",), examples=EXAMPLES):
    renders = [render(example, directory) for example in examples if lab.release in list_named_releases(example)]
    if not renders:
        pytest.skip("no such example is for this release")
    results = lab.probe(renders, level=level, ranks=ranks)
    found = {(result["render"], result["rank"]): (result["passed"], result["error"]) for result in results}
    expected = [
        (path.stem, rank)
        for path in renders
        for rank in list_ranks(path)
        if any(fnmatch(rank, pattern) for pattern in ranks)
    ]
    assert found == dict.fromkeys(expected, (level, None))
    return results


def test_the_configuration_of_every_rank_is_accepted(lab, tmp_path):
    probe_examples(lab, tmp_path, level=1)


@pytest.mark.releases("0.23.0.post1", "0.26.0rc1")
def test_the_connectors_of_every_rank_start(lab, tmp_path):
    for result in probe_examples(lab, tmp_path, level=2):
        assert "YuanrongBackend finds a stored key" in result["notes"]
        if "-pd-" in result["render"]:
            assert any(note.startswith("Mooncake announces 10.0.0.") for note in result["notes"])


@pytest.mark.releases("0.23.0.post1", "0.26.0rc1")
def test_the_store_of_a_guide_finds_a_key_in_a_real_worker(lab, tmp_path):
    (result,) = probe_examples(lab, tmp_path, level=2, ranks=["rank/prefill/0"], examples=[GUIDE])
    assert "YuanrongBackend finds a stored key" in result["notes"]


@pytest.mark.releases(*list_named_releases(WITHOUT_STORE))
def test_the_connectors_without_the_store_start_on_the_ports_that_yrnode_reserves(lab, tmp_path):
    cluster = load_cluster(WITHOUT_STORE)
    nodes = {node.address: name for name, node in cluster.nodes.items()}
    for result in probe_examples(lab, tmp_path, level=2, examples=[WITHOUT_STORE]):
        announced = re.findall(r"(Mooncake|Mooncake's scheduler) announces (\S+):(\d+)", " ".join(result["notes"]))
        assert len(announced) == 2
        for what, address, port in announced:
            (use,) = (use for use in list_node_ports(cluster, nodes[address]) if use.first <= int(port) <= use.last)
            assert use.what.startswith(what)


def test_the_old_module_of_mooncake_is_rejected(lab, tmp_path):
    cluster_file = tmp_path / "cluster.yaml"
    cluster_file.write_text(str(build_prefill_decode_file(lab)))
    path = render(cluster_file, tmp_path)
    connector = r"\"kv_connector\":\"MooncakeConnectorV1\""
    path.write_text(
        path.read_text().replace(connector, rf"{connector},\"kv_connector_module_path\":\"{OLD_MODULE}\"")
    )
    (result,) = lab.probe([path], ranks=["rank/prefill/0"])
    if lab.release == "0.18.0":
        # It ignores the module of a connector that it knows.
        assert result["error"] is None
    else:
        assert f"No module named '{OLD_MODULE}'" in result["error"]


def test_a_dense_model_with_external_data_parallelism_is_rejected(lab, tmp_path):
    # The probe replaces the model after the command line was rendered for one with experts.
    cluster_file = tmp_path / "cluster.yaml"
    cluster_file.write_text(str(build_cluster_file(lab, {"serve": build_group(lab, {"n0": 2}, model="moe")})))
    (result,) = lab.probe([render(cluster_file, tmp_path)], model="dense", ranks=["rank/serve/1"])
    if lab.release == "0.18.0":
        assert result["error"] is None
    else:
        assert "Non-MoE models do not support external data parallel" in result["error"]
