"""Two replicas with clients and certificates: their comparison, a drain from another node, and a lost machine."""

import contextlib
import http.client
import json
import re
import threading
import time
import urllib.request
from datetime import datetime

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.counting_client import open_url, read_traffic
from tests.support.routed_node import FAKE_PROXY
from tests.support.waiting import scale
from yrnode.programs.etcd.certificate_authority import issue_certificates

# A third of the defaults. In a shorter window, the slow replica would generate too few tokens to be compared.
WINDOWS = {"yrnode.model.traffic.WINDOW_S": 20.0, "yrnode.model.traffic.STEP_S": 10.0}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def nodes(faults):
    first = free_everywhere(2, 7)
    args = {"fake-token-time": 0.03, "fake-prefill-rate": 4000, "max-num-seqs": 4}
    groups = {
        "blue": fake_group({"n0": 1}, first + 4, args=args),
        "green": fake_group({"n1": 1}, first + 4, args=args | {"fake-faults": faults}),
    }
    router = {"node": "n0", "script": FAKE_PROXY, "port": first + 5, "groups": list(groups)}
    file = cluster_file(2, first=first, groups=groups, router=router)
    peer_ports = {f"nodes.{name}.api.peer_port": first + 6 for name in file["nodes"]}
    file = file.changed({"bin.python": "python", "etcd.tls": "./ca/all", **peer_ports})
    with cluster(file, 2, start=False) as found:
        issue_certificates(found.dir / "ca", {"all": [address(0), address(1)]})
        found.start()
        found.wait("both replicas", lambda: is_serving(found), 180)
        found.urls = [f"http://{address(i)}:{first + 4}/v1/completions" for i in range(2)]
        yield found


def is_serving(nodes):
    statuses = [node.status() for node in nodes.nodes.values()]
    return all(s.get("service", {}).get("state") == "serving" and not s["incidents"] for s in statuses)


@contextlib.contextmanager
def clients(url, count, tokens=20):
    ended = threading.Event()

    def ask():
        while not ended.wait(0.01):
            prompt = f"{time.time_ns()} a a a a "
            body = {"model": "demo", "prompt": prompt, "max_tokens": tokens, "ignore_eos": True, "stream": True}
            request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
            try:
                with open_url(request, timeout=scale(60)) as answer:
                    while answer.readline() and not ended.is_set():
                        pass
            except (OSError, http.client.HTTPException):
                return

    threads = [threading.Thread(target=ask) for _ in range(count)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        for thread in threads:
            thread.join(scale(60))


def list_problems(node):
    time.sleep(1)
    return [(p["kind"], p["component"], p["advice"]["action_needed"]) for p in node.status()["problems"]]


def test_a_slow_replica_is_named(nodes, faults):
    (faults / "0.engine").write_text("delay 0.3")
    with clients(nodes.urls[0], 3), clients(nodes.urls[1], 3):
        nodes.wait("the problem", lambda: ("slow-replica", "green", False) in list_problems(nodes["n1"]), 240)
        print(nodes["n1"].cli("status").stdout)
    (faults / "0.engine").unlink()
    assert nodes.list_restarts("green") == []


def count_steps(node):
    time.sleep(1)
    return len(read_traffic(node)["history"])


def test_a_lost_replica_is_one_incident_with_its_requests(nodes):
    with clients(nodes.urls[0], 2), clients(nodes.urls[1], 3, tokens=3000):
        steps = count_steps(nodes["n0"])
        nodes.wait("a whole step of samples", lambda: count_steps(nodes["n0"]) >= steps + 2, 120)
        nodes["n1"].kill_everything()
        (opened,) = nodes.wait("the incident", lambda: nodes["n0"].status()["incidents"])
    assert (opened["affected"], opened["advice"]["action_needed"]) == (["green"], True)
    nodes["n1"].start()
    nodes.wait("its end", lambda: is_serving(nodes))
    for node in nodes.nodes.values():
        print(node.cli("incidents").stdout)
        (incident,) = json.loads(node.get("/incidents")[1])
        assert (incident["name"], incident["state"], incident["includes"]) == (opened["name"], "closed", ["green/2"])
        report = json.loads(node.get("/availability")[1])
        print(*report["intervals"], sep="\n")
        (interval,) = [i for i in report["intervals"] if i["state"] != "serving" and not i["planned"]]
        apart = datetime.fromisoformat(interval["since"]) - datetime.fromisoformat(incident["began_at"])
        assert (interval["cause"]["incident"], abs(apart.total_seconds()) < 5) == (opened["name"], True)
        assert re.search(
            "^requests in flight on failed components: [34]$", node.cli("availability").stdout, re.MULTILINE
        )
    assert nodes["n0"].cli("incidents", "green/2").stdout.startswith(f"incident {opened['name']}: closed")


def test_a_machine_that_is_drained_from_another_node_and_switched_off_is_no_incident(nodes):
    """The last test, because the machine stays off."""

    def list_incidents():
        return [(incident["name"], incident["state"]) for incident in json.loads(nodes["n0"].get("/incidents")[1])]

    before = list_incidents()
    done = nodes["n0"].cli("drain", "n1", "--yes")
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "n1: stopped; all requests finished"), done
    assert nodes["n1"].component("rank/green/0")["state"] == "stopped"
    nodes["n1"].kill_everything()
    nodes.wait("a probe", lambda: "the machine responds" in json.dumps(nodes["n0"].status()["problems"]))
    assert list_incidents() == before
