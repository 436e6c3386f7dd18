"""A standby becomes an instance that behaves like an ordinary one, or the start is ordinary."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import until
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import StandbyState
from yrnode.process import process_table
from yrnode.process.exit import ProcessExit
from yrnode.process.instance_output import read_instance_output
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.process.standby import Standby
from yrnode.programs.vllm.spec.vllm_python import FAKE_MODULE, VLLM_MODULE, UnknownProgram, find_standby_python

SCRIPT = f"#!{sys.executable}\nfrom {VLLM_MODULE} import main\nif __name__ == '__main__':\n    main()\n"
MAIN = """
import json, multiprocessing, os, sys

def report():
    print(json.dumps([sys.argv, sys.modules["__main__"].__file__, dict(os.environ), os.getcwd()]), flush=True)

def main():
    if sys.argv[1] == "--version":
        exec(os.environ.get("AT_IMPORT", ""))
        sys.exit(0)
    report()
    print(open("/proc/self/oom_score_adj").read().strip())
    print(json.dumps([sys.stdin.read(), sorted(filter(None, open("/proc/self/environ").read().split(chr(0))))]))
    print(json.dumps(open("/proc/self/cmdline").read().rstrip(chr(0)).split(chr(0))[-3:]), flush=True)
    child = multiprocessing.get_context("spawn").Process(target=report)
    child.start()
    child.join()
    sys.exit(7)

if __name__ == "__main__":
    main()
"""


class StandbyRank:
    """A rank whose vLLM prints how it was started, spawns a child that does the same, and exits."""

    def __init__(self, top: Path) -> None:
        self.site, self.script = top / "site", top / "vllm"
        self.module = self.site / "vllm/entrypoints/cli/main.py"
        self.module.parent.mkdir(parents=True)
        self.module.write_text(MAIN)
        self.script.write_text(SCRIPT)
        self.script.chmod(0o755)
        self.owner = InstanceOwner("c/n", top / "state", top)
        argv, env = (str(self.script), "serve", "模型 a", "<port>"), {"PYTHONPATH": str(self.site), "SPT_NOENV": "1"}
        self.spec = ComponentSpec("r", "rank", Tier.ENGINE, argv, env, top / "state/r", top / "r.log")
        self.standby = Standby(self.spec, self.owner)

    def start_standby(self, **env: str) -> int:
        self.spec = replace(self.spec, env={**self.spec.env, **env})
        self.standby.adopt_process()
        self.standby.start_process(self.spec, *find_standby_python(self.spec))
        return self.standby.record.main.pid

    async def wait_for_imports(self) -> None:
        await until(lambda: not (s := self.standby.read_status()) or s.state is StandbyState.WAITING, 60)

    async def run_rank(self) -> tuple[int, list[Any]]:
        """Return its pid and its output."""
        exits: list[ProcessExit] = []
        arguments = self.owner, exits.append, {"<port>": "1"}, 0, "a1", self.standby.hand_over
        instance, process = launch_instance(self.spec, 2, *arguments)
        instance.watch_launched(process)
        await until(lambda: bool(exits), 60)
        output = read_instance_output(self.spec.log_file, instance.id)
        assert exits == [ProcessExit(code=7)], output
        return process.pid, [json.loads(line) for line in output]


@pytest.fixture
def lab(
    tmp_path_factory: pytest.TempPathFactory, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> Iterator[StandbyRank]:
    logger = logging.Logger("standby")
    logger.addHandler(caplog.handler)
    monkeypatch.setattr("yrnode.process.standby.log", logger)
    monkeypatch.setattr("yrnode.process.standby.ANSWER_TIMEOUT_S", 60.0)
    lab = StandbyRank(tmp_path_factory.mktemp("s"))
    yield lab
    lab.standby.end_process("the test has ended")


@pytest.mark.parametrize("as_module", [False, True])
async def test_the_rank_and_its_spawned_child_see_no_difference(lab: StandbyRank, as_module: bool) -> None:
    if as_module:
        lab.spec = replace(lab.spec, argv=(sys.executable, "-m", VLLM_MODULE, *lab.spec.argv[1:]), program_length=3)
    _, ordinary = await lab.run_rank()
    pid = lab.start_standby()
    await lab.wait_for_imports()
    assert process_table.read_proc_file(f"/proc/{pid}/oom_score_adj") == b"1000\n"
    assert await lab.run_rank() == (pid, ordinary)
    assert len(ordinary) == 5


async def test_a_standby_of_the_fake_vllm_waits(lab: StandbyRank) -> None:
    lab.spec = replace(lab.spec, argv=(sys.executable, "-m", FAKE_MODULE, "serve", "demo"), program_length=3)
    lab.start_standby()
    await lab.wait_for_imports()
    assert lab.standby.read_status() is not None


REASONS = {
    "environment": "its environment changed",
    "program": "its program changed",
    "module": "main.py has changed",
    "package": "vllm-9.dist-info has changed",
    "record": "its record was lost",
    "frozen": "it does not respond",
    "importing": "it was still importing",
    "child": "it has exited",
}
AT_IMPORT = {"importing": "import time; time.sleep(600)", "child": "os.spawnlp(os.P_NOWAIT, 'sleep', 'sleep', '600')"}


@pytest.mark.parametrize("fault", REASONS)
async def test_an_unusable_standby_ends_and_the_start_is_ordinary(
    lab: StandbyRank, fault: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid = lab.start_standby(AT_IMPORT=AT_IMPORT.get(fault, ""))
    if fault != "importing":
        await lab.wait_for_imports()
    match fault:
        case "environment":
            lab.spec = replace(lab.spec, env={**lab.spec.env, "NEW": "1"})
        case "program":
            lab.spec = replace(lab.spec, argv=(sys.executable, *lab.spec.argv), program_length=2)
        case "module":
            lab.module.write_text(f"{MAIN}\n")
        case "package":
            (lab.site / "vllm-9.dist-info").mkdir()
        case "record":
            (lab.owner.run_dir / "r.standby.json").unlink()
            lab.standby = Standby(lab.spec, lab.owner)
        case "frozen":
            os.kill(pid, signal.SIGSTOP)
            monkeypatch.setattr("yrnode.process.standby.ANSWER_TIMEOUT_S", 0.1)
    assert (await lab.run_rank())[0] != pid
    assert REASONS[fault] in caplog.text
    assert not [p for p in process_table.list_processes() if p.session_id == pid and not p.has_exited]
    await asyncio.to_thread(os.waitpid, pid, 0)


def test_options_of_the_interpreter_are_not_dropped(lab: StandbyRank) -> None:
    lab.script.write_text(SCRIPT.replace("\n", " -s\n", 1))
    with pytest.raises(UnknownProgram, match="has options"):
        lab.start_standby()
