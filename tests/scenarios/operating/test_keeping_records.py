"""A node loses its power or its disk, and the keys, the revisions, the usage and the history remain."""

import contextlib
import json
import os
import shutil
import signal
import urllib.error
import urllib.request

import pytest

from tests.interface.described_json import list_violations
from tests.interface.real_answers import SocketConnection
from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere, node_file
from tests.support.node import yrnode
from tests.support.ports import allocate_ports
from tests.support.rank_client import ask
from tests.support.relayed_node import FAKE, relayed
from tests.support.revisions import apply_changes
from tests.support.synced_disk import SyncedDisk
from tests.support.usage import StoppedRelay
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
RANK = "rank/serve/0"
REBOOT_S = 300
OFF_S = 3 * 3600


def run(node, command, *arguments):
    """Return the command's JSON. That of a backup and of keys must match its schema."""
    done = node.cli(*command.split(), *map(str, arguments), "--yes", "-o", "json")
    assert done.returncode == 0, done.stderr + node.tail()
    result = json.loads(done.stdout)
    assert not command.startswith(("backup", "restore", "keys")) or not list_violations(command, [result])
    return result


def request(node, route, **body):
    with contextlib.closing(SocketConnection(node.dir / "n0/run/yrnode.sock")) as connection:
        connection.request("POST", f"/control/{route}", json.dumps(body))
        return json.load(connection.getresponse())


def complete(node, key=""):
    """Return the HTTP status of a completion."""
    try:
        ask(node.url, scale(60), key=key, max_tokens=1)
    except urllib.error.HTTPError as error:
        with error:
            return error.code
    return 200


def test_a_single_node_is_rebuilt_from_its_backup(tmp_path):
    """It was never deployed. The tests of `deploy` have the way over ssh."""
    with relayed({"serve": {**FAKE, "model": "demo"}}) as node:
        node.wait_for_state()
        keys = [run(node, "keys add", name)["key"] for name in ("team-a", "former")]
        run(node, "rollout", "--traffic-check=off")
        run(node, "keys revoke", "former")
        apply_changes(node, {"router.relay": {"processes": 1}})
        keys.append((node.home / "generated-api-key").read_text().strip())
        node.wait("a closed endpoint", lambda: complete(node) == 401)
        assert [complete(node, key) for key in keys] == [200, 401, 200]
        history = run(node, "config", "history")
        listed = run(node, "keys list", "--all")["keys"]
        usage = run(node, "requests", "--usage", "--since=3h")["keys"]
        assert "team-a" in [key["key_name"] for key in usage]
        made = run(node, "backup", tmp_path)
        assert (made["keys"], made["revision"], made["lacks"]) == (["team-a"], 3, [])

        node.kill_everything()
        shutil.rmtree(node.dir / "n0")
        node.config.unlink()
        assert run(node, "restore", made["path"])["next"] == f"start yrnode: yrnode run --config {node.config}"
        node.start()
        node.wait_for_state()
        node.wait("the restore", lambda: not any(node.home.glob("restore-*")))
        assert run(node, "requests", "--usage", "--since=3h")["keys"] == usage
        assert [complete(node, key) for key in keys] == [200, 401, 200]
        assert run(node, "keys list", "--all")["keys"] == listed
        restored = run(node, "config", "history")
        assert [each["id"] for each in restored[:-1]] == [each["id"] for each in history]
        config = node.status()["config"]
        assert (config["revision"], restored[-1]["changes"]) == (4, [])
        assert [(target["revision"], target["pending"]) for target in config["targets"]] == [(4, False)] * 3
        assert not node.find_events("group-restarting")

        merged = run(node, "restore", made["path"])["merged"]
        assert not any(merged.values()), merged
        exported = request(node, "export-records")
        assert not list_violations("POST /control/export-records", [exported])
        assert "not of" in request(node, "merge-records", **{**exported["records"], "cluster": "other"})["error"]

        # The restore may also come after the first start.
        node.kill_everything()
        shutil.rmtree(node.dir / "n0")
        node.start()
        node.wait_for_state()
        pids = node.pids()
        merged = run(node, "restore", made["path"])["merged"]
        assert (merged["added_keys"], merged["revisions"]) == (["team-a"], 2)
        assert any("keeps its own API key" in line for line in merged["warnings"])
        assert run(node, "requests", "--usage", "--since=3h")["keys"] == usage
        assert [each["number"] for each in run(node, "config", "history")] == [1, 2, 3, 4]
        assert node.pids() == pids
        # On loopback, the new cluster has begun without a key.
        assert any("rollout" in line for line in merged["warnings"])
        run(node, "apply", "--rollout", "--traffic-check=off")
        node.wait("a closed endpoint", lambda: complete(node) == 401)
        assert [complete(node, key) for key in keys] == [200, 401, 401]


@pytest.mark.windows({"yrnode.features.requests.feature.PERIOD_S": 2.0})
def test_a_wiped_node_gets_its_usage_back():
    """It has the only relay, and the cluster has no certificates."""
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
        remote_log = nodes["n1"].cli("logs", "rank/serve/0")
        assert (remote_log.returncode, "on n0" in remote_log.stderr) == (2, True), "no node can read another's files"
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


def read_availability(node):
    return json.loads(node.get("/availability")[1])


def boot(node, disk, ahead_s):
    shutil.rmtree(node.dir / "run", ignore_errors=True)
    node.start(prefix=disk.build_prefix(f"boot-{ahead_s}", ahead_s))
    node.wait_ready()
    node.wait("service", lambda: [i for i in read_availability(node)["intervals"][-1:] if i["state"] == "serving"])


def test_the_records_survive_a_reboot_and_a_power_cut():
    """These are the steps of tests/arm, with a simulated disk, boot and clock."""
    router = {"node": "n0", "port": allocate_ports(2), "kind": "relay", "groups": ["serve"]}
    with yrnode(node_file(1, router=router), start=False) as node:
        disk = SyncedDisk(node.home)
        boot(node, disk, 0)
        assert node.stop() == 0
        boot(node, disk, REBOOT_S)
        print(node.cli("availability").stdout)
        assert read_availability(node)["not_serving"]["planned_s"] > REBOOT_S
        outages = [i for i in read_availability(node)["intervals"] if i["state"] == "not-serving"]
        assert "yrnode was shut down" in outages[0]["cause"]["text"]
        numbers = [event["seq"] for event in node.events()]
        assert numbers == list(range(1, len(numbers) + 1))

        os.kill(node.pids()[RANK], signal.SIGKILL)
        node.wait_for_event(RANK, "ready", numbers[-1])
        node.wait_ready()
        events = node.events()
        node.wait("the sync", lambda: b'"seq": %d,' % events[-1]["seq"] in disk.read_synced()["events.jsonl"])
        node.kill_everything()
        disk.cut_power()
        boot(node, disk, REBOOT_S + OFF_S)
        print(node.cli("availability").stdout)
        assert [event for event in node.events() if event["seq"] <= events[-1]["seq"]] == events
        assert read_availability(node)["not_serving"]["unplanned_s"] > OFF_S
