"""A node with etcd, the cache and two ranks recovers from faults of its daemon, its ports and its programs."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.scenarios.ranks.observations import (
    QUICK_RESTARTS,
    count_failures,
    expect_restart,
    find_port_holder,
    get_generation,
    get_last_event_number,
    list_events_after,
    wait_for_generation,
    write_script,
)
from tests.support import vllm
from tests.support.cluster_file import node_file
from tests.support.node import BIN, open_url, yrnode
from tests.support.rank_client import check, url
from tests.support.revisions import read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.programs.base.spec.inherited_variables import REPORTED_PREFIXES

WINDOWS = {
    "yrnode.node.runner.start_preparation.MAX_CLEANUP_DELAY_S": 0.5,
    "yrnode.programs.vllm.checks.engine_progress.IDLE_SAMPLE_PERIOD_S": 2.0,
}
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.windows(WINDOWS)]
RANKS = ("rank/serve/0", "rank/serve/1")
LINK = "tcp://10.0.0.2:8000"
UNWANTED = {
    "ETCD_NAME": "x",
    "ETCD_DATA_DIR": "/tmp/yrt-never",
    "ETCD_LISTEN_CLIENT_URLS": "http://127.0.0.1:1",
    "ETCDCTL_ENDPOINTS": "http://127.0.0.1:1",
    # Kubernetes sets them in every container, for services with these names.
    "ETCD_PORT": "tcp://10.0.0.1:2379",
    "ETCD_SERVICE_HOST": "10.0.0.1",
    "VLLM_PORT": LINK,
    "VLLM_SERVICE_PORT": "8000",
}
"""Variables in the environment of the daemon."""
SCRIPTED = {"ETCD_CLIENT_PORT": "35440", "ETCD_IP": "10.0.0.7", "VLLM_PORT": "27000"}
"""Variables of the script in `env_from`."""


def install_wrapper(node, name, flags=""):
    real = shutil.which(name) or BIN / name
    (node.dir / "bin").mkdir(exist_ok=True)
    return write_script(node.dir / "bin" / name, f'[ "$1" = --version ] || set -- "$@" {flags}\nexec {real} "$@"')


@shared_stack
def node():
    """Its ranks restart with their worker. Its etcd is a wrapper."""
    changes = {
        "bin.etcd": "./bin/etcd",
        "datasystem.on_worker_restart": "group",
        "groups.serve.env.FAKE_VLLM_VERSION": "0.18.0",
    }
    file = node_file(cache=True, args={"reasoning-parser": "glm45"}, env_from=["./set.sh"], restarts=QUICK_RESTARTS)
    with yrnode(file.changed(changes), start=False) as node:
        (node.dir / "set.sh").write_text("".join(f"export {name}={value}\n" for name, value in SCRIPTED.items()))
        install_wrapper(node, "etcd")
        node.start(UNWANTED)
        node.wait_ready()
        assert [event for event in node.events() if event["type"] in ("stopping", "failed", "action-failed")] == []
        yield node


def read_environment(pid):
    text = Path(f"/proc/{pid}/environ").read_text(errors="replace")
    return dict(entry.partition("=")[::2] for entry in text.split("\0") if "=" in entry)


def test_components_inherit_no_variables_and_ranks_get_those_of_env_from(node):
    own = {name: value for name, value in os.environ.items() if not name.startswith(REPORTED_PREFIXES)}
    argv = [BIN / "yrnode", "check", "--config", node.config]
    output = subprocess.check_output(argv, env=own | UNWANTED, text=True, timeout=scale(60))
    # VLLM_PORT is not reported, because the script sets it.
    names = ", ".join(sorted(UNWANTED.keys() - {"VLLM_PORT"}))
    assert f"variables of yrnode's own environment are dropped: {names}; " in output
    assert "env_from sets ETCD_CLIENT_PORT, ETCD_IP: " in output
    assert LINK not in output, "values may be secrets"

    for name, main_pid in node.pids().items():
        pids = [process.pid for process in vllm.session(main_pid)]
        assert main_pid in pids
        for pid in pids:
            found = {key: value for key, value in read_environment(pid).items() if key in UNWANTED | SCRIPTED}
            assert found == (SCRIPTED if name in RANKS else {}), (name, pid)
    assert not Path(UNWANTED["ETCD_DATA_DIR"]).exists()
    assert (node.dir / "state/etcd/member").is_dir()


def request_short_chat(base):
    """Send the request of the deployment guides' vllm_probe.py, and return the message of its answer."""
    body = {"model": "demo", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{base}/v1/chat/completions", json.dumps(body).encode(), headers)
    with open_url(request, timeout=scale(60)) as answer:
        return json.load(answer)["choices"][0]["message"]


def test_verify_accepts_answers_without_content_and_its_cache_hits_are_published(node):
    """The model only reasons in a short answer, which the probes of the deployment guides take for a failure."""
    assert not request_short_chat(url(node, RANKS[0]))["content"]
    for state in ("ready", "live"):
        done = node.cli("probe", state)
        assert (done.returncode, done.stdout.strip()) == (0, state)
    done = node.cli("verify", "-o", "json", timeout=90)
    report = json.loads(done.stdout)
    assert (done.returncode, report["completion"]) == (0, True)
    assert report["hit_rates"]["external"] > 0

    def read_counts():
        # The counters of an idle rank are read rarely. Until then they may have only the requests of its checks.
        ranks = json.loads(node.get("/cache")[1])["ranks"]
        totals = {name: rank["tokens"]["total"] for name, rank in ranks.items()}
        has_hits = all(totals[name]["external_hits"] >= report["ranks"][name]["external_hits"] for name in totals)
        return ranks if has_hits and all(total["local_queries"] for total in totals.values()) else {}

    assert tuple(node.wait("the hits of verify", read_counts)) == RANKS
    done = node.cli("cache", "--window", "5m", "-o", "json")
    rows = json.loads(done.stdout)["ranks"]
    assert done.returncode == 0
    assert all(0 <= row["eff_total"] <= 1 for row in rows.values())
    assert sum(row["tokens"]["total"]["external_hits"] for row in rows.values()) > 0
    assert f'yrnode_cache_tokens_total{{cache="external",component="{RANKS[1]}"' in node.get("/metrics")[1]


def test_the_ranks_restart_with_their_worker_which_is_no_failure_of_theirs(node):
    impact = json.loads(node.cli("restart", "worker", "--dry-run", "-o", "json").stdout)
    assert set(impact["components"]) == {"worker", *RANKS}
    pids, failures = node.pids(), count_failures(node)
    with expect_restart(node):
        os.kill(pids["worker"], signal.SIGKILL)
    assert {name for name, pid in node.pids().items() if pid != pids[name]} == {"worker", *RANKS}
    assert "worker" in node.get_restart_cause()
    assert count_failures(node) == failures


def test_a_new_daemon_adopts_components_without_records_and_restarts_those_that_have_exited(node):
    pids, generation = node.pids(), get_generation(node)
    node.kill()
    (node.dir / "run/worker.json").unlink()
    node.start(UNWANTED)
    wait_for_generation(node, generation)
    assert node.get("/livez")[0] == 200
    assert node.pids() == pids

    # With this signal the daemon ends, and the components keep running.
    node.process.send_signal(signal.SIGUSR1)
    assert node.process.wait(scale(30)) == 0
    os.kill(pids[RANKS[1]], signal.SIGKILL)
    (node.dir / "run/etcd.json").write_text("")
    node.start(UNWANTED)
    wait_for_generation(node, generation + 1)
    assert {name for name, pid in node.pids().items() if pid != pids[name]} == set(RANKS)
    assert (node.dir / "run/etcd.json.unreadable-1").exists()


def test_a_stop_leaves_nothing_and_each_component_then_waits_for_its_port(node):
    """Any user can occupy a port for a moment, so that fails no component."""
    file, number = read_file(node), get_last_event_number(node)
    ports = {
        "etcd": ("etcd.client_port", file["etcd"]["client_port"]),
        "worker": ("datasystem.port", file["datasystem"]["port"]),
        RANKS[0]: ("groups.serve.port", file["groups"]["serve"]["port"]),
    }
    assert (node.stop(), node.left()) == (0, [])
    with contextlib.ExitStack() as stack:
        holders = {name: stack.enter_context(socket.create_server(("127.0.0.1", ports[name][1]))) for name in ports}
        node.start(UNWANTED)
        for name, (key, _) in ports.items():
            reason = node.wait(f"the holder of {key}", lambda name=name: find_port_holder(node, name))
            assert key in reason
            assert f"pid {os.getpid()} (" in reason
            assert node.component(name)["state"] == "cleaning"
            node.wait_for_event(name, "action-failed", number)
            assert [e["type"] for e in list_events_after(node, number) if e["target"] == name][-1] == "action-failed"
            holders[name].close()
    node.wait_ready()


def check_replaced_program(node, component, name):
    """Replace its program with one that rejects a flag, follow the advice, and wait until the node is ready."""

    def find_advice():
        status = node.status()
        found = (each["advice"] for key in ("incidents", "problems") for each in status.get(key, ()))
        return next((advice["text"] for advice in found if advice["kind"] == "configuration"), "")

    program = install_wrapper(node, name, "--removed_flag 1")
    # A daemon that adopts the process must not take the new program for the one that has served.
    node.kill()
    node.start(UNWANTED)
    node.wait_ready()
    os.kill(node.component(component)["pid"], signal.SIGKILL)
    advice = node.wait("the advice", find_advice)
    assert advice.startswith(f"action needed: restore the previous state of n0 and restart {component}")
    assert advice.endswith(f"has served on n0 before; changed since: {program}")

    install_wrapper(node, name)
    run_command(node, "restart", component)
    node.wait_ready()


def test_a_replaced_etcd_rejects_settings_that_have_served(node):
    check_replaced_program(node, "etcd", "etcd")


def test_a_replaced_dscli_rejects_settings_that_have_served():
    with yrnode(node_file(ranks=1, cache=True).changed({"bin.dscli": "./bin/dscli"}), start=False) as node:
        install_wrapper(node, "dscli")
        # yrnode finds the release of the datasystem beside its program.
        (node.dir / "lib").symlink_to(BIN.parent / "lib")
        node.start()
        node.wait_ready()
        check_replaced_program(node, "worker", "dscli")


BROKEN_LIBRARY = """
import sys
from types import SimpleNamespace

class Client:
    def __init__(self, *_, **__): pass
    def init(self): pass
    def exist(self, keys): return [False] * len(keys)
    def mset(self, *_): raise RuntimeError("no device for the copy")

sys.modules["yr.datasystem"] = SimpleNamespace(KVClient=Client)
if "rank/serve/0.standby" in sys.argv:
    sys.modules["asyncio"] = None
"""


@pytest.mark.windows(
    {
        "yrnode.explain.incidents.failing_features.FIRST_TESTS_S": scale(8),
        "yrnode.explain.incidents.failing_features.SETTLE_S": 5.0,
    }
)
def test_a_cache_and_a_standby_that_have_never_worked_are_named_and_restart_nothing(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_LIBRARY)
    keys = {"groups.serve.env": {"PYTHONPATH": str(tmp_path)}, "groups.serve.standby": True}
    with yrnode(node_file(1, cache=True).changed(keys), ready=True) as node:
        pids = node.pids()

        def find_problem(words):
            return next((problem for problem in node.status()["problems"] if words in problem["detail"]), None)

        assert check(node, "cache", RANKS[0])[0] == "unknown"
        done = node.cli("verify", "-o", "json")
        assert done.returncode == 1
        assert "no device" in json.loads(done.stdout)["ranks"][RANKS[0]]["logged_errors"]["external cache"]
        problem = node.wait("the problem of the cache", lambda: find_problem("no device for the copy"), 90)
        assert (problem["kind"], problem["component"]) == ("feature-fails", RANKS[0])
        node.wait("the problem of the standby", lambda: find_problem("asyncio"))
        shown = node.cli("status").stdout, node.cli("verify").stdout
        assert all(f"yrnode logs {RANKS[0]}" in text and "its standby" in text for text in shown)
        assert node.pids() == pids
