"""The lock of a host and its steps, with real agents on this machine."""

import contextlib
import fcntl
import json
import os
import select
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.support.waiting import repeat_for, wait_until
from yrnode.deploy.agent import agent
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.ssh.connection import AgentConnection, get_last_line
from yrnode.deploy.ssh.shell import ProgramFailed, Shell
from yrnode.model.errors import CommandFailed

LEASE_S = 2.0


@pytest.fixture
def shell(tmp_path):
    with contextlib.closing(AgentConnection("", "", as_root=False)) as connection:
        connection.open()
        connection.take_lease(tmp_path / "yrnode/stage", LEASE_S)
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


def assert_stays_locked(directory):
    for _ in repeat_for(1.5 * LEASE_S):
        assert is_locked(directory)
        time.sleep(0.1)


@contextlib.contextmanager
def fall_silent(shell, *request):
    """Send a last request, and then neither write nor read."""
    with shell.connection._sending:
        name, *arguments = request
        os.write(shell.connection._process.stdin.fileno(), f"{json.dumps([name, arguments, 0])}\n".encode())
        yield


def test_heartbeats_keep_the_lease_at_a_prompt_and_during_a_command(shell, tmp_path):
    assert_stays_locked(tmp_path)
    assert shell.run("sh", "-c", f"sleep {1.5 * LEASE_S}; echo done") == "done"
    data = b"\n" * 10**7
    shell.connection.call(agent.write, tmp_path / "file", 0o600, data=data)
    assert (tmp_path / "file").read_bytes() == data


@pytest.mark.parametrize("argv", [["true"], ["sleep", "500"], ["seq", "300000"]], ids=["idle", "busy", "blocked"])
def test_silence_ends_the_lease(shell, tmp_path, argv):
    with fall_silent(shell, "run", argv, 500, False):
        wait_until(lambda: not is_locked(tmp_path))
    assert list(tmp_path.iterdir()) == []


def test_the_lease_outlasts_a_step_but_a_late_request_is_dropped(shell, tmp_path):
    assert not is_locked(tmp_path / "yrnode")
    shell.connection.call(agent.announce_deployment, tmp_path / "yrnode")
    with fall_silent(shell, "run_step", ["sh", "-c", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done"], 60):
        wait_until(lambda: os.fstat(shell.connection._errors.fileno()).st_size)
    with fall_silent(shell, "write", f"{tmp_path}/late", 0o600):
        assert_stays_locked(tmp_path / "yrnode")
    (tmp_path / "go").touch()
    with pytest.raises(CommandFailed, match="the lease has expired after 2 s"):
        shell.connection.renew_lease()
    assert not is_locked(tmp_path)
    assert not (tmp_path / "late").exists()


def run_yrnode(shell, *arguments):
    """As with `docker exec`, a signal to the client does not reach the command."""
    detached = Shell(shell.connection, ("setsid", "--fork", "--wait", *shell.prefix))
    machine = SimpleNamespace(python=sys.executable, shell=detached, connection=shell.connection, stage="stage")
    return DeployedNode.run_yrnode(SimpleNamespace(name="a", machine=machine), *arguments)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_command_in_a_container_ends_with_the_lease(shell, tmp_path, is_killed):
    assert run_yrnode(shell, "version").startswith("yrnode ")
    pid = int(shell.run("sh", "-c", "echo $PPID"))
    os.mkfifo(file := tmp_path / "output")
    redirected = Shell(shell.connection, ("sh", "-c", 'exec "$@" 2>"$0"', str(file)))
    with ThreadPoolExecutor() as pool, open(os.open(file, os.O_RDONLY | os.O_NONBLOCK)) as pipe:
        # The command blocks, because its error message does not fit into the pipe.
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 4096)
        pool.submit(run_yrnode, redirected, "x" * 100_000)
        wait_until(lambda: select.select([pipe], [], [], 0)[0])
        ended = select.poll()
        ended.register(pipe, select.POLLHUP)
        assert not ended.poll(500)
        if is_killed:
            os.kill(pid, signal.SIGKILL)
        else:
            shell.connection.close()
        wait_until(lambda: ended.poll(0), 10)


def test_a_command_that_starts_after_its_lease_does_nothing(shell):
    os.rmdir(shell.connection.lease_path)
    with pytest.raises(ProgramFailed, match="the lease of yrnode deploy expired"):
        run_yrnode(shell, "version")


def test_a_step_reports_like_a_command(shell):
    assert shell.run_step("echo", "a b") == "a b"
    with pytest.raises(ProgramFailed, match=r"^why$"):
        shell.run_step("sh", "-c", "echo why >&2; exit 3")
    with pytest.raises(ProgramFailed, match="/missing: No such file"):
        shell.run_step("/missing")
    with pytest.raises(ProgramFailed, match="sleep did not finish within 1 s"):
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
