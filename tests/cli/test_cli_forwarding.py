"""Where a command runs if this machine is not a node. Nothing here connects to another host."""

import contextlib
import json
import shlex
import sys
import threading
from unittest.mock import Mock

import pytest

from tests.support.commands import call_yrnode
from yrnode.cli import command_place
from yrnode.cli.client import DaemonClient, DaemonUnreachable
from yrnode.cli.command_place import LOCAL_COMMANDS, find_remote_cluster
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.deploy.agent import agent
from yrnode.deploy.remote import node_search
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions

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
    monkeypatch.setattr("socket.create_connection", Mock(side_effect=ConnectionRefusedError))
    return path


def is_forwarded(line):
    verb, *words = line.split()
    return bool(find_remote_cluster(create_parser(verb).parse_args(words)))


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
        *("collect --all --trial", "verify --trial --node a"),
        *("status --node unknown", "status --config missing.yaml"),
    ],
)
def test_commands_that_stay_here(line):
    assert not is_forwarded(line)
    assert set(LOCAL_COMMANDS) < COMMANDS.keys()


def save_node(file, started_with):
    """Leave the files of a daemon that has run as node a."""
    state = file.with_name("state")
    state.mkdir()
    (state / "node-name").write_text("a")
    revision = Revision(1, file.read_text(), "a test", 0.0)
    files = RevisionFiles(state)
    files.save_text(revision)
    files.save_state(SavedRevisions(revision.id, file=str(file.with_name(started_with)), node="a"))


@pytest.mark.parametrize("started_with", ["cluster.yaml", "another.yaml"])
def test_a_machine_without_the_address_is_a_node_only_of_its_own_file(file, started_with):
    save_node(file, started_with)
    assert is_forwarded("status") == is_forwarded("clean --node a") == (started_with != file.name)


def test_with_an_invalid_file_this_machine_does_not_act_as_the_node(file):
    file.write_text(f"{FILE}surprise: 1")
    with pytest.raises(UsageError, match="surprise"):
        is_forwarded("collect --node a")


@pytest.mark.parametrize("line", ["verify --node b", "kv-check --from b"])
def test_a_port_that_answers_needs_no_ssh(file, monkeypatch, line):
    file.write_text(FILE.replace("/missing/dscli", sys.executable))
    assert is_forwarded(line)
    monkeypatch.setattr("socket.create_connection", connect := Mock(return_value=contextlib.nullcontext()))
    assert not is_forwarded(line)
    assert connect.call_args.args[0][0] == "192.0.2.2"


def test_a_second_yrnode_on_a_host_uses_the_container_except_for_its_own_daemon(file, monkeypatch):
    file.write_text(FILE.replace("192.0.2.", "127.0.0."))
    monkeypatch.setattr("yrnode.config.local_node.list_interfaces", lambda: {"lo": ("127.0.0.1",)})
    args = create_parser("drain").parse_args(["--node", "a"])
    assert (find_remote_cluster(args), command_place.belongs_in_container(args)) == (None, False)
    monkeypatch.setattr(command_place, "HOST_COMMAND", str(command_place.COMMAND_SCRIPT))
    assert command_place.belongs_in_container(args)
    save_node(file, file.name)
    assert not command_place.belongs_in_container(args)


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
        ("drain a", {"a": DEAD}, 1, "drain did not run: a: no route"),
        ("start a", {"a": DEAD}, 1, "pass --node with a running node"),
        ("drain a", {"a": {"node": "b"}}, 1, "ssh connects to node b of cluster lab"),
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
    assert done.stderr == "b, c: no route\nlogs did not run: no node responds over ssh\n"


def test_a_command_that_has_begun_is_not_repeated(run_away):
    done, begun = run_away("restart serve", a=LOST)
    assert (done.returncode, begun) == (1, ["a"])
