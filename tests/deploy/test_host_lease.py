"""The lock of a host and its steps, with real agents on this machine."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import wait_until
from yrnode.extras.deploy.connection import AgentConnection, get_last_line
from yrnode.extras.deploy.on_host import agent
from yrnode.extras.deploy.shell import ProgramFailed, Shell


@pytest.fixture
def shell(tmp_path):
    with contextlib.closing(AgentConnection("", "", as_root=False)) as connection:
        connection.open()
        connection.call(agent.open_stage, tmp_path / "yrnode/stage")
        yield Shell(connection)


def is_locked(directory):
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        return not agent._try_lock(descriptor)
    finally:
        os.close(descriptor)


def test_a_step_outlives_its_agent_and_its_children_do_not_keep_the_lock(shell, tmp_path):
    pid = int(shell.run("sh", "-c", "echo $PPID"))
    script = 'cd "$0"; touch begun; until [ -e go ]; do sleep 0.1; done; echo text; sleep 200 & echo $! >child'
    with ThreadPoolExecutor() as pool:
        step = pool.submit(shell.run_step, "sh", "-c", script, tmp_path, timeout_s=60)
        wait_until((tmp_path / "begun").exists)
        os.kill(pid, signal.SIGKILL)
        assert step.exception()
    assert is_locked(tmp_path)
    (tmp_path / "go").touch()
    wait_until(lambda: not is_locked(tmp_path))
    os.kill(int((tmp_path / "child").read_text()), signal.SIGKILL)


def test_a_step_reports_like_a_command(shell):
    assert shell.run_step("echo", "a b") == "a b"
    with pytest.raises(ProgramFailed, match=r"^why$"):
        shell.run_step("sh", "-c", "echo why >&2; exit 3")
    with pytest.raises(ProgramFailed, match="/missing: No such file"):
        shell.run_step("/missing")
    with pytest.raises(ProgramFailed, match="sleep did not end within 1 s"):
        shell.run_step("sleep", "200", timeout_s=1)


@pytest.mark.parametrize(
    "trailer",
    [
        "Error: failed to start containers: yrnode",
        "failed to start containers: yrnode",
        "Error: failed to rename container named yrnode",
        "See 'docker run --help'.",
    ],
)
def test_the_cause_of_a_docker_error_is_kept(trailer):
    cause = "Error response from daemon: /dev/davinci7: no such file"
    assert get_last_line(f"{cause}\n{trailer}\n") == cause
    assert get_last_line(trailer) == trailer
