"""A process that a standby's rank spawns is a copy of a template and sees no difference, or it is an ordinary one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.injected.standby import standby_template

SERVER = """
import json, multiprocessing, os, resource, signal, sys, threading

def describe(level, pipe):
    below = spawn(level + 1) if level < 3 else []
    own = {
        "is_copy": "imported" in sys.modules,
        "is_child": os.getppid() == multiprocessing.parent_process().pid,
        "settings": [sys.argv, dict(os.environ), os.getcwd(), resource.getrlimit(resource.RLIMIT_NOFILE)],
        "cpus": list(os.sched_getaffinity(0)),
    }
    pipe.send([own, *below])
    print("output", file=sys.stderr, flush=True)
    os.kill(os.getpid(), signal.SIGKILL) if level == 1 else sys.exit(level)

def spawn(level):
    context = multiprocessing.get_context("spawn")
    reading, writing = context.Pipe(False)
    child = context.Process(target=describe, args=(level, writing))
    child.start()
    writing.close()
    found = reading.recv()
    # The pipe ends with the child only if no template has it.
    assert reading.poll(60) and os.read(reading.fileno(), 1) == b""
    child.join()
    found[0]["exit_code"] = child.exitcode
    return found

if __name__ == "__main__":
    from yrnode.injected.standby.standby_template import start_templates
    sys.modules["imported"] = sys
    exec(os.environ.pop("AT_IMPORT"))
    if os.environ.pop("HAS_TEMPLATE") and (code := start_templates()):
        exec(code, {})
    os.chdir("/")
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, 600))
    exec(os.environ["AT_START"])
    print(json.dumps([spawn(1), spawn(1)]))
"""
KILL_TEMPLATE = """
pid = int(open(f"/proc/self/task/{os.getpid()}/children").read())
os.kill(pid, signal.SIGKILL)
os.waitpid(pid, 0)
"""


def run_server(directory: Path, *, has_template=True, at_import="", at_start=""):
    """Return the lines of the output, and how three levels of spawned processes describe themselves."""
    (directory / "server.py").write_text(SERVER)
    env = {"HAS_TEMPLATE": "1" if has_template else "", "AT_IMPORT": at_import, "AT_START": at_start}
    env["PYTHONPATH"] = str(Path(standby_template.__file__).parents[3])
    with subprocess.Popen(
        [sys.executable, directory / "server.py"],
        env=env,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as server:
        try:
            # The output ends with the last process, so no template is left.
            output, errors = server.communicate(timeout=scale(120))
        except subprocess.TimeoutExpired:
            os.killpg(server.pid, 9)
            raise
    assert (server.returncode, errors) == (0, "output\n" * 6)
    *lines, result = output.splitlines()
    first, second = json.loads(result)
    assert first == second
    return lines, first


def test_a_copy_differs_only_in_its_imports(tmp_path):
    _, ordinary = run_server(tmp_path, has_template=False)
    lines, copies = run_server(tmp_path)
    assert [process.pop("is_copy") for process in ordinary + copies] == [False, False, False, True, True, False]
    assert (lines, copies) == ([], ordinary)
    assert [(process["exit_code"], process["is_child"]) for process in copies] == [(-9, True), (2, True), (3, True)]


@pytest.mark.parametrize(
    ("when", "code", "reason"),
    [
        ("at_import", "threading.Thread(target=threading.Event().wait, daemon=True).start()", "has started a thread"),
        ("at_import", "device = open('/dev/zero')", "has opened /dev/zero"),
        ("at_start", "os.environ['ASCEND_RT_VISIBLE_DEVICES'] = '3'", "ASCEND_RT_VISIBLE_DEVICES changed"),
        ("at_start", "os.environ['PYTORCH_NPU_ALLOC_CONF'] = 'a:b'", "PYTORCH_NPU_ALLOC_CONF changed"),
        ("at_start", KILL_TEMPLATE, "its template does not answer"),
    ],
)
def test_a_process_that_could_differ_is_an_ordinary_one(tmp_path, when, code, reason):
    lines, processes = run_server(tmp_path, **{when: code})
    assert reason in lines[0]
    assert not any(process["is_copy"] for process in processes)
