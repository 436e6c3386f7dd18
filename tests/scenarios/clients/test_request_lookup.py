"""The ID of a response finds its request from another node, whose relay runs as another user."""

import json
import os
import shutil
import signal
import tarfile

import pytest

from tests.interface.described_json import list_violations
from tests.support.accounts import opened, system_users, users_of
from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.relay import open_client
from tests.support.revisions import apply_changes
from tests.support.shared_stack import shared_stack
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.relay.protocol.access_log import DIRECTORY

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
ARGS = {"served-model-name": "demo", "fake-token-time": 0.05, "api-key": ["sk-the-first", "sk-the-second"]}
HEADERS = {"Authorization": "Bearer sk-the-second", "X-Forwarded-For": "192.0.2.7"}


@shared_stack
def nodes():
    user = system_users()[0]
    first = free_everywhere(2, 7)
    groups = {name: fake_group({f"n{i}": 1}, first + 4, args=ARGS) for i, name in enumerate(("blue", "green"))}
    router = {"node": "n0", "kind": "relay", "port": first + 5, "groups": list(groups), "user": user}
    file = cluster_file(2, first=first, groups=groups, router=router)
    peer_ports = {f"nodes.{name}.api.peer_port": first + 6 for name in file["nodes"]}
    with cluster(file.changed({"etcd.tls": "./ca/all", **peer_ports}), 2, start=False) as found:
        issue_certificates(found.dir / "ca", {"all": [address(0), address(1)]})
        for node in found.nodes.values():
            node.start(prefix=opened(node))
        found.wait("both replicas", lambda: found["n1"].status().get("service", {}).get("state") == "serving", 180)
        assert users_of({"router": found["n0"].pids()["router"]}) == {"router": user}
        found.url = f"http://{address(0)}:{first + 5}/v1/completions"
        yield found


async def send_stream(nodes, tokens=2, on_line=lambda number: None):
    """Return the ID of the response."""
    body = {"model": "demo", "prompt": "a tale", "max_tokens": tokens, "ignore_eos": True, "stream": True}
    async with open_client() as http, http.post(nodes.url, json=body, headers=HEADERS) as response:
        lines = []
        async for line in response.content:
            lines.append(line)
            on_line(len(lines))
        assert lines[-2] == b"data: [DONE]\n"
        return response.headers["X-Request-Id"]


def find_request(nodes, request_id):
    nodes.wait("the request", lambda: nodes["n1"].cli("requests", request_id).returncode == 0)
    summary = json.loads(nodes["n1"].cli("requests", request_id, "-o", "json").stdout)
    assert not list_violations("requests", [summary])
    [request] = summary["latest"]
    return request


@pytest.mark.usefixtures("unused_stack")
async def test_a_resumed_stream_has_both_attempts(nodes):
    ranks = nodes["n0"].pids() | nodes["n1"].pids()
    # The next turn of a conversation gets the same rank.
    first = find_request(nodes, await send_stream(nodes))["attempts"][0]["rank"]

    def kill_rank(number):
        if number == 20:
            os.kill(ranks[first], signal.SIGKILL)

    request_id = await send_stream(nodes, 60, kill_rank)
    request = find_request(nodes, request_id)
    assert (request["node"], request["key"], request["outcome"]) == ("n0", 2, "completed")
    broken, *_, last = request["attempts"]
    assert (broken["rank"], broken["outcome"], last["outcome"]) == (first, "reset", "completed")
    assert min(broken["events"], last["events"]) > 0
    text = nodes["n1"].cli("requests", request_id).stdout
    assert (broken["rank"] in text, last["rank"] in text) == (True, True)
    # The daemons' own tests are not listed.
    assert json.loads(nodes["n1"].cli("requests", "-o", "json").stdout)["count"] == 2


async def test_a_removed_directory_returns_and_new_gateways_need_no_restart(nodes):
    node = nodes["n0"]
    relay = node.pids()["router"]
    directory = nodes.dir / "n0/log" / DIRECTORY
    shutil.rmtree(directory)
    apply_changes(node, {"router.gateways": ["127.0.0.0/8"]})
    nodes.wait("the directory", lambda: directory.exists() and directory.stat().st_uid != 0)
    assert find_request(nodes, await send_stream(nodes))["address"] == "192.0.2.7"
    assert node.pids()["router"] == relay

    archive = nodes.dir / "support.tar.gz"
    assert node.cli("collect", str(archive)).returncode == 0
    with tarfile.open(archive) as files:
        assert not [each.name for each in files if each.isfile() and b"192.0.2.7" in files.extractfile(each).read()]


@pytest.mark.usefixtures("ruined_stack")
async def test_lines_that_cannot_be_written_are_counted_and_reported(nodes):
    node = nodes["n0"]
    directory = nodes.dir / "n0/log" / DIRECTORY
    directory.chmod(0)
    await send_stream(nodes)
    metric = 'yrnode_relay_dropped_log_lines_total{node="n0",reason="disk"} 1.0'
    nodes.wait("the metric", lambda: metric in node.get("/metrics")[1])
    nodes.wait("the problem", lambda: "has dropped lines of the access log" in node.cli("status").stdout)
