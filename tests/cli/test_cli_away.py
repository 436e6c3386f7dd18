"""Where a command runs if this machine is no node. Nothing here connects to another host."""

import json
import shlex
import sys
import threading

import pytest

from tests.support.commands import call_yrnode
from yrnode.cli.away import LOCAL_COMMANDS, find_distant_cluster
from yrnode.cli.client import DaemonClient, DaemonUnreachable
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.extras.deploy.forwarding import node_search
from yrnode.extras.deploy.on_host import agent
from yrnode.model.errors import CommandFailed

FILE = """cluster: lab
state_dir: ./state
run_dir: /run/yrnode-of-no-test
bin: {dscli: /missing/dscli}
nodes:
  s: {address: 192.0.2.4, ssh: s}
  a: {address: 192.0.2.1, ssh: a}
  b: {address: 192.0.2.2, ssh: b}
  c: {address: 192.0.2.3, ssh: c}
etcd: {nodes: [a]}
spares: [s]
groups: {serve: {ranks: {b: 1, c: 1}, model: m}}
"""
DEAD, HANGS, NO_DAEMON, WRONG_HOST, LOST = "dead", "hangs", "no daemon", "wrong host", "lost"
NO_ETCD = {"etcd": {"available": False}}


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    def refuse(client, path):
        raise DaemonUnreachable

    path = tmp_path / "cluster.yaml"
    path.write_text(FILE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("YRNODE_CONFIG", path.name)
    monkeypatch.delenv("YRNODE_NODE", raising=False)
    monkeypatch.setattr("yrnode.config.local_node.list_interfaces", dict)
    monkeypatch.setattr(DaemonClient, "get", refuse)
    return path


def is_forwarded(line):
    verb, *words = line.split()
    return bool(find_distant_cluster(create_parser(verb).parse_args(words)))


@pytest.fixture
def run_away(monkeypatch):
    """Returns the result of a command, and the nodes on which it has begun. Keywords are the faults of nodes."""

    def run(line, **faults):
        begun = []

        class Connection:
            def __init__(self, target, python, **options):
                self.name = target
                self.fault = faults.get(target)
                self.closed = threading.Event()
                self.abort = self.closed.set

            def open(self):
                if self.fault == DEAD or (self.fault == HANGS and self.closed.wait()):
                    raise CommandFailed("no route")
                return True

            def call(self, function, *arguments):
                if function is agent.run:
                    return 1, json.dumps(create_status(self.name, self.fault)), ""
                return "yrnode" if function is agent.which else self.fault != WRONG_HOST

        def begin(node, files):
            begun.append(node.name)
            if faults.get(node.name) == LOST:
                raise CommandFailed("connection lost")
            return 7

        monkeypatch.setattr(node_search, "AgentConnection", Connection)
        monkeypatch.setattr(node_search.SshNode, "run", begin)
        return call_yrnode(*shlex.split(line)), begun

    return run


def create_status(node, fault):
    if fault in (NO_DAEMON, WRONG_HOST):
        return {"error": "yrnode does not run"}
    return {
        "cluster": "lab",
        "node": node,
        "etcd": {"available": True},
        "shutting_down": False,
        "operator_requests": {},
        "component_nodes": {"rank/serve/1": ["c"], "router": ["b", "c"]},
        "nodes": {"a": {"phases": {}}, "b": {"phases": {"serve": "ready"}}},
        **(fault if isinstance(fault, dict) else {}),
    }


@pytest.mark.parametrize(
    "line",
    [
        *("check --node a", "render --node a", "certs", "run --node a", "deploy", "probe live"),
        *("collect --all --trial", "verify --trial --node a", "verify --node b"),
        *("status --node unknown", "status --config missing.yaml"),
    ],
)
def test_commands_that_stay_here(line):
    assert not is_forwarded(line)
    assert set(LOCAL_COMMANDS) < COMMANDS.keys()


@pytest.mark.parametrize(
    ("line", "name", "text"),
    [
        ("status", "cluster.yaml", FILE.replace("192.0.2.", "127.0.0.")),
        ("status", "state/node-name", "a"),
        ("clean --node a", "state/yrnode.lock", ""),
        ("kv-check --from b", "cluster.yaml", FILE.replace("/missing/dscli", sys.executable)),
    ],
    ids=["an address", "a saved name", "the lock of a daemon", "the SDK"],
)
def test_what_keeps_a_command_here(tmp_path, line, name, text):
    (tmp_path / "state").mkdir()
    assert is_forwarded(line)
    (tmp_path / name).write_text(text)
    assert not is_forwarded(line)


def test_an_open_api_and_the_variable_need_no_ssh(monkeypatch):
    monkeypatch.setattr(DaemonClient, "get", lambda client, path: (200, {}))
    assert (is_forwarded("status --node a"), is_forwarded("drain --node a")) == (False, True)
    monkeypatch.setenv("YRNODE_NODE", "a")
    assert not is_forwarded("drain --node a")


def test_the_file_to_apply_can_name_the_nodes(monkeypatch):
    monkeypatch.delenv("YRNODE_CONFIG")
    assert is_forwarded("apply cluster.yaml")


@pytest.mark.parametrize(
    ("line", "faults", "node"),
    [
        *((line, {}, "a") for line in ("status", "rollout", "apply", "stop all", "restart cache", "pause etcd")),
        *((line, {}, "b") for line in ("drain b", "start b", "stop etcd --node b", "start c --node b")),
        *((line, {}, "b") for line in ("fence a", "replace a", "pause router", "starts serve")),
        *((f"{verb} rank/serve/1", {}, "c") for verb in ("logs", "status", "starts", "restart")),
        *(("status", {"a": fault}, "b") for fault in (DEAD, NO_DAEMON, NO_ETCD, {"cluster": "other"})),
        ("start serve", {"a": {"operator_requests": {"a": {"should_run": False}}}}, "b"),
        ("status", {"a": NO_DAEMON, "b": NO_ETCD, "c": NO_ETCD, "s": DEAD}, "b"),
        ("collect", {"a": WRONG_HOST, "b": DEAD, "c": NO_DAEMON, "s": DEAD}, "c"),
        ("clean --node b", {"b": NO_DAEMON}, "b"),
        ("logs router", {"b": DEAD}, "c"),
    ],
)
def test_the_node_that_runs_it(run_away, line, faults, node):
    done, begun = run_away(line, **faults)
    assert (done.returncode, done.stderr, begun) == (7, "", [node])


def test_a_login_that_hangs_is_passed_over(run_away, monkeypatch):
    monkeypatch.setattr(node_search, "NEXT_NODE_DELAY_S", 0.01)
    assert run_away("status", a=HANGS, b=HANGS, s=DEAD)[1] == ["c"]


@pytest.mark.parametrize(
    ("line", "faults", "code", "message"),
    [
        *((line, {}, 2, "name it with --node") for line in ("drain", "clean", "recover-etcd", "apply --local")),
        *((f"stop {name}", {}, 2, "--node") for name in ("local", "etcd", "worker", "cache", "relay", "service/x")),
        ("drill kill rank/serve/1", {}, 2, "--node"),
        ("drain x", {}, 2, "there is no such node"),
        ("apply /missing.yaml", {}, 2, "/missing.yaml: No such file"),
        ("collect missing/a.tar.gz", {}, 2, "cannot be written"),
        ("collect a.zip", {}, 2, "does not end in .tar.gz"),
        ("drain a", {"a": DEAD}, 1, "drain has not run: a: no route"),
        ("start a", {"a": DEAD}, 1, "name that with --node"),
        ("drain a", {"a": {"node": "b"}}, 1, "ssh leads to node b of cluster lab"),
        ("clean --node a", {"a": WRONG_HOST}, 1, "without the address 192.0.2.1"),
    ],
)
def test_it_runs_nowhere(run_away, line, faults, code, message):
    done, begun = run_away(line, **faults)
    assert (done.returncode, begun, len(done.stderr.splitlines())) == (code, [], 1)
    assert message in done.stderr


def test_no_node_answers(run_away):
    done, begun = run_away("logs router", b=DEAD, c=DEAD)
    assert (done.returncode, begun) == (1, [])
    assert done.stderr == "b, c: no route\nlogs has not run: no node answers over ssh\n"


def test_a_command_that_has_begun_is_not_repeated(run_away):
    done, begun = run_away("restart serve", a=LOST)
    assert (done.returncode, begun) == (1, ["a"])
