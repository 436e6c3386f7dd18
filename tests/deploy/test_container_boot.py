"""The unit's commands and the script of a replacement, with a recording runtime and systemctl."""

import json
import os
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from yrnode.deploy import agent
from yrnode.deploy.containers.container_script import ContainerScript
from yrnode.deploy.containers.container_state import ContainerSpec, Goal, Move, list_differences, list_moves
from yrnode.deploy.containers.container_unit import install_unit, is_runtime_disabled
from yrnode.deploy.containers.runtime import Runtime, format_labels
from yrnode.model.errors import CommandFailed
from yrnode.util.shipped import find_shipped

UNIT_COMMANDS = Path(agent.__file__).with_name("container.sh")
SPEC = ContainerSpec("i:1", "id1", number=1)
LABELS = dict(label.removeprefix("--label=").split("=", 1) for label in format_labels(SPEC))
RESTART_DAEMON = "docker exec yrnode sh -c kill -USR1 1"
RESUME = "systemctl start --no-block yrnode.service"
PROGRAM = """#!/bin/sh
case "${0##*/} $*" in
sleep*|"systemctl cat"*) ;;
*list-jobs*) echo " 7 my-yrnode.service stop waiting"; [ -z "$JOB" ] || echo "12 yrnode.service  $JOB running" ;;
*is-active*) [ -z "$DOCKER_IS_DOWN" ] ;;
*inspect*yrnode) [ -n "$STATE" ] && echo "$STATE" ;;
*inspect*) [ -n "$REPLACED" ] && echo "$REPLACED" ;;
*) echo "${0##*/} $*" >>calls; [ "$1" != "$FAILING" ] ;;
esac
"""


@pytest.fixture
def run(tmp_path):
    """Return the exit code, and the calls that change something."""
    for name in ("docker", "systemctl", "sleep", "flock", "ln"):
        (tmp_path / name).write_text(PROGRAM)
        (tmp_path / name).chmod(0o755)
    (tmp_path / "calls").touch()

    def run(*arguments, **variables):
        env = {"PATH": f"{tmp_path}:{os.defpath}", **variables}
        code = subprocess.run(["sh", *arguments], env=env, cwd=tmp_path, check=False, timeout=30).returncode
        return code, (tmp_path / "calls").read_text().splitlines()

    return run


@pytest.mark.parametrize(
    ("observed", "is_retried", "calls"),
    [
        ({"JOB": "stop", "STATE": "true 0"}, False, ["docker stop yrnode"]),
        ({"JOB": "stop"}, False, []),
        ({"JOB": "restart", "STATE": "true 0"}, False, [RESTART_DAEMON]),
        pytest.param({"STATE": "false 0"}, False, [], id="docker stop"),
        pytest.param({"STATE": "true 0"}, True, [], id="docker restart"),
        pytest.param({"STATE": "false 137"}, True, [], id="killed"),
        pytest.param({"STATE": "false 0", "DOCKER_IS_DOWN": "1"}, True, [], id="Docker restarts"),
        pytest.param({}, True, [], id="no answer"),
    ],
)
def test_only_a_stop_of_the_unit_stops_the_container(run, observed, is_retried, calls):
    assert run(UNIT_COMMANDS, "docker", "finish", **observed) == (is_retried, calls)


def test_the_unit_runs_one_container_and_reports_a_failed_start(run):
    result = run(UNIT_COMMANDS, "docker", "start", STATE="false 0", REPLACED="true 0", FAILING="start")
    assert result == (1, ["docker stop yrnode-replaced", "docker start yrnode"])


def test_the_unit_starts_the_old_container_after_a_failed_replacement(run):
    rename = "flock --nonblock /usr/lib docker rename yrnode-replaced yrnode"
    assert run(UNIT_COMMANDS, "docker", "start", REPLACED="false 0") == (0, [rename, "docker start yrnode"])


@pytest.mark.parametrize(
    ("function", "result"), [("set_up", (0, ["ln -sfn ./in-container /usr/bin/yrnode"])), ("stop", (1, []))]
)
def test_the_scripts_of_a_package_leave_the_container_alone(run, tmp_path, function, result):
    host = Mock()
    install_unit(Runtime(host, "docker"))
    (tmp_path / "yrnode.service").write_bytes(host.connection.call.call_args.kwargs["data"])
    functions = find_shipped("packaging/scripts/common.sh").read_text().replace("/etc/systemd/system", ".")
    assert run("-c", f"own=$PATH\n{functions}\nPATH=$own; root=.; {function}") == result


STOP_OLD = ["docker stop yrnode-replaced", "docker update --restart=no yrnode-replaced"]
CREATE = "docker create --env=A=$(false) 'b"
START = ["docker link", "docker start yrnode"]


@pytest.mark.parametrize(
    ("moves", "has_systemd", "failing", "calls"),
    [
        (
            "STOP_REPLACED CREATE START",
            True,
            "",
            ["systemctl stop yrnode.service", *STOP_OLD, CREATE, *START, RESUME],
        ),
        ("STOP_REPLACED CREATE START", False, "", [*STOP_OLD, CREATE, *START]),
        ("STOP_REPLACED START", True, "", [*STOP_OLD, *START, RESUME]),
        ("CREATE START", True, "create", [CREATE, RESUME]),
    ],
)
def test_a_replacement_suspends_the_unit(run, moves, has_systemd, failing, calls):
    runtime = Runtime(Mock(has_systemd=lambda: has_systemd), "docker")
    script = ContainerScript(runtime, ["state"], ["--env=A=$(false) 'b"], ["docker link"])
    commands = script.list_commands([Move[name] for name in moves.split()])
    assert run("-ec", "\n".join(commands), FAILING=failing) == (bool(failing), calls)


@pytest.mark.parametrize(("age", "restarts", "is_usable"), [("3", "0", True), ("3", "2", False), ("600", "2", True)])
def test_only_recent_restarts_make_a_new_container_unusable(age, restarts, is_usable):
    def query(program, *arguments):
        state = {"Status": "running" if arguments[-1] == "yrnode" else "exited"}
        container = json.dumps([{"Config": {"Labels": LABELS}, "State": state}])
        return {"sh": age, "env": restarts, "docker": container}[program]

    assert bool(Runtime(Mock(query=query), "docker").read_containers().active) == is_usable


@pytest.mark.parametrize(
    ("name", "advice"), [("yrnode", "let yrnode 0.6.0 replace it"), ("yrnode-previous", "with docker rename")]
)
@pytest.mark.parametrize("spec", [{}, {"yrnode.spec": '{"image": "i:1", "image_id": "id1", "number": 0}'}])
def test_a_container_without_a_record_of_its_options_is_refused(name, advice, spec):
    found = {"Config": {"Labels": {"yrnode.image": "i:1", **spec}}, "State": {"Status": "running"}}
    host = Mock(query=lambda *argv: json.dumps([found] if argv[-1] == name else []))
    with pytest.raises(CommandFailed, match=f"its container {name} has no record of its options.*{advice}"):
        Runtime(host, "docker").read_containers()


def read_stopped_container(settings, command, devices):
    found = {
        "Config": {"Labels": LABELS, "CreateCommand": command},
        "State": {"Status": "exited"},
        "HostConfig": settings,
    }
    host = Mock(query=lambda *argv: json.dumps([found] if argv[-1] == "yrnode" else []))
    host.list_existing.return_value = host.connection.call.return_value = devices
    return Runtime(host, "docker").read_containers()


@pytest.mark.parametrize(
    ("settings", "command", "differences"),
    [
        ({"Devices": [{"PathOnHost": "/dev/davinci0"}]}, None, []),
        ({"Devices": [{"PathOnHost": f"/dev/davinci{n}"} for n in (0, 7)]}, None, ["/dev/davinci7 is gone"]),
        ({"Devices": []}, None, ["gets /dev/davinci0"]),
        ({"Devices": []}, ["--device=/dev/davinci0", "--device=/dev/davinci7:/x"], ["/dev/davinci7 is gone"]),
        ({"Devices": [{"PathOnHost": "/dev/davinci7"}], "Privileged": True}, None, []),
        ({}, None, []),
    ],
)
def test_a_stopped_container_is_recreated_with_the_present_devices(settings, command, differences):
    found = read_stopped_container(settings, command, ["/dev/davinci0"])
    assert list_differences(found.current, Goal(SPEC)) == differences
    assert (Move.CREATE in list_moves(found, Goal(SPEC))) == bool(differences)


@pytest.mark.parametrize(
    ("states", "is_disabled"),
    [(("disabled", ""), True), (("disabled", "enabled"), False), (("enabled", "disabled"), False), (("", ""), False)],
)
def test_docker_has_to_start_at_boot(states, is_disabled):
    host = Mock(query=lambda *_: "\n\n".join(f"UnitFileState={state}" for state in states))
    assert is_runtime_disabled(Runtime(host, "docker")) == is_disabled


def test_nerdctl_runs_an_image_by_its_name():
    assert [Runtime(None, name).get_reference(SPEC) for name in ("docker", "nerdctl")] == ["id1", "i:1"]
