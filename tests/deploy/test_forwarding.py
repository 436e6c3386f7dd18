"""The command of a host with a container, with stand-ins for the runtime and for yrnode. ssh carries the same."""

import ast
import io
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.pages import ROOT
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.terminal import TerminalCommand
from tests.support.waiting import scale, wait_until
from yrnode.cli.main import create_parser
from yrnode.deploy.containers.host_command import build_host_command
from yrnode.deploy.remote.file_arguments import COMMANDS_WITH_PATH, SWITCHES, FileArguments
from yrnode.model.errors import CommandFailed, UsageError

TEXT = """a b 'c' "d" $(touch x) `id` 中"""
ENTRY = "yrnode.deploy.remote.into_container"
REAL = "from yrnode.cli.main import main; sys.exit(main())"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Returns the host's command, for a yrnode with the given code."""

    def write(name, text):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
        return tmp_path / name

    def create(code, runtime='shift 3; cd /; exec "$@"'):
        write("venv/bin/python", f'#!/bin/sh\nexec {sys.executable} "$@"')
        program = write("venv/bin/yrnode", f"#!{sys.executable} -u\nimport json, os, signal, sys, time\n{code}")
        runtime = write("runtime", f"#!/bin/sh\n{runtime}")
        return write("command", build_host_command(str(runtime), "yrnode", sys.executable, program).decode())

    for folder in ("venv/bin", "venv/lib/python3", TEXT):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "venv/lib/python3/site-packages").symlink_to(ROOT)
    monkeypatch.chdir(tmp_path)
    return create


def run(*argv):
    done = subprocess.run(argv, input="y\n", capture_output=True, text=True, timeout=scale(60), check=False)
    return done.returncode, done.stdout, done.stderr


def test_arguments_outputs_and_the_exit_code(install):
    command = install("print(json.dumps(sys.argv[1:])); print(*map(os.isatty, range(3)), file=sys.stderr); exit(7)")
    words = ["stop", "", "--reason", f"{TEXT}\n\udcff", "--", "--config=x"]
    assert run(command, *words) == (7, f"{json.dumps(words)}\n", "False False False\n")


@pytest.mark.parametrize(("typed", "code", "stdout"), [("y\n", 0, None), ("n\n", 1, None), ("\4", 1, "pipe")])
def test_a_confirmation(install, typed, code, stdout):
    command = install(
        "import argparse; from yrnode.cli.control import require_confirmation\n"
        "require_confirmation(argparse.Namespace(yes=False), 'stop', 'Continue?')"
    )
    with TerminalCommand([command, "stop"], **({"stdout": subprocess.PIPE} if stdout else {})) as terminal:
        terminal.expect("Continue?")
        terminal.type(typed)
        assert (terminal.wait(), "stop: cancelled" in terminal.read()) == (code, bool(code))


def test_a_new_size_and_ctrl_c_reach_the_command(install):
    command = install(
        "show = lambda *_: os.write(1, b'%d columns\\n' % os.get_terminal_size().columns)\n"
        "signal.signal(signal.SIGWINCH, show)\n"
        "try: show(); time.sleep(600)\n"
        "except KeyboardInterrupt: print('restored'); exit(130)"
    )
    with TerminalCommand([command, "status"]) as terminal:
        terminal.expect("200 columns\r\n")
        terminal.resize(90)
        terminal.expect("90 columns")
        terminal.type("\3")
        assert (terminal.wait(), "restored" in terminal.read()) == (130, True)


@pytest.mark.parametrize(("end", "code"), [("kill", -9), ("terminate", 143), ("close", 1), ("connection", 1)])
def test_nothing_is_left_of_a_silent_command(install, spawn, end, code):
    command = install(
        "from yrnode.cli.broken_pipe import exit_on_broken_pipe; exit_on_broken_pipe()\n"
        "print(os.getpid(), os.path.dirname(sys.argv[2])); time.sleep(600)"
    )
    process = spawn([command, "apply", "runtime"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    pid, directory = process.stdout.readline().split()
    far = psutil.Process(int(pid))
    assert os.listdir(directory) == ["runtime"]
    ends = {"close": process.stdout.close, "connection": far.parent().terminate}
    (ends.get(end) or getattr(process, end))()
    assert process.wait(scale(30)) == code
    assert ("may have taken effect" in process.stderr.read()) == (end == "connection")
    wait_until(lambda: not far.is_running() and not Path(directory).parent.exists())


@pytest.mark.parametrize("words", [("apply", "-o", "json", "--yes", "--"), ("status", "-ojson", "--config")])
def test_a_file_is_read_here_and_keeps_its_name(install, words):
    Path(TEXT, "new.yaml").write_text("cluster: [")
    code, out, err = run(install(REAL), *words, f"{TEXT}/new.yaml")
    assert (code, json.loads(out)) == (2, {"error": err.strip()})
    assert err.startswith(f"{TEXT}/new.yaml:1:")


@pytest.mark.parametrize("words", [("check", "--quick"), ("render", "--all"), ("render", "--node", "a")])
def test_check_and_render_take_a_file(install, words):
    Path(TEXT, "new.yaml").write_text("cluster: [")
    code, _, err = run(install(REAL), *words, f"{TEXT}/new.yaml")
    assert (code, err.startswith(f"{TEXT}/new.yaml:1:")) == (2, True)


@pytest.mark.parametrize(
    ("words", "path"), [((), "all.tar.gz"), ((TEXT,), f"{TEXT}/all.tar.gz"), (("./b.tar.gz",), "b.tar.gz")]
)
def test_an_archive_is_written_here(install, words, path):
    command = install(
        "path = sys.argv[2] + 'all.tar.gz' * os.path.isdir(sys.argv[2]); os.umask(0o77)\n"
        "open(path, 'wb').write(bytes(range(256)) * 1000); print(path); exit(1)"
    )
    assert run(command, "collect", *words, "--log-size", "1MB") == (1, f"{path}\n", "")
    assert (Path(path).read_bytes(), Path(path).stat().st_mode & 0o777) == (bytes(range(256)) * 1000, 0o600)
    assert run(command, "collect", path) == (2, "", f"{path} already exists; choose a different file\n")


def test_the_variable_names_a_file_of_the_host(install, monkeypatch):
    monkeypatch.setenv("YRNODE_CONFIG", "new.yaml")
    Path("new.yaml").write_text("new")
    assert run(install("print(open(sys.argv[2].removeprefix('--config=')).read())"), "apply") == (0, "new\n", "")
    assert run(install("print(*sys.argv[1:])"), "help", "apply") == (0, "help apply\n", "")


def test_the_operator_is_named_in_the_container(install, monkeypatch):
    monkeypatch.setenv("YRNODE_OPERATOR", f"{TEXT}@desk")
    command = install("print(os.environ['YRNODE_OPERATOR'])", 'shift 3; unset YRNODE_OPERATOR; exec "$@"')
    assert run(command, "keys", "list") == (0, f"{TEXT}@desk\n", "")


def test_a_directory_is_written_here(install):
    code, out, _ = run(install(REAL), "files", "new")
    assert (code, set(out.split())) == (0, set(map(str, Path("new").glob("*/*"))))
    assert "new/systemd/yrnode.service" in out.split()


@pytest.mark.parametrize(
    ("line", "name"), [("status", "a"), ("collect", ".profile"), ("files new", "../a"), ("files .", "runtime")]
)
def test_no_other_file_is_written(install, line, name):
    install("")
    with pytest.raises((CommandFailed, UsageError), match=r"unexpected file|exists with different content"):
        FileArguments(line.split()).save_file(name, 0o600, io.BytesIO(b"new"))


@pytest.mark.parametrize("verb", ["check", "render"])
def test_a_file_that_the_container_has_stays_beside_its_relative_paths(verb, tmp_path, monkeypatch):
    monkeypatch.setattr("yrnode.deploy.remote.file_arguments.CONFIG_DIR", f"{tmp_path}/")
    monkeypatch.chdir(tmp_path)
    Path("new.yaml").write_text("env_from: [./env.sh]")
    files = FileArguments([verb, "--all", "new.yaml"])
    assert (files.argv, files.sent) == ([verb, "--all", f"{tmp_path}/new.yaml"], [])


def test_a_stopped_container_and_a_missing_module(install):
    assert run(install("", "echo not running >&2; exit 125"), "status") == (125, "", "not running\n")
    os.unlink("venv/lib/python3/site-packages")
    assert run(install("print(sys.argv[2])"), "apply", TEXT) == (0, f"{TEXT}\n", "")


def test_the_command_of_the_previous_release_carries_a_file(install):
    command = install("print(open(sys.argv[2]).read())")
    code = (
        "import pathlib, sys; from yrnode.deploy.containers.host_command import build_host_command as build\n"
        "sys.stdout.buffer.write(build(*sys.argv[1:4], pathlib.Path(sys.argv[4])))"
    )
    arguments = (Path("runtime").absolute(), "yrnode", sys.executable, Path("venv/bin/yrnode").absolute())
    command.write_bytes(subprocess.check_output([build_release(LAST_RELEASE) / "python", "-c", code, *arguments]))
    Path("new.yaml").write_text("new")
    assert run(command, "apply", "new.yaml") == (0, "new\n", "")


def test_the_command_carries_a_file_after_a_failed_upgrade(install):
    """The script is already the new one when the previous version is started again."""
    command = install("print(open(sys.argv[2]).read())")
    earlier = build_release(LAST_RELEASE)
    Path("venv/bin/python").write_text(f'#!/bin/sh\nexec {earlier}/python "$@"')
    os.unlink("venv/lib/python3/site-packages")
    os.symlink(earlier.parent / "source", "venv/lib/python3/site-packages")
    Path("new.yaml").write_text("new")
    assert run(command, "apply", "new.yaml") == (0, "new\n", "")


def test_the_switches_are_those_of_the_parsers():
    actions = [action for verb in COMMANDS_WITH_PATH for action in create_parser(verb)._actions]
    assert {name for action in actions if action.nargs == 0 for name in action.option_strings} == {"-h", *SWITCHES}


def list_modules_of_hosts():
    """Return the files that run with a host's own Python: the agent, and all that the host's command imports."""
    code = f"import sys, {ENTRY}; print(*(m.__file__ for n, m in sys.modules.items() if n.startswith('yrnode')))"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    return [*(Path(file) for file in imported if file != "None"), *ROOT.glob("yrnode/deploy/agent/*.py")]


def test_the_syntax_is_that_of_the_oldest_python_of_a_host():
    files = list_modules_of_hosts()
    assert {"into_container.py", "runner.py", "errors.py", "packets.py"} <= {file.name for file in files}
    for file in files:
        ast.parse(file.read_text("utf-8"), file, feature_version=(3, 7))
