"""A start is stopped, held up or fails. Each test needs the first start of a node, and so has its own."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scenarios.ranks.observations import QUICK_RESTARTS, find_port_holder, write_script
from tests.support import faulty_daemon, netns
from tests.support.cluster_file import cluster_file, node_file
from tests.support.node import BIN, yrnode
from tests.support.vllm_package import install_fake_vllm
from tests.support.waiting import repeat_for, scale
from yrnode.model.cause import Reason
from yrnode.node.reporting.start_tracker import RANK_STARTS_FILE, StartsByRank
from yrnode.store.saved_file import SavedFile

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
RANK = "rank/serve/0"


@pytest.mark.parametrize("component", ["etcd", "worker", RANK])
def test_a_stop_during_a_start_leaves_no_processes(component):
    with yrnode(node_file(ranks=1, cache=component == "worker")) as node:
        node.wait_for_event(component, "starting")
        assert node.stop() == 0
        assert node.left() == []


def start_with_internal_error(node, function, when):
    (node.dir / "fault").touch()
    node.start(prefix=faulty_daemon.build_prefix(function, when))
    assert faulty_daemon.MESSAGE in node.wait_for_event("yrnode", "task-failed")["message"]


def test_a_daemon_that_cannot_watch_etcd_reports_it_and_leaves_nothing():
    with yrnode(node_file(), start=False) as node:
        start_with_internal_error(node, "yrnode.process.instance:Instance.watch_launched", "before")
        assert node.wait_for_event("etcd", "stopping")["reason"] == Reason.INTERNAL_ERROR.value
        assert (node.stop(), node.left()) == (0, [])


@pytest.mark.parametrize(
    "function", ["yrnode.process.standby:launch_instance", "yrnode.programs.health_checks:create_check"]
)
def test_a_node_becomes_ready_when_an_internal_error_has_ended(function):
    with yrnode(node_file(1).changed({"groups.serve.standby": True}), start=False) as node:
        start_with_internal_error(node, function, "after")
        (node.dir / "fault").unlink()
        node.wait_ready()
        assert (node.stop(), node.left()) == (0, [])


def list_starts(node):
    return json.loads(node.get("/starts")[1] or "{}").get(RANK, {}).get("starts", [])


def wait_for_saved(node, count):
    file = SavedFile(node.home / RANK_STARTS_FILE, StartsByRank)
    node.wait(f"{count} starts", lambda: len((file.load() or {}).get(RANK, ())) == count)


def wait_for_percentage(node):
    node.wait("the percentage", lambda: (node.component(RANK).get("progress") or {}).get("percent") == 40)


def test_the_phases_of_a_start_are_shown_live_and_survive_the_daemon(tmp_path):
    hold, program = tmp_path / "hold", tmp_path / "vllm"
    write_script(
        program,
        'echo "Loading pt checkpoint shards:  40% Completed | 2/5"\n'
        f'while [ -e {hold} ]; do sleep 0.1; done\nexec {BIN}/python -m yrnode.fake_vllm "$@"',
    )
    with yrnode(node_file(ranks=1, bin={"vllm": program}, restarts=QUICK_RESTARTS)) as node:
        wait_for_saved(node, 1)
        (first,) = list_starts(node)
        assert list(first["phases"]) == ["imports", "weights", "warm-up", "first-answer"]
        assert sum(first["phases"].values()) == pytest.approx(node.component(RANK)["start_duration_s"], abs=0.05)

        hold.touch()
        os.kill(node.pids()[RANK], signal.SIGKILL)
        wait_for_percentage(node)
        assert "loading weights: 40 %" in node.cli("status").stdout
        assert f"start of {RANK}: imports " in node.cli("incidents").stdout
        metrics = node.get("/metrics")[1]
        assert 'start_phase="weights"' in metrics
        assert re.search(r"yrnode_start_weights_ratio\{.*\} 0.4\n", metrics)

        os.kill(node.pids()[RANK], signal.SIGKILL)
        wait_for_saved(node, 2)
        wait_for_percentage(node)
        node.kill()
        node.start()
        wait_for_percentage(node)
        hold.unlink()
        wait_for_saved(node, 3)
        adopted, aborted, saved = json.loads(node.cli("starts", "serve", "-o", "json").stdout)[RANK]["starts"]
        assert saved == {**first, "outcome": "ready", "incident": None}
        assert (aborted["outcome"], aborted["position"]) == ("aborted", {"phase": "weights", "percent": 40})
        assert (adopted["outcome"], adopted["phases"]) == ("ready", {})
        assert json.loads(node.get("/incidents?name=serve/2")[1])["starts"] == [adopted, aborted]
        assert node.cli("starts", "other").returncode == 2


FAILING_START = """case "$*" in serve*--port*)
  echo "$VLLM_CACHE_ROOT" >> {directory}/roots
  if [ -e "$VLLM_CACHE_ROOT/damaged" ] || [ -e {directory}/broken ]; then
    echo "SyntaxError: invalid syntax"; exit 1
  fi
esac
"""


def test_damaged_compiled_files_are_avoided_and_a_changed_host_is_named(tmp_path):
    program = install_fake_vllm(tmp_path, "0.32.0")
    program.write_text(program.read_text().replace("FAKE", FAILING_START.format(directory=tmp_path) + "FAKE", 1))
    file = node_file(ranks=1, bin={"vllm": program}, restarts=QUICK_RESTARTS)
    with yrnode(file, ready=True) as node:

        def list_roots():
            return (tmp_path / "roots").read_text().split()

        def find_advice():
            texts = (incident["advice"]["text"] for incident in node.status().get("incidents", ()))
            return next((text for text in texts if "compiled files failed" in text), "")

        (shared,) = list_roots()
        Path(shared, "damaged").touch()
        os.kill(node.component(RANK)["pid"], signal.SIGKILL)
        node.wait("the kept directory", lambda: list(Path(shared).parent.glob("*/kept")))
        *earlier, own = list_roots()
        assert earlier == [shared] * 3
        assert Path(shared, "damaged").exists()
        assert "empty directory" in str(node.find_events("group-restarting")[-1])
        assert "pending" not in node.cli("status").stdout

        node.stop()
        (tmp_path / "broken").touch()
        (tmp_path / "lib/python3.11/site-packages/numpy-9.0.dist-info").mkdir()
        program.touch()
        node.start()
        advice = node.wait("the advice", find_advice, 120)
        assert f"before; changed since: numpy none -> 9.0, {program};" in advice
        (tmp_path / "broken").unlink()
        node.wait_ready()
        assert [root == own for root in list_roots()[4:8]] == [True, True, False, True]


CLIENT = """
import socket, struct, sys
server = socket.create_server(("127.0.0.1", 900))
client = socket.create_connection(("127.0.0.1", 900), source_address=("10.77.0.1", int(sys.argv[1])))
# Without TIME_WAIT, which would keep the port for another minute.
client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.windows(
    {
        "yrnode.policy.ranks.stuck_starts.SHOWN_AFTER_S": 1.0,
        "yrnode.node.runner.start_preparation.MAX_CLEANUP_DELAY_S": 0.5,
    }
)
def test_a_rank_waits_for_a_port_that_a_client_got_from_the_ephemeral_range():
    first, rank_port = 21000, 21004
    with contextlib.ExitStack() as stack:
        namespace = stack.enter_context(contextlib.closing(netns.Switch(["n0"]))).nodes["n0"]
        namespace.run("sh", "-c", "echo 1024 65535 > /proc/sys/net/ipv4/ip_local_port_range")
        # Otherwise a connection of the stack itself would take one of its other ports now and then.
        namespace.run("sh", "-c", "echo 21000-21003,21005 > /proc/sys/net/ipv4/ip_local_reserved_ports")
        argv = [*namespace.prefix, sys.executable, "-c", CLIENT, str(rank_port)]
        client = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert client.stdout
        assert client.stdout.readline()
        node = netns.NetNode(cluster_file(1, ranks=2, at=netns.address, first=first), "n0")
        node.namespace = namespace
        stack.callback(node.close)

        argv = [*namespace.prefix, str(BIN / "yrnode"), "check", "--config", str(node.config), "-o", "json"]
        checks = json.loads(subprocess.run(argv, capture_output=True, check=True, timeout=scale(60)).stdout)["checks"]
        warnings = [check["name"] for check in checks if check["severity"] == "warning"]
        assert (warnings.count("port range"), warnings.count("ports")) == (2, 1)

        node.start()
        cause = node.wait("the rank waits", lambda: find_port_holder(node, RANK), 90)
        assert all(part in cause for part in (f"pid {client.pid} (", "127.0.0.1:900", "ip_local_reserved_ports"))
        for _ in repeat_for(3):
            assert find_port_holder(node, RANK)
        assert client.poll() is None
        client.communicate()
        assert node.wait_ready(150)["groups"]["serve"]["failures"] == 0
