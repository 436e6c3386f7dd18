"""The fixture `forked_programs`, with which the commands, relays and fake vLLMs of a file share their imports.

The imports take most of a second. So each start is a fork of a server that has done them (`fork_server.py`).
It is still a child of the test with its own files, variables and signals, and inherits no patch of the test.

Its `cmdline` and `environ` in /proc are those of the server. A test of these, or of what a program imports, needs the
mark `new_interpreter`. Tests that are not fast always get one.
"""

import contextlib
import ctypes
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.ci.suites import KINDS
from tests.support.waiting import DEADLINE_S, scale

SERVER = Path(__file__).with_name("fork_server.py")
COMMAND_LINE = str(Path(__file__).parents[2] / "yrnode/__main__.py")
RELAY = str(Path(__file__).parents[2] / "yrnode/relay/__main__.py")
FAKE_VLLM = str(Path(__file__).parents[2] / "yrnode/fake_vllm/__main__.py")
_MODULES = {"yrnode.cli.main": COMMAND_LINE, "yrnode.fake_vllm": FAKE_VLLM}
_INSTALLED_COMMAND = str(Path(sys.executable).with_name("yrnode"))
_START_VARIABLES = ("PYTHON", "LC_", "LANG", "LD_", "VLLM_", "FAKE_VLLM_")
"""How the variables begin that may be read only at the start of the interpreter, or by an import."""
_LATE_VARIABLES = ("VLLM_RPC_BASE_PATH",)
"""These are read later, and differ for each process."""
_PLAIN_OPTIONS = {"executable": None, "pass_fds": (), "gid": None, "gids": None, "uid": None, "umask": -1}
"""The server cannot apply other values of these options."""
_SET_CHILD_SUBREAPER = 36
_GET_CHILD_SUBREAPER = 37
_MAX_PID_BYTES = 16
_execute_child = subprocess.Popen._execute_child


def split_command(argv):
    """Return the interpreter's command, the script and its arguments, or None for another program."""
    if argv[0] == _INSTALLED_COMMAND:
        return [sys.executable], COMMAND_LINE, argv[1:]
    if argv[:2] == [sys.executable, "-m"] and argv[2] in _MODULES:
        return [sys.executable], _MODULES[argv[2]], argv[3:]
    for script in (COMMAND_LINE, RELAY):
        # The interpreter has one flag, and `env` may precede it.
        at = argv.index(script) if script in argv else 0
        if argv[:at][-2:-1] == [sys.executable]:
            return argv[:at], script, argv[at + 1 :]
    return None


@contextlib.contextmanager
def _adopt_orphans():
    prctl = ctypes.CDLL(None).prctl
    before = ctypes.c_int()
    prctl(_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


class _Server(subprocess.Popen):
    _execute_child = _execute_child


class ForkServers(contextlib.ExitStack):
    """One server for each way in which the tests of a file start a program."""

    def __init__(self):
        super().__init__()
        self._connections = {}
        self._lock = threading.Lock()

    def fork(self, command, options):
        """Start the program, and return its pid. `options` are the arguments of `Popen._execute_child`."""
        python, script, arguments = command
        env = os.environ if options["env"] is None else options["env"]
        env = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
        cwd = os.path.abspath(options["cwd"] or ".")
        request = {"arguments": arguments, "env": env, "cwd": cwd, "has_own_session": options["start_new_session"]}
        given = (options[name] for name in ("p2cread", "c2pwrite", "errwrite"))
        files = [inherited if file < 0 else file for inherited, file in enumerate(given)]
        with self._lock, _adopt_orphans():
            connection = self._connect([*python, SERVER, script], env, options["preexec_fn"])
            socket.send_fds(connection, [json.dumps(request).encode()], files)
            return int(connection.recv(_MAX_PID_BYTES))

    def _connect(self, argv, env, prepare):
        names = (name for name in env if name.startswith(_START_VARIABLES) and name not in _LATE_VARIABLES)
        key = (*argv, frozenset((name, env[name]) for name in names), prepare)
        if key not in self._connections:
            own_end, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with other_end:
                server = self.enter_context(_Server(argv, stdin=other_end, env=env, preexec_fn=prepare))
            self.callback(server.kill)
            own_end.settimeout(scale(DEADLINE_S))
            self._connections[key] = self.enter_context(own_end)
        return self._connections[key]


@pytest.fixture(scope="module")
def fork_servers():
    with ForkServers() as servers:
        yield servers


@pytest.fixture
def forked_programs(request, fork_servers):
    def execute_child(process, *arguments):
        options = inspect.signature(_execute_child).bind(process, *arguments).arguments
        is_plain = not options["shell"] and all(options[name] == value for name, value in _PLAIN_OPTIONS.items())
        argv = options["args"]
        command = is_plain and isinstance(argv, list | tuple) and split_command(list(map(os.fsdecode, argv)))
        if not command:
            _execute_child(process, *arguments)
            return
        process.pid = fork_servers.fork(command, options)
        process._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        process._close_pipe_fds(*(options[name] for name in pipes))

    with pytest.MonkeyPatch.context() as patch:
        if not any(map(request.node.get_closest_marker, ("new_interpreter", *KINDS))):
            patch.setattr(subprocess.Popen, "_execute_child", execute_child)
        yield
