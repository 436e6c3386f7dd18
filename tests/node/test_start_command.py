"""The advice for a node that is down names the command that starts yrnode there."""

from dataclasses import replace

import pytest

from tests.explain.test_placed_commands import place
from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.config.paths import DEFAULT_FILE
from yrnode.explain.incidents.advice import ADVICE
from yrnode.model.cause import Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.node.daemon import start_command
from yrnode.process.systemd_job import SystemdUnit
from yrnode.store import codec


@pytest.mark.parametrize(
    ("environ", "unit", "file", "command"),
    [
        ({}, SystemdUnit("yrnode.service"), DEFAULT_FILE, "systemctl start yrnode"),
        ({}, SystemdUnit("llm.service", user_manager=True), DEFAULT_FILE, "systemctl --user start llm"),
        ({"YRNODE_IMAGE": "a:1"}, None, DEFAULT_FILE, "podman start yrnode"),
        ({"YRNODE_START_COMMAND": "docker start a"}, None, DEFAULT_FILE, "docker start a"),
        ({"INVOCATION_ID": "of a unit with a wrapper"}, None, DEFAULT_FILE, ""),
        ({}, None, DEFAULT_FILE, "nohup yrnode run --init &"),
        ({}, None, "/a b.yaml", "nohup yrnode run --init --config '/a b.yaml' &"),
    ],
)
def test_a_daemon_finds_how_it_is_started(monkeypatch, tmp_path, environ, unit, file, command):
    (tmp_path / "command").write_text("podman start yrnode")
    monkeypatch.setattr(start_command, "START_COMMAND_FILE", tmp_path / "command")
    monkeypatch.setattr(start_command, "find_own_unit", lambda _: unit)
    monkeypatch.setattr(start_command, "FIRST_COMMAND_LINE", tmp_path / "missing")
    assert start_command.find_start_command(environ, file) == command


def test_an_unknown_container_gets_no_command(monkeypatch, tmp_path):
    (tmp_path / "cmdline").write_text("python\0/usr/bin/yrnode\0run\0--init\0")
    monkeypatch.setattr(start_command, "FIRST_COMMAND_LINE", tmp_path / "cmdline")
    assert start_command.find_start_command({}, DEFAULT_FILE) == ""


@pytest.mark.parametrize(
    ("published", "advised"),
    [
        ({"a": "start a", "b": "start b"}, ["start b"]),
        ({"a": "start a", "b": ""}, []),
        ({"a": "start a"}, ["start a"]),
        ({}, ["systemctl start yrnode"]),
    ],
)
def test_the_command_outlasts_the_registration(published, advised):
    state = (two := TwoRevisions({})).state
    stored = {name: codec.encode(NodeRegistration(name, start_command=text)) for name, text in published.items()}
    nodes = {name: codec.decode_as(NodeRegistration, value) for name, value in stored.items()}
    state.update_cluster(replace(state.cluster, nodes=nodes), 0.0)
    state.update_cluster(replace(state.cluster, nodes={}), 1.0)
    (command,) = ADVICE[Reason.DAEMON_ABSENT].commands
    assert place(command, "b", two.create_snapshot()) == [("b", text) for text in advised]
