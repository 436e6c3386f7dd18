"""Orphans become children of the daemon and are reaped, but not the processes that an ExitWatcher watches."""

from __future__ import annotations

import json
import subprocess
import sys

from tests.support.pages import ROOT
from tests.support.waiting import scale

PROGRAM = """
import asyncio, json, os, subprocess, sys
from tests.support.waiting import until
from yrnode.process import process_table as table
from yrnode.process.reaper import Reaper
from yrnode.process.subreaper import become_subreaper
from yrnode.process.exit_watcher import ExitWatcher

async def main():
    become_subreaper()
    watched = set()
    reaper = Reaper(lambda: watched)
    out = subprocess.run(["sh", "-c", "setsid sleep 0.2 >/dev/null & echo $!"], stdout=subprocess.PIPE, check=True)
    orphan = int(out.stdout)
    parent = table.read_process(orphan).ppid
    child = subprocess.Popen(["sh", "-c", "exit 9"])
    child.returncode = 0
    watched.add(child.pid)
    # It exits, and the reaper notices, before it is watched.
    await until(lambda: table.read_process(child.pid).state == "Z")
    await until(lambda: table.read_process(orphan) is None)
    await asyncio.sleep(0.3)
    found = []
    ExitWatcher(table.read_process(child.pid), found.append)
    await until(lambda: found)
    reaper.close()
    print(json.dumps({"parent": parent, "me": os.getpid(), "code": found[0].code}))

asyncio.run(main())
"""


def test_orphans_are_reaped_and_watched_children_keep_their_exit_code() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=ROOT, capture_output=True, timeout=scale(60), check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    found = json.loads(done.stdout)
    assert found["parent"] == found["me"]
    assert found["code"] == 9
