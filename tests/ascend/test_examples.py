"""The releases that a file of config/ names accept each of its ranks."""

import json
import re

import pytest

from tests.support.ascend import EXAMPLES, ROOT, WITHOUT_BACKEND, list_named_releases, render
from yrnode.config.load import load_cluster
from yrnode.config.ports import list_node_ports

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
WITHOUT_STORE = ROOT / "config" / "glm5-w8a8-a2-pd-8node-v2.yaml"


def list_ranks(path):
    components = [component for node in json.loads(path.read_text()) for component in node["components"]]
    return [component["name"] for component in components if component["name"].startswith("rank/")]


def assert_that_mooncake_uses_the_reserved_ports(notes):
    cluster = load_cluster(WITHOUT_STORE)
    nodes = {node.address: name for name, node in cluster.nodes.items()}
    announced = re.findall(r"(Mooncake|Mooncake's scheduler) announces (\S+):(\d+)", " ".join(notes))
    assert len(announced) == 2
    for what, address, port in announced:
        (use,) = (use for use in list_node_ports(cluster, nodes[address]) if use.first <= int(port) <= use.last)
        assert use.what.startswith(what)


def assert_that_the_connectors_have_started(result):
    if result["render"] == WITHOUT_STORE.stem:
        assert_that_mooncake_uses_the_reserved_ports(result["notes"])
        return
    assert "YuanrongBackend finds a stored key" in result["notes"]
    if "-pd-" in result["render"]:
        assert any(note.startswith("Mooncake announces 10.0.0.") for note in result["notes"])


def test_every_rank_is_accepted_and_its_connectors_start(lab, tmp_path):
    renders = [render(example, tmp_path) for example in EXAMPLES if lab.release in list_named_releases(example)]
    if not renders:
        pytest.skip("no example is for this release")
    # Without its backend, the store cannot be created.
    level = 1 if lab.release == WITHOUT_BACKEND else 2
    results = lab.probe(renders, level=level)
    found = {(result["render"], result["rank"]): (result["passed"], result["error"]) for result in results}
    assert found == {(path.stem, rank): (level, None) for path in renders for rank in list_ranks(path)}
    for path in renders:
        first, *others = (result["blocks"] for result in results if result["render"] == path.stem)
        assert others == [first] * len(others), f"the ranks of {path.stem} share their blocks"
    if level == 2:
        for result in results:
            assert_that_the_connectors_have_started(result)
