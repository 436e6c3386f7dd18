"""The known secrets of a node include those of running components that are no longer in the cluster file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from yrnode.process import instance_record, process_table
from yrnode.process.instance_record import InstanceRecord, ProcessId
from yrnode.programs.known_secrets import list_running_secrets

TOKEN, KEY = "planted-token-1", "planted-key-2"


def test_the_secrets_of_a_running_process_are_known_until_it_exits(tmp_path: Path) -> None:
    program = "import sys; print(flush=True); sys.stdin.read()"
    child = subprocess.Popen(
        [sys.executable, "-c", program, "--api-key", KEY],
        env={"HF_TOKEN": TOKEN, "PLAIN": "harmless"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert child.stdout is not None
        child.stdout.readline()
        proc = process_table.read_process(child.pid)
        assert proc is not None
        kept = InstanceRecord(
            "rank/s/0", "i1", 1, "m", "h", process_table.read_boot_id(), 0, launcher=ProcessId.from_process(proc)
        )
        kept.save(instance_record.get_record_path(tmp_path, "rank/s/0"))
        (tmp_path / "damaged.json").write_text("{")
        assert set(list_running_secrets(tmp_path)) == {TOKEN, KEY}
    finally:
        child.communicate()
    assert list_running_secrets(tmp_path) == []


def test_without_instance_records_there_are_no_secrets(tmp_path: Path) -> None:
    assert list_running_secrets(tmp_path / "none") == []
