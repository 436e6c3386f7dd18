"""The usage survives the loss of the disk of the only relay's node, also in a cluster without certificates."""

import json
import shutil
import urllib.request

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.usage import StoppedRelay

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_wiped_node_gets_its_usage_back():
    first = free_everywhere(2, 6)
    groups = {"serve": fake_group({"n0": 1}, first + 4, args={"served-model-name": "demo"})}
    file = cluster_file(2, first=first, groups=groups, router={"node": "n1", "kind": "relay", "port": first + 5})

    def send(tokens):
        nodes.wait("the service", lambda: nodes["n1"].status().get("service", {}).get("state") == "serving", 180)
        body = json.dumps({"model": "demo", "prompt": "a", "max_tokens": tokens, "ignore_eos": True}).encode()
        url = f"http://{address(1)}:{first + 5}/v1/completions"
        urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})).close()

    def read_report(node):
        report = json.loads(nodes[node].cli("requests", "--usage", "--since", "30d", "-o", "json").stdout)
        return report | {"tokens": sum(key["completion_tokens"] for key in report.get("keys", ()))}

    with cluster(file, 2, ready=True) as nodes:
        send(3)
        assert read_report("n1")["tokens"] == 3
        nodes.wait("the copy", lambda: StoppedRelay(nodes["n0"].home).sum_stored() == 3)
        nodes["n1"].kill_everything()
        shutil.rmtree(nodes.dir / "n1")
        report = read_report("n0")
        assert (report["tokens"], list(report["missing_nodes"]), list(report["copied_nodes"])) == (3, ["n1"], ["n1"])
        nodes["n1"].start()
        send(4)
        report = nodes.wait("the refill", lambda: (found := read_report("n1"))["gaps"] and found, 120)
        [gap] = report["gaps"]
        assert (report["tokens"], gap["node"], "after the last copy" in gap["reason"]) == (7, "n1", True)
