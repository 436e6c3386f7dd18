"""The real releases accept every rank of the files in config/, and reject what they should."""

import json
import subprocess
from fnmatch import fnmatch

import pytest

from tests.support.ascend import ROOT
from tests.support.ascend_cluster import build_cluster_file, build_group
from tests.support.node import BIN

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
EXAMPLES = sorted((ROOT / "config").glob("*.yaml"))
OLD_MODULE = "vllm_ascend.distributed.mooncake_connector"


def render(cluster_file, directory):
    words = [BIN / "yrnode", "render", "--all", "-o", "json", "--config", cluster_file]
    path = directory / f"{cluster_file.stem}.json"
    path.write_bytes(subprocess.run(words, capture_output=True, check=True, timeout=60).stdout)
    return path


def list_ranks(path):
    components = [component for node in json.loads(path.read_text()) for component in node["components"]]
    return [component["name"] for component in components if component["name"].startswith("rank/")]


def probe_examples(lab, directory, level, ranks=("*",)):
    renders = [render(example, directory) for example in EXAMPLES]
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


@pytest.mark.parametrize(
    "ranks",
    [pytest.param(["*/0", "*/1"], marks=pytest.mark.ci, id="first"), pytest.param(["*/[2-9]", "*/??"], id="others")],
)
def test_the_connectors_of_every_rank_start_after_the_cure(cured_lab, tmp_path, ranks):
    for result in probe_examples(cured_lab, tmp_path, level=2, ranks=ranks):
        assert "YuanrongBackend finds a stored key" in result["notes"]
        if "-pd-" in result["render"]:
            assert any(note.startswith("Mooncake announces 10.0.0.") for note in result["notes"])


def test_the_old_module_of_mooncake_is_rejected(lab, tmp_path):
    path = render(ROOT / "config" / "glm5-w8a8-a2-pd-8node.yaml", tmp_path)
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
    cluster_file.write_text(build_cluster_file(lab, {"serve": build_group(lab, {"n0": 2}, model="moe")}))
    (result,) = lab.probe([render(cluster_file, tmp_path)], model="dense", ranks=["rank/serve/1"])
    if lab.release == "0.18.0":
        assert result["error"] is None
    else:
        assert "Non-MoE models do not support external data parallel" in result["error"]
