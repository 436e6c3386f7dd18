"""CANN's logs and the kernel's messages, also without a journal."""

import os
import time

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from tests.programs.preflight.test_ascend_versions import tool
from yrnode.collect.sources import MAX_CANN_LOGS, CollectedNode, list_sources
from yrnode.node.reporting.system_details import read_kernel_faults


def list_node_sources(directory, env=""):
    specs = create_context(directory, f"{CLUSTER}env: {{HOME: {directory}/home, {env}}}\n").specs
    return list_sources(CollectedNode(directory / "cluster.yaml", directory, directory, directory, specs=specs), 4096)


@pytest.mark.parametrize(
    ("env", "place"),
    [("", "home/ascend/log"), ("ASCEND_WORK_PATH: DIR/w", "w/log"), ("ASCEND_PROCESS_LOG_PATH: DIR/p", "p")],
)
def test_the_newest_logs_of_cann_are_collected_once(tmp_path, env, place):
    directory = tmp_path / place / "debug/device-0"
    directory.mkdir(parents=True)
    for index in range(MAX_CANN_LOGS + 1):
        (directory / f"{index}.log").write_text(f"line {index}")
        os.utime(directory / f"{index}.log", (index, index))
    sources = list_node_sources(tmp_path, env.replace("DIR", str(tmp_path)))
    assert {name: read() for name, read in sources.items() if "/cann/" in name} == {
        f"log/rank-serve-0/cann/debug/device-0/{index}.log": f"line {index}".encode()
        for index in range(1, MAX_CANN_LOGS + 1)
    }


@pytest.mark.parametrize("journal", [None, "true"])
def test_kernel_messages_without_a_journal(tmp_path, monkeypatch, journal):
    now = time.monotonic()
    old = "[    0.000001] Out of memory: Killed process 1 (old)"
    new = f"[{now:12.6f}] python[7]: segfault at 0"
    tool(tmp_path / "bin", "dmesg", f"echo '{old}'; echo '{new}'")
    if journal:
        tool(tmp_path / "bin", "journalctl", journal)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    assert read_kernel_faults(now / 2) == [new]
    assert list_node_sources(tmp_path)["host/kernel.log"]() == f"{old}\n{new}\n".encode()
