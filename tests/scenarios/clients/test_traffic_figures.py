"""Two replicas behind a router, with certificates: any node shows their traffic, and Prometheus finds them."""

import json
import re

import pytest

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import RARE_TESTS, address, cluster_file, fake_group, free_everywhere, name_nodes
from tests.support.counting_client import compare_with_client, read_traffic, stream_answer
from tests.support.node import manage
from tests.support.prometheus import expressions, needs_prometheus, prometheus
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import FAKE_PROXY
from tests.support.shared_stack import shared_stack
from yrnode.programs.etcd.certificate_authority import issue_certificates

WINDOW_S = 20.0
pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.model.traffic.STEP_S": 5.0, "yrnode.model.traffic.WINDOW_S": WINDOW_S}),
]


class ClusterWithSpare(RunningCluster):
    def wait_ready(self, seconds=180):
        """The spare itself is never ready."""
        self.wait("both replicas", lambda: self["n2"].status().get("service", {}).get("state") == "serving", seconds)


@shared_stack
def nodes():
    first = free_everywhere(3, 7)
    groups = {
        name: fake_group({node: 1}, first + 4, args={"fake-token-time": 0.005})
        for name, node in (("blue", "n0"), ("green", "n1"))
    }
    router = {"node": "n0", "script": FAKE_PROXY, "port": first + 5, "groups": list(groups)}
    file = cluster_file(3, first=first, groups=groups, router=router, spares=["n2"])
    peer_ports = {f"nodes.{name}.api.peer_port": first + 6 for name in file["nodes"]}
    file = file.changed({"bin.python": "python", "etcd.tls": "./ca/all", **peer_ports})
    with manage(ClusterWithSpare(file, name_nodes(3)), start=False) as found:
        issue_certificates(found.dir / "ca", {"all": [address(i) for i in range(3)]})
        found.start()
        yield found


@pytest.mark.usefixtures("unused_stack")
def test_the_tests_of_yrnode_are_no_traffic(nodes):
    # Four steps include canaries, a calibration and two tests of the router.
    nodes.wait("some tests", lambda: len(read_traffic(nodes["n2"])["history"]) >= 4, 120)
    traffic = read_traffic(nodes["n2"])
    assert traffic["missing_nodes"] == {}
    assert [traffic["total"][key] for key in ("requests_per_s", "tokens_per_s", "first_token_s")] == [0, 0, None]


def test_a_node_without_ranks_shows_what_a_client_counts(nodes):
    # A sample may hold back requests during a test of yrnode, which would be too many for the short window.
    apply_changes(nodes["n2"], {"checks": RARE_TESTS})
    (endpoint,) = compare_with_client(nodes["n2"], window_s=WINDOW_S)["endpoints"]
    text = nodes["n2"].cli("status").stdout
    print(text)
    assert re.search(rf"^demo +{endpoint['url']}$", text, re.MULTILINE)
    assert re.search(r"^n2 +up \(spare\)", text, re.MULTILINE)
    assert "rank/green/0 on n1: ready" in nodes["n2"].cli("status", "rank/green/0").stdout
    apply_changes(nodes["n2"], {"checks": {}})


@needs_prometheus
@pytest.mark.usefixtures("ruined_stack")
def test_prometheus_finds_the_ranks_also_on_a_spare(nodes):
    (endpoint,) = read_traffic(nodes["n0"])["endpoints"]
    queries = [e.replace("$node", ".*").replace("$__rate_interval", "1m") for e in expressions() if "vllm:" in e]
    with prometheus(discovery=f"http://{nodes['n0'].api}/prometheus/targets") as server:

        def list_nodes(job):
            return sorted(series["metric"]["node"] for series in server.query(f'up{{job="{job}"}} == 1'))

        def has_data(query):
            return any(series["value"][1] != "NaN" for series in server.query(query))

        nodes.wait("all daemons", lambda: list_nodes("yrnode") == ["n0", "n1", "n2"])
        nodes.wait("both ranks", lambda: list_nodes("vllm") == ["n0", "n1"])
        assert len(queries) == 10
        nodes.wait("data", lambda: stream_answer(endpoint, 4) and all(map(has_data, queries)))
        nodes["n1"].kill_everything()
        nodes.wait("its absence", lambda: nodes["n0"].status()["peers"]["n1"]["up"] is False)
        traffic = json.loads(nodes["n0"].cli("status", "-o", "json").stdout)["traffic"]
        assert (list(traffic["missing_nodes"]), traffic["groups"]["green"]["requests_per_s"]) == (["n1"], None)
        run_command(nodes["n0"], "replace", "n1", "n2", "--force")
        nodes.wait("the spare's rank", lambda: list_nodes("vllm") == ["n0", "n2"])
